"""Records what CNI STATUS has last seen of the node, as each call is a new process.

The record is a file beside the API socket, so a reboot removes it. It is empty while the node is
present, and otherwise holds the monotonic time at which the outage began.
"""

from __future__ import annotations

import contextlib
import math
import time
from pathlib import Path


def record_presence(api: Path) -> None:
    """Note that a node listens at ``api``."""
    with contextlib.suppress(OSError):
        _get_path(api).write_bytes(b"")


def record_outage(api: Path) -> float:
    """Note that no node listens at ``api``, and return for how many seconds none has listened.

    The result is infinite if no node has been seen since the last boot, or the record is unusable.
    """
    path, now = _get_path(api), time.monotonic()
    with contextlib.suppress(OSError, ValueError):
        if not (content := path.read_bytes()):
            path.write_bytes(repr(now).encode())
            return 0.0
        if (since := float(content)) <= now:  # A later time is from before a reboot.
            return now - since
    return math.inf


def remove_record(api: Path) -> None:
    """Remove the record about the node at ``api``, if it exists."""
    with contextlib.suppress(OSError):
        _get_path(api).unlink()


def _get_path(api: Path) -> Path:
    return Path(f"{api}.seen")
