"""Tracks which of the add-on's pods run on this host, and which of them is to run the node.

Pods overlap during an update, and share no PID namespace. Each pod has a *rank*, which is higher
for a newer pod, and locks the byte at that offset in two files beside the node's API socket: in one
for as long as its launcher runs, and in the other while it *claims* the node. The kernel releases
both locks when a launcher dies, so no entry is ever stale.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
import time
from pathlib import Path

# struct flock in fcntl(2): type, whence, start, length and PID. A length of 0 means no end.
_FLOCK = struct.Struct("hhqqi0q")


class _RankSet:
    """A set of ranks that processes share, as open file description locks on one file."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)

    def add(self, rank: int) -> None:
        self._control(fcntl.F_OFD_SETLK, fcntl.F_RDLCK, rank, 1)

    def discard(self, rank: int) -> None:
        self._control(fcntl.F_OFD_SETLK, fcntl.F_UNLCK, rank, 1)

    def find_other(self, start: int = 0, count: int = 0) -> int | None:
        """Return any rank of another process among ``count`` (default: all) from ``start``."""
        kind, _, rank, _, _ = self._control(fcntl.F_OFD_GETLK, fcntl.F_WRLCK, start, count)
        return None if kind == fcntl.F_UNLCK else rank

    def close(self) -> None:
        os.close(self._descriptor)

    def _control(self, command: int, kind: int, start: int, count: int) -> tuple[int, ...]:
        request = _FLOCK.pack(kind, os.SEEK_SET, start, count, 0)
        return _FLOCK.unpack(fcntl.fcntl(self._descriptor, command, request))


class Succession:
    """One pod's entry among the pods on its host, and its view of the others."""

    def __init__(self, api: Path, pod_dir: Path) -> None:
        """Register the pod with the rank that it got at its first start. Raises OSError."""
        api.parent.mkdir(parents=True, exist_ok=True)
        self._running = _RankSet(_get_running_path(api))
        self._claiming = _RankSet(Path(f"{api}.claims"))
        self._rank = self._load_rank(pod_dir / "rank")
        self._running.add(self._rank)

    def claim(self) -> None:
        """Announce that this pod runs the node, so that older pods do not start theirs."""
        self._claiming.add(self._rank)

    def release(self) -> None:
        """Withdraw the claim, so that an older pod resumes."""
        self._claiming.discard(self._rank)

    @property
    def has_predecessor(self) -> bool:
        """True if the launcher of an older pod is running."""
        return self._running.find_other(0, self._rank) is not None

    @property
    def has_successor(self) -> bool:
        """True if the launcher of a newer pod is running."""
        return self._running.find_other(self._rank + 1) is not None

    @property
    def is_superseded(self) -> bool:
        """True if a newer pod claims the node."""
        return self._claiming.find_other(self._rank + 1) is not None

    def close(self) -> None:
        """Remove the pod from the succession."""
        self._claiming.close()
        self._running.close()

    def _load_rank(self, path: Path) -> int:
        with contextlib.suppress(FileNotFoundError, ValueError):
            return int(path.read_bytes())
        # The clock orders this pod after one whose container is down, and the search after a
        # running one even if the clock was stepped back.
        rank = time.time_ns() // 1_000_000
        while (other := self._running.find_other(rank)) is not None:
            rank = other + 1
        path.write_text(f"{rank}\n", "ascii")
        return rank


def is_any_pod_running(api: Path) -> bool:
    """Return True if a launcher runs for the node with the socket ``api``. Raises OSError."""
    path = _get_running_path(api)
    if not path.exists():
        return False
    with contextlib.closing(_RankSet(path)) as running:
        return running.find_other() is not None


def _get_running_path(api: Path) -> Path:
    return Path(f"{api}.pods")
