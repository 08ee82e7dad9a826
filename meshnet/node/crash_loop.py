"""Detects that the service manager keeps restarting a node that crashes or is killed.

A file beside the API socket exists from a node's start until its orderly exit, and lists the times
at which a node found it there. This is best effort: the service manager logs the crashes too.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

from meshnet.settings.paths import get_crashes_path
from meshnet.troubles import Trouble

# An operator may kill the node once or twice.
MIN_CRASHES = 3
WINDOW_S = 300.0

_ADVICE = "Look for the cause, such as the OOM killer, in the logs of the node and of the kernel."


@contextlib.contextmanager
def track_crashes(api: Path) -> Iterator[list[float]]:
    """Yield the times of the latest consecutive crashes. An exception counts as another one."""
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
