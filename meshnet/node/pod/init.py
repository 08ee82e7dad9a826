"""The duties of a container's PID 1: signals, child processes, and reaping orphans."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from meshnet.values import Mutable

# An sd_notify(3) message is at most PIPE_BUF bytes long.
_MAX_MESSAGE_BYTES = 4096
_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGCHLD)


class Child(Mutable):
    """A child process. ``status`` is its exit status once reaped, or the negated fatal signal.

    ``notified_at`` is the monotonic time of its first ``READY=1``. ``is_stopping`` is True once it
    has sent ``STOPPING=1``.
    """

    pid: int
    status: int | None = None
    notified_at: float | None = None
    is_stopping: bool = False

    def send_signal(self, number: int) -> None:
        """Send a signal to the process, unless it has been reaped."""
        if self.status is None:
            os.kill(self.pid, number)


class Init:
    """Runs one child process at a time, and waits for its exit, its readiness and signals.

    ``terminated_at`` is the monotonic time of the first SIGTERM. ``is_interrupted`` is True after
    SIGINT or a second SIGTERM. SIGHUP is forwarded to a child that has notified its readiness.
    """

    def __init__(self, notify_path: Path) -> None:
        """Install the signal handlers, and listen for sd_notify(3) messages. Raises OSError."""
        self.terminated_at: float | None = None
        self.is_interrupted = False
        self._child: Child | None = None
        self._notify_path = notify_path
        notify_path.unlink(missing_ok=True)
        self._notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._notifications.bind(str(notify_path))
        self._notifications.setblocking(False)
        self._signals, wakeup = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(wakeup)
        for number in _SIGNALS:
            signal.signal(number, lambda _number, _frame: None)

    @property
    def is_stopping(self) -> bool:
        """True once the container has been asked to stop."""
        return self.terminated_at is not None or self.is_interrupted

    def spawn(
        self, command: Sequence[str], variables: Mapping[str, str], *, stdout: int = 1
    ) -> Child:
        """Start a child in a process group of its own. Raises OSError."""
        self._receive_notifications()  # Those of the previous child do not apply to this one.
        pid = os.posix_spawn(
            command[0],
            list(command),
            {**variables, "NOTIFY_SOCKET": str(self._notify_path)},
            file_actions=[(os.POSIX_SPAWN_DUP2, stdout, 1)],
            setpgroup=0,
        )
        self._child = Child(pid)
        return self._child

    def wait(self, timeout_s: float | None) -> None:
        """Wait for a signal, a notification or the timeout, and process whatever has arrived."""
        select.select([self._signals, self._notifications.fileno()], [], [], timeout_s)
        self._receive_notifications()
        with contextlib.suppress(BlockingIOError):
            for number in os.read(self._signals, _MAX_MESSAGE_BYTES):
                self._handle_signal(number)
        self._reap()

    def stop(self, child: Child, timeout_s: float) -> None:
        """Terminate the child and wait for its exit, killing it after the timeout."""
        child.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + timeout_s
        while child.status is None and (remaining_s := deadline - time.monotonic()) > 0:
            self.wait(remaining_s)
        child.send_signal(signal.SIGKILL)
        while child.status is None:
            self.wait(None)

    def _handle_signal(self, number: int) -> None:
        if number == signal.SIGTERM and self.terminated_at is None:
            self.terminated_at = time.monotonic()
        elif number in (signal.SIGTERM, signal.SIGINT):
            self.is_interrupted = True
        elif number == signal.SIGHUP and self._child and self._child.notified_at is not None:
            # Earlier, the child may have no handler, and the signal would kill it.
            self._child.send_signal(number)

    def _receive_notifications(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while True:
                lines = self._notifications.recv(_MAX_MESSAGE_BYTES).splitlines()
                if self._child is not None:
                    if b"READY=1" in lines and self._child.notified_at is None:
                        self._child.notified_at = time.monotonic()
                    self._child.is_stopping |= b"STOPPING=1" in lines

    def _reap(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while (reaped := os.waitpid(-1, os.WNOHANG))[0]:
                pid, status = reaped
                if self._child is not None and self._child.pid == pid:
                    self._receive_notifications()  # It may have sent one just before it exited.
                    self._child.status = os.waitstatus_to_exitcode(status)
                    self._child = None
                    # The workers of a killed node would hold the ports that the next one needs.
                    with contextlib.suppress(ProcessLookupError):
                        os.killpg(pid, signal.SIGKILL)
