"""Waits for conditions of the replicated state. A waiting task runs only when one is met."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from meshnet.core.engine.engine import Engine
from meshnet.ids import ChannelId


class StateWaits:
    """Suspends tasks until the initial sync is complete, or until a channel exists.

    ``get_engine`` returns the running engine, and raises once the mesh has stopped.
    """

    def __init__(self, get_engine: Callable[[], Engine]) -> None:
        self._get_engine = get_engine
        self._progress = asyncio.Event()

    def wake(self) -> None:
        """Make every waiting task check its condition again."""
        self._progress.set()
        self._progress = asyncio.Event()

    async def wait_synced(self) -> None:
        """Wait until the first anti-entropy exchange with any neighbour is complete."""
        while not self._get_engine().gossip.has_synced:
            await self._progress.wait()

    async def wait_for_channel(self, channel: ChannelId) -> None:
        """Wait until the replica holds any peer's fragment of ``channel``."""
        while not (engine := self._get_engine()).views.has_channel(channel):
            engine.parts.awaited_channels.add(channel)
            await self._progress.wait()
