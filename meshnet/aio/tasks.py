"""Helpers for background tasks that share the event loop with the data path."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Coroutine, Iterable
from importlib import import_module
from typing import TYPE_CHECKING, Any

from meshnet.errors import LocalProtocolError, reason_of

if TYPE_CHECKING:
    from meshnet.aio.mesh import Mesh
    from meshnet.events import MeshEvent


# About 1 ms of work at 20 microseconds per item.
_BATCH_ITEMS = 50

_log = logging.getLogger("meshnet")
_preloaded: set[str] = set()


class Tasks:
    """The background tasks of one feature. Unexpected exceptions in them are logged."""

    def __init__(self, feature: str) -> None:
        self._feature = feature
        self._tasks: set[asyncio.Task[None]] = set()

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    async def cancel_all(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        # LocalProtocolError only means that the mesh has stopped.
        if error is not None and not isinstance(error, LocalProtocolError):
            fields = {"feature": self._feature, "reason": reason_of(error)}
            _log.error("feature failed", extra=fields, exc_info=error)


async def watch_events(mesh: Mesh, *kinds: type[Any]) -> AsyncIterator[MeshEvent | None]:
    """Yield the mesh's events, and None whenever the caller must resync: first, and after a gap."""
    while True:
        events = mesh.events(*kinds)
        yield None
        with contextlib.suppress(LocalProtocolError):
            async for event in events:
                yield event
            return


async def iter_cooperatively[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Iterate over ``items``, which must not change, yielding to the event loop between batches."""
    for number, item in enumerate(items, 1):
        yield item
        if number % _BATCH_ITEMS == 0:
            await asyncio.sleep(0)


async def preload_module(name: str) -> None:
    """Import a module in a thread, so that a following import statement costs the loop nothing.

    A feature's first use imports dozens of modules. On a slow disk, that would stop frames and
    heartbeats for long enough that peers declare this node dead.
    """
    if name not in _preloaded:
        await asyncio.to_thread(import_module, name)
        _preloaded.add(name)


async def wait_first(*waits: Awaitable[object]) -> None:
    """Wait until one of ``waits`` finishes, cancel the others, and raise its exception."""
    tasks = [asyncio.ensure_future(wait) for wait in waits]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:  # A wait that ends normally must not hide another's failure.
            task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def wait_readable(fds: Iterable[int]) -> None:
    """Wait until one of the file descriptors is readable, or has a connection to accept."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    with contextlib.ExitStack() as stack:
        for fd in fds:
            loop.add_reader(fd, ready.set)
            stack.callback(loop.remove_reader, fd)
        await ready.wait()
