"""Waits for a condition by polling it. A module that needs other limits binds them with partial."""

import asyncio
import contextlib
import time
from collections.abc import Callable


async def until(
    condition: Callable[[], object], *, timeout_s: float | None = 10.0, poll_s: float = 0.01
) -> None:
    """Poll ``condition`` in the event loop until it is true. Raises TimeoutError."""
    async with asyncio.timeout(timeout_s):
        while not condition():
            await asyncio.sleep(poll_s)


def eventually[T](assertion: Callable[[], T], *, timeout_s: float = 30.0, poll_s: float = 0.1) -> T:
    """Repeat ``assertion`` until it holds, and return its value; on timeout, raise its failure.

    Use it for an effect that a command or an event has only after it has returned.
    """
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        with contextlib.suppress(AssertionError):
            return assertion()
        time.sleep(poll_s)
    return assertion()


def block_until[T](
    condition: Callable[[], T],
    what: str = "the condition",
    *,
    timeout_s: float = 20.0,
    poll_s: float = 0.02,
) -> T:
    """Poll ``condition`` and return its first true value; on timeout, fail and name ``what``."""
    deadline = time.monotonic() + timeout_s
    while not (value := condition()):
        assert time.monotonic() < deadline, f"timed out after {timeout_s} s waiting for: {what}"
        time.sleep(poll_s)
    return value
