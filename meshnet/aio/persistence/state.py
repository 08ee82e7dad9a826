"""Persists dial targets added at run time, and how long peers have been unreachable.

Without the latter, each restart would renew every lease, and a node that restarts weekly would
never remove a peer. Writes run in a thread, because each one syncs the disk twice.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterable
from typing import NoReturn

from meshnet.aio import clock
from meshnet.aio.config import parse_peer
from meshnet.aio.persistence.journal import RETRY_S
from meshnet.aio.shield import wait_shielded
from meshnet.core.engine.engine import Engine
from meshnet.errors import ConfigError, StateError
from meshnet.ports import StatePort
from meshnet.troubles import Trouble

# A crash loses at most this much of a peer's recorded absence.
SAVE_INTERVAL_S = 3600.0
# A short lease needs a shorter interval, or each power loss of all hosts would restart it.
_SAVES_PER_LEASE = 16

_log = logging.getLogger("meshnet")


class PersistedTargets:
    """Persists the dial targets, coalescing the changes made during a write into the next one."""

    def __init__(self, state: StatePort) -> None:
        self._state = state
        self._written = self._desired = tuple(state.targets)
        self._writing: asyncio.Task[None] | None = None
        self._retry: asyncio.TimerHandle | None = None
        self.error = ""
        """The error of the last write, or "" if it succeeded."""

    def __contains__(self, target: str) -> bool:
        return target in self._desired

    def add(self, target: str) -> None:
        if target not in self._desired:
            self._change((*self._desired, target))

    def remove(self, target: str) -> None:
        if target in self._desired:
            self._change(tuple(other for other in self._desired if other != target))

    async def wait_idle(self) -> None:
        """Wait, deferring cancellation, until the dial targets are persisted or a write fails."""
        while self._writing is not None:
            await wait_shielded(self._writing)

    async def stop(self) -> None:
        """Flush unsaved changes of the dial targets to disk, and stop retrying failed writes."""
        self._start_write()
        await self.wait_idle()
        if self._retry is not None:
            self._retry.cancel()

    def _change(self, desired: tuple[str, ...]) -> None:
        self._desired = desired
        self._start_write()

    def _start_write(self) -> None:
        if self._writing is None and self._written != self._desired:
            self._writing = asyncio.get_running_loop().create_task(self._write())

    async def _write(self) -> None:
        loop = asyncio.get_running_loop()
        while self._written != self._desired:
            desired = self._desired
            try:
                await loop.run_in_executor(None, self._state.keep_targets, desired)
            except Exception as error:
                if not isinstance(error, StateError):
                    _log.exception("state failed")
                if self.error != str(error):
                    _log.warning("targets not kept", extra={"reason": str(error)})
                self.error = str(error)
                self._retry = loop.call_later(RETRY_S, self._start_write)
                break
            self._written, self.error = desired, ""
        self._writing = None


class PersistedAbsences:
    """Periodically persists how long each unreachable peer has been absent."""

    def __init__(self, state: StatePort, engine: Engine) -> None:
        self._state = state
        self._engine = engine
        self._task = asyncio.get_running_loop().create_task(self._save_periodically())

    async def stop(self) -> None:
        """Stop the periodic task, and persist how long each peer has been absent. Log failures."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        await self._save()

    async def _save_periodically(self) -> NoReturn:
        lease_s = self._engine.config.peer_lease_s or math.inf
        interval_s = min(SAVE_INTERVAL_S, lease_s / _SAVES_PER_LEASE)
        while True:
            await asyncio.sleep(interval_s)
            await self._save()

    async def _save(self) -> None:
        durations = self._engine.membership.leases.durations(clock.now())
        absent_s = {str(peer): round(gone_s, 1) for peer, gone_s in sorted(durations.items())}
        if absent_s == self._state.absent_s:
            return
        loop = asyncio.get_running_loop()
        try:
            await wait_shielded(loop.run_in_executor(None, self._state.keep_absent_s, absent_s))
        except StateError as error:
            _log.warning("absences not kept", extra={"reason": str(error)})


def connect_persisted(state: StatePort, engine: Engine) -> list[str]:
    """Dial the persisted targets, and return the invalid ones, which older versions stored."""
    unusable = []
    for target in state.targets:
        try:
            engine.connect(*parse_peer(target), clock.now())
        except ConfigError as error:
            _log.warning("kept target dropped", extra={"reason": str(error)})
            unusable.append(target)
    return unusable


class PersistedState:
    """Keeps a running mesh's dial targets and peer absences persisted until `stop`."""

    def __init__(self, state: StatePort, engine: Engine, unusable: Iterable[str]) -> None:
        self.targets = PersistedTargets(state)
        self._absences = PersistedAbsences(state, engine)
        for target in unusable:
            self.targets.remove(target)

    def troubles(self) -> list[Trouble]:
        """Return a ``disk`` health warning if the dial targets could not be persisted."""
        if not self.targets.error:
            return []
        text = f"recent changes to the peer list will be lost on restart: {self.targets.error}"
        return [
            Trouble("disk", text, advice="Free space on the disk of --state-dir, or replace it.")
        ]

    async def stop(self) -> None:
        """Flush the unsaved dial targets and peer absence times to disk. Failures are logged."""
        await self._absences.stop()
        await self.targets.stop()
