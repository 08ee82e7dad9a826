"""Tracks whether local containers are paused, stopping or have exited, as their runtimes report."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any

import attrs

from meshnet.aio.process.pidfd import open_pidfd
from meshnet.containers.labels import SHORT_ID_CHARACTERS
from meshnet.linux.attachments import AttachmentId

EVENTS = ("kill", "die", "pause", "unpause")
"""The events of Docker's API that `RunStates.handle_event` applies."""

# The runtimes' default time from the stop signal to SIGKILL.
_DEFAULT_STOP_TIMEOUT_S = 10
# A container that still runs this long after its stop timeout has survived a `kill`.
_SURVIVAL_MARGIN_S = 2.0
# Limits the node's open files. The runtime reports the exit of other containers, only later.
_MAX_PIDFDS = 128
_EXITED_STATES = ("exited", "stopped", "restarting", "removing", "dead")
# The runtimes use glibc's numbers for real-time signals.
_SIGNAL_BASES = {"RTMIN": 34, "RTMAX": 64}


@attrs.define
class RunState:
    """The state of one run of a container. ``container`` is "" if its runtime does not know it."""

    container: str = ""
    started_at: float = 0.0
    stop_signal: int = signal.SIGTERM
    stop_timeout_s: float = _DEFAULT_STOP_TIMEOUT_S
    is_paused: bool = False
    has_exited: bool = False
    pid: int = 0
    restarts: int = 0
    survival_timer: asyncio.TimerHandle | None = None

    @property
    def stopping(self) -> str:
        """The reason why the container is not serving, or ""."""
        if self.has_exited:
            return "it has exited"
        if self.survival_timer is not None:
            return "it is shutting down"
        return "it is paused" if self.is_paused else ""


class RunStates:
    """The `RunState` of each attachment whose runtime has been queried, by attachment id."""

    def __init__(self, on_change: Callable[[AttachmentId], None]) -> None:
        self._states: dict[AttachmentId, RunState] = {}
        self._pidfds: dict[AttachmentId, int] = {}
        self._on_change = on_change

    def get(self, id_: AttachmentId) -> RunState | None:
        return self._states.get(id_)

    def describe(self, id_: AttachmentId, inspected: Mapping[str, Any] | None) -> None:
        """Apply an inspect document of Docker or podman, or None if the runtime has none."""
        previous, state = (
            self._states.get(id_),
            _parse_state(inspected) if inspected else RunState(),
        )
        self._states[id_] = state
        if previous is not None and previous.started_at == state.started_at:
            state.survival_timer = previous.survival_timer
        elif previous is not None:
            self._end_run(id_, previous)
        if inspected and (inspected.get("State") or {}).get("Status") == "stopping":  # podman
            self._await_exit(id_, state)
        if state != previous:
            self._on_change(id_)

    def handle_event(self, id_: AttachmentId, action: str, attributes: Mapping[str, str]) -> None:
        """Apply an event of the attachment's container."""
        if (state := self._states.get(id_)) is None or action not in EVENTS:
            return
        if action == "die":
            state.has_exited = True
        elif action != "kill":
            state.is_paused = action == "pause"
        elif parse_signal(attributes.get("signal", "")) in (state.stop_signal, signal.SIGKILL):
            self._await_exit(id_, state)
        self._on_change(id_)

    def watch_process(self, id_: AttachmentId) -> None:
        """Notice the exit of a container's main process, which a runtime reports up to 1 s later.

        The exit counts only as a stop signal, because the pid may be that of another namespace.
        """
        state = self._states.get(id_)
        if not state or not state.pid or id_ in self._pidfds or len(self._pidfds) >= _MAX_PIDFDS:
            return

        def handle_exit() -> None:
            self._close_pidfd(id_)
            self._states[id_].pid = 0
            self._await_exit(id_, self._states[id_])
            self._on_change(id_)

        with contextlib.suppress(OSError):  # The process has exited, or Linux is older than 5.3.
            self._pidfds[id_] = open_pidfd(state.pid)
            asyncio.get_running_loop().add_reader(self._pidfds[id_], handle_exit)

    def discard(self, id_: AttachmentId) -> None:
        """Forget an attachment."""
        if (state := self._states.pop(id_, None)) is not None:
            self._end_run(id_, state)

    def close(self) -> None:
        """Forget all attachments, and release their timers and file descriptors."""
        for id_ in list(self._states):
            self.discard(id_)

    def _end_run(self, id_: AttachmentId, state: RunState) -> None:
        if state.survival_timer is not None:
            state.survival_timer.cancel()
        self._close_pidfd(id_)

    def _close_pidfd(self, id_: AttachmentId) -> None:
        if (pidfd := self._pidfds.pop(id_, None)) is not None:
            asyncio.get_running_loop().remove_reader(pidfd)
            os.close(pidfd)

    def _await_exit(self, id_: AttachmentId, state: RunState) -> None:
        if state.survival_timer is not None:
            state.survival_timer.cancel()
        delay_s = state.stop_timeout_s + _SURVIVAL_MARGIN_S
        state.survival_timer = asyncio.get_running_loop().call_later(delay_s, self._resume, id_)

    def _resume(self, id_: AttachmentId) -> None:
        self._states[id_].survival_timer = None
        self._on_change(id_)


def parse_signal(value: object) -> int | None:
    """Return the number of a signal such as ``15``, ``TERM`` or ``SIGRTMIN+3``, or None."""
    name = str(value).upper().removeprefix("SIG")
    with contextlib.suppress(ValueError, KeyError):
        if (base := _SIGNAL_BASES.get(name[:5])) is not None:
            return base + int(name[5:] or 0)
        return int(name) if name.isdecimal() else signal.Signals[f"SIG{name}"]
    return None


def _parse_state(inspected: Mapping[str, Any]) -> RunState:
    config, state = inspected.get("Config") or {}, inspected.get("State") or {}
    started_at, timeout_s = 0.0, config.get("StopTimeout")
    with contextlib.suppress(ValueError):
        started_at = datetime.fromisoformat(state.get("StartedAt") or "").timestamp()
    return RunState(
        inspected["Id"][:SHORT_ID_CHARACTERS],
        started_at,
        parse_signal(config.get("StopSignal")) or signal.SIGTERM,
        timeout_s if isinstance(timeout_s, int) and timeout_s >= 0 else _DEFAULT_STOP_TIMEOUT_S,
        bool(state.get("Paused")),
        state.get("Status") in _EXITED_STATES,
        int(state.get("Pid") or 0),
        int(inspected.get("RestartCount") or 0),
    )
