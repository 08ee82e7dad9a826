"""Supervises one child process: restarts it with backoff, and stops it on shutdown."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from collections.abc import Callable
from typing import Protocol, TypedDict

from meshnet._util.backoff import compute_backoff_s
from meshnet.aio import clock
from meshnet.aio.process.child import ChildProcess
from meshnet.aio.process.pidfd import open_pidfd
from meshnet.errors import MeshError
from meshnet.troubles import Trouble

# Restart with exponential backoff, which resets once the process has run for STABLE_AFTER_S.
MIN_BACKOFF_S = 0.05
MAX_BACKOFF_S = 30.0
STABLE_AFTER_S = 60.0
# Consecutive early exits before `process-ends` is reported. Restarts continue.
CRASH_LOOP_THRESHOLD = 4
STOP_TIMEOUT_S = 1.0
"""The grace period between asking a process to exit and killing it."""

_log = logging.getLogger("meshnet")


class Process(Protocol):
    """The subset of `subprocess.Popen` that a supervisor needs."""

    pid: int

    def poll(self) -> int | None:
        """Return the exit status, or None if the process is still running."""

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit, and return its status. Raises TimeoutExpired."""

    def kill(self) -> None:
        """Kill the process immediately."""


class ProcessReport(TypedDict):
    """The status of a supervised process."""

    pid: int
    """The process id, or 0 while it is not running."""
    starts: int
    since_s: float
    """Seconds since the process last started or exited."""
    reason: str
    """The reason why the process is not running; empty while it runs."""


class Supervisor:
    """Keeps one process running, calling ``start`` for each launch. ``name`` is used in logs."""

    def __init__(self, name: str, start: Callable[[], Process]) -> None:
        self.name = name
        self.starts = 0
        self._start = start
        self._loop = asyncio.get_running_loop()
        self._process: Process | None = None
        self._pidfd = -1
        self._since = clock.now()
        self._reason = self._last_exit = ""
        self._retries = 0
        self._was_unresponsive = False
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopping = False
        self._exited = asyncio.Event()
        self._exited.set()

    @property
    def pid(self) -> int:
        """The process id, or 0 while no process is running."""
        return self._process.pid if self._process is not None else 0

    def report(self) -> ProcessReport:
        return {
            "pid": self.pid,
            "starts": self.starts,
            "since_s": round(clock.now() - self._since, 3),
            "reason": self._reason,
        }

    def troubles(self) -> list[Trouble]:
        """Return a ``process-ends`` health warning if the process crash-loops, or has hung."""
        is_stable = self._process is not None and clock.now() - self._since >= STABLE_AFTER_S
        is_looping = self._retries >= CRASH_LOOP_THRESHOLD
        if is_stable or not (is_looping or self._was_unresponsive):
            return []
        state = "is crash-looping" if is_looping else "was replaced"
        text = f"{self.name} {state}: {self._reason or self._last_exit}"
        advice = "Check the node's log for the cause. The node keeps restarting it, with backoff."
        return [Trouble("process-ends", text, about=self.name, advice=advice)]

    def start(self) -> None:
        """Launch the process, and watch for its exit. Launch errors propagate."""
        process = self._start()
        try:
            self._pidfd = open_pidfd(process.pid)
        except BaseException:
            process.kill()
            process.wait()
            raise
        # The descriptor becomes readable when the process exits: pidfd_open(2).
        self._loop.add_reader(self._pidfd, self._on_exit)
        self._process = process
        self._exited.clear()
        self.starts += 1
        self._since, self._reason = clock.now(), ""

    def kill(self) -> None:
        """Kill the supervised child process, which triggers a restart."""
        if self._process is not None:
            self._process.kill()

    async def stop(self, terminate: Callable[[], object]) -> None:
        """Call ``terminate`` to stop the process permanently, and kill it after a grace period."""
        self._is_stopping = True
        if self._timer is not None:
            self._timer.cancel()
        terminate()
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self._exited.wait()
        except TimeoutError:
            self.kill()
            await self._exited.wait()

    async def restart(self, terminate: Callable[[], object]) -> None:
        """Stop the process gracefully, reset the backoff, and launch it again."""
        await self.stop(terminate)
        self._is_stopping = False
        self._retries = 0
        self._respawn()

    def _on_exit(self) -> None:
        process, now = self._process, clock.now()
        assert process is not None, "only a started process is watched"
        self._loop.remove_reader(self._pidfd)
        os.close(self._pidfd)
        process.kill()  # Kill its remaining children, which could obstruct the next instance.
        status = _describe_exit(process.wait())
        last_line = process.last_line() if isinstance(process, ChildProcess) else ""
        self._was_unresponsive = isinstance(process, ChildProcess) and process.is_unresponsive
        if self._was_unresponsive:
            status = "it was unresponsive"
        if now - self._since >= STABLE_AFTER_S:
            self._retries = 0
        self._process = None
        self._since = now
        self._reason = self._last_exit = f"{status}: {last_line}" if last_line else status
        self._exited.set()
        if not self._is_stopping:
            # Delay the warning: systemd may be stopping all processes, including this one.
            self._timer = self._loop.call_later(MIN_BACKOFF_S, self._schedule_restart)

    def _schedule_restart(self) -> None:
        backoff_s = self._next_backoff_s()
        fields = {"helper": self.name, "reason": self._reason, "wait_s": backoff_s}
        _log.warning("helper process ended", extra=fields)
        if backoff_s > MIN_BACKOFF_S:
            self._timer = self._loop.call_later(backoff_s - MIN_BACKOFF_S, self._respawn)
        else:
            self._respawn()

    def _respawn(self) -> None:
        try:
            self.start()
        except (MeshError, OSError) as error:
            self._reason = str(error)
            fields = {"helper": self.name, "reason": self._reason}
            _log.warning("helper process not started", extra=fields)
            self._timer = self._loop.call_later(self._next_backoff_s(), self._respawn)

    def _next_backoff_s(self) -> float:
        retries, self._retries = self._retries, self._retries + 1
        return compute_backoff_s(retries, min_s=MIN_BACKOFF_S, max_s=MAX_BACKOFF_S)


def _describe_exit(status: int) -> str:
    if status >= 0:
        return f"exit status {status}"
    return f"signal {-status} ({signal.strsignal(-status)})"
