"""Writes received state to disk on request, ahead of the periodic write."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container
from typing import TYPE_CHECKING

from meshnet.aio import clock
from meshnet.aio.polling import poll_until
from meshnet.core.engine.engine import Engine
from meshnet.errors import StateError
from meshnet.ids import PeerName

if TYPE_CHECKING:
    from meshnet.aio.rpc import Question

TOPIC = "meshnet.persist"
"""The RPC topic on which a writer asks a neighbour to persist its fragments (wire.md 6.3)."""
MIN_WRITE_INTERVAL_S = 0.05


async def flush_received(
    get_engine: Callable[[], Engine], drain: Callable[[], None], is_done: Callable[[], bool]
) -> None:
    """Write other peers' updates to the journal until ``is_done``. Raises StateError."""
    has_tried = False

    def is_finished() -> bool:
        nonlocal has_tried
        channels = get_engine().channels
        if is_done():
            return True
        if not channels.is_writing:
            if channels.write_error and has_tried:
                raise StateError(channels.write_error)
            has_tried = True
            channels.schedule_persist_remote()
            drain()
        return False

    await poll_until(is_finished)


async def flush_writers(
    engine: Engine, drain: Callable[[], None], writers: Container[PeerName]
) -> None:
    """Write these peers' fragments to disk, with those that they build on. Raises StateError."""
    heads = engine.channels.list_unsaved(writers)

    def is_done() -> bool:
        return all(engine.channels.is_version_persisted(*each) for each in heads)

    await flush_received(lambda: engine, drain, is_done)


class WriterFlusher:
    """Serves `TOPIC`. Concurrent requests share a write, so no member can saturate the disk."""

    def __init__(self, engine: Engine, drain: Callable[[], None]) -> None:
        self._engine = engine
        self._drain = drain
        self._next_write_at = 0.0

    async def serve(self, request: Question) -> bytes:
        """Write the client's fragments that this peer holds now to disk. Raises StateError."""
        engine = self._engine
        if not engine.config.durable:
            raise StateError("it has no persistent state")
        await asyncio.sleep(self._next_write_at - clock.now())
        self._next_write_at = clock.now() + MIN_WRITE_INTERVAL_S
        await flush_writers(engine, self._drain, {request.peer})
        return b""
