"""Records since when the node has been missing, as each CNI STATUS call is a new process."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path


def record_outage(api: Path) -> float:
    """Note that no node listens at ``api``, and return for how many seconds none has listened."""
    path, now = _get_path(api), time.monotonic()
    with contextlib.suppress(OSError, ValueError):
        # A later time is from before a reboot.
        if (since := float(path.read_bytes())) <= now:
            return now - since
    try:
        path.parent.mkdir(mode=0o755, exist_ok=True)
        path.write_bytes(repr(now).encode())
    except OSError:
        return float("inf")  # Otherwise the outage would never be reported.
    return 0.0


def clear_outage(api: Path) -> None:
    """Forget the outage of the node at ``api``, if one is recorded."""
    with contextlib.suppress(OSError):
        _get_path(api).unlink()


def _get_path(api: Path) -> Path:
    return Path(f"{api}.missing")
