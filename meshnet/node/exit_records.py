"""Records a node's last error and its crashes in files beside its API socket.

The record of an error is best effort, as the error is also on stderr.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path

from meshnet.errors import shorten
from meshnet.settings.paths import get_crashes_path, get_error_path
from meshnet.troubles import Trouble
lazy from meshnet.client import Client

# An operator may kill the node once or twice.
MIN_CRASHES = 3
WINDOW_S = 300.0

_ADVICE = "Look for the cause, such as the OOM killer, in the logs of the node and of the kernel."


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


@contextlib.contextmanager
def track_crashes(api: Path) -> Iterator[list[float]]:
    """Yield the times of the latest consecutive crashes. An exception counts as another one.

    A file beside the API socket exists from a node's start until its orderly exit, and lists the
    times at which a node found it there. This is best effort: the service manager logs the crashes
    too.
    """
    path, times = get_crashes_path(api), []
    with contextlib.suppress(OSError, ValueError):
        times = [*map(float, path.read_text(encoding="ascii").split()), time.time()][-MIN_CRASHES:]
    with contextlib.suppress(OSError):
        path.unlink(missing_ok=True)
        with path.open("x", encoding="ascii") as file:  # Exclusive creation follows no symlink.
            file.write(" ".join(map(str, times)))
    yield times
    with contextlib.suppress(OSError):
        path.unlink()


def find_crash_troubles(times: list[float]) -> list[Trouble]:
    """Return a ``process-ends`` trouble if these crashes are a crash loop that is still recent."""
    if len(times) < MIN_CRASHES or not 0 <= time.time() - times[0] < WINDOW_S:
        return []
    text = f"the node has crashed or been killed {MIN_CRASHES} times in {WINDOW_S / 60:g} minutes"
    return [
        Trouble("process-ends", text, about="node", advice=_ADVICE, command="journalctl -u meshnet")
    ]
