"""Runs `standby` as a detached process, for a node that systemd does not manage."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from functools import partial

from meshnet.features.docker import standby


def is_systemd_service() -> bool:
    """Return True if systemd runs this process as a service, and so kills its children with it."""
    return os.getppid() == 1 and "INVOCATION_ID" in os.environ


class TransientStandby:
    """A standby process that outlives this process, unless it is stopped."""

    def __init__(self) -> None:
        self._pid: int | None = None

    def start(self) -> None:
        """Start the standby, unless it has been started. Raises OSError."""
        if self._pid is None:
            command = [sys.executable, "-I", "-S", standby.__file__, standby.TRANSIENT_OPTION]
            # A reader of this process's output must get EOF when this process exits.
            streams = [(os.POSIX_SPAWN_OPEN, fd, os.devnull, os.O_RDWR, 0) for fd in range(3)]
            spawn = partial(
                os.posix_spawn, sys.executable, command, {}, file_actions=streams, setsigmask=()
            )
            try:
                self._pid = spawn(setsid=True)
            except NotImplementedError:
                # This Python was built for an old C library, as conda's is. A terminal signals
                # only its foreground process group and its session leader.
                self._pid = spawn(setpgroup=0)

    def stop(self) -> None:
        """Stop the standby, if it has been started, and wait for it to exit."""
        pid, self._pid = self._pid, None
        if pid is not None:
            with contextlib.suppress(ChildProcessError, ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
                os.waitpid(pid, 0)
