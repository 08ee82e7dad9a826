"""Tracks the processes that a command leaves behind, such as a daemon."""

from __future__ import annotations

import asyncio
import contextlib
import os
import stat
import sys
from pathlib import Path

from meshnet.aio.process.pidfd import open_pidfd
from meshnet.aio.tasks import wait_readable

# No event reports that a process has moved to another namespace.
_RESCAN_INTERVAL_S = 10.0


async def wait_until_namespace_is_empty() -> None:
    """Wait until no process is in the network namespace of the default executor's threads."""
    while (pidfd := await asyncio.to_thread(_open_any_process)) is not None:
        with os.fdopen(pidfd, "rb", buffering=0), contextlib.suppress(TimeoutError):
            _release_stderr()
            await asyncio.wait_for(wait_readable([pidfd]), _RESCAN_INTERVAL_S)


def _open_any_process() -> int | None:
    """Return a pidfd for a process in this thread's network namespace, or None."""
    # Each namespace has its own inode for this file. Unlike ns/net, it needs no ptrace access.
    inode = Path("/proc/thread-self/net/dev").stat().st_ino
    seen: set[Path] = set()
    # A process may fork and exit during the scan, so only a listing without new entries is final.
    while unseen := set(Path("/proc").glob("[0-9]*")) - seen:
        seen |= unseen
        for process in unseen:
            with contextlib.suppress(OSError):
                if (process / "net/dev").stat().st_ino == inode:
                    return open_pidfd(int(process.name))
    return None


def _release_stderr() -> None:
    """Close standard error if it is a pipe, whose reader would otherwise wait for the daemon."""
    if sys.stderr and stat.S_ISFIFO(os.fstat(sys.stderr.fileno()).st_mode):
        with Path(os.devnull).open("wb") as null:
            os.dup2(null.fileno(), sys.stderr.fileno())
