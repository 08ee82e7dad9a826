"""A helper process's heartbeat: a line of its output, whose absence makes the node replace it."""

from __future__ import annotations

import os
from typing import NoReturn

HEARTBEAT = b"WATCHDOG=1"
INTERVAL_S = 3.0
# A busy host may starve a helper for seconds, as the helpers run at a low priority.
MAX_MISSED = 5


def send_heartbeat() -> None:
    """Send one heartbeat. The process must then repeat it at least every `INTERVAL_S`."""
    os.write(1, HEARTBEAT + b"\n")


async def send_heartbeats() -> NoReturn:
    """Send heartbeats for as long as the event loop runs."""
    import asyncio  # The Kubernetes helper imports this module, but must not load asyncio.

    while True:
        send_heartbeat()
        await asyncio.sleep(INTERVAL_S)
