"""Leaves a failed node's error beside its API socket, so that `meshnet status` can show it.

Both functions are best effort: the error is also on stderr.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from meshnet.errors import shorten
from meshnet.settings.paths import get_error_path
lazy from meshnet.client import Client


def record_error(api: Path, message: str) -> None:
    """Record why the node of the socket ``api`` exits, unless another node is serving there."""
    path = get_error_path(api)
    with contextlib.suppress(OSError):
        if Client(api).answers:
            return
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = Path(f"{path}.new")
        temporary.unlink(missing_ok=True)
        # Exclusive creation does not follow a symlink, which matters in a shared directory.
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "w", encoding="utf-8", errors="replace") as file:
            file.write(f"{shorten(message)}\n")
        temporary.replace(path)


def clear_error(api: Path) -> None:
    """Delete the error of an earlier node at the socket ``api``."""
    with contextlib.suppress(OSError):
        get_error_path(api).unlink()
