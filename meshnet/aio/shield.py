"""Defers cancellation, for operations that must not be left half done."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


async def wait_shielded[T](
    work: asyncio.Future[T], on_cancel: Callable[[], None] | None = None
) -> T:
    """Return the result of ``work``; a cancellation is re-raised only after ``work`` completes.

    ``on_cancel`` is called at each cancellation, so that ``work`` can skip its optional steps.
    """
    cancelled: asyncio.CancelledError | None = None
    while not work.done():
        try:
            await asyncio.wait([work])
        except asyncio.CancelledError as error:
            cancelled = error
            if on_cancel is not None:
                on_cancel()
    if cancelled is not None:
        if not work.cancelled():
            work.exception()  # Mark the exception as retrieved.
        raise cancelled
    return work.result()


async def call_in_thread[T](call: Callable[[], T]) -> T:
    """Like `asyncio.to_thread`, but a cancelled caller waits, as it may next close the state."""
    return await wait_shielded(asyncio.get_running_loop().run_in_executor(None, call))
