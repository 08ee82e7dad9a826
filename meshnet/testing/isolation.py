"""Network partitions for the tests of an application, which runs real `Mesh` objects."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator

from meshnet.aio.mesh import Mesh
from meshnet.errors import LocalProtocolError
from meshnet.sync.mesh import Mesh as BlockingMesh

# A test must fail instead of hanging if the peer's event loop is blocked.
_LOOP_TIMEOUT_S = 30.0


@contextlib.contextmanager
def isolate(mesh: Mesh | BlockingMesh) -> Iterator[None]:
    """Partition a running peer from all others during a ``with`` block, from any thread.

    The peer's links are reset, and it neither sends nor receives datagrams. When the block ends,
    the peer redials at once. Raises LocalProtocolError if the peer is not running, or if a fast
    path or worker processes forward its frames.
    """
    inner = mesh._inner if isinstance(mesh, BlockingMesh) else mesh
    driver, loop = inner._running_driver, inner._loop
    if loop is None or driver.fast_path_io is not None or inner._running.workers is not None:
        raise LocalProtocolError(
            "only a running peer without a fast path or workers can be isolated"
        )
    _call_on_loop(loop, lambda: driver.set_isolated(True))
    try:
        yield
    finally:
        if inner._driver is driver:  # The peer may have stopped in the block.
            _call_on_loop(loop, lambda: driver.set_isolated(False))


def _call_on_loop(loop: asyncio.AbstractEventLoop, function: Callable[[], None]) -> None:
    """Run ``function`` on ``loop``, and return only when it has completed."""

    async def call() -> None:
        function()

    if asyncio._get_running_loop() is loop:
        function()
    elif loop.is_running():
        asyncio.run_coroutine_threadsafe(call(), loop).result(_LOOP_TIMEOUT_S)
    else:
        loop.run_until_complete(call())
