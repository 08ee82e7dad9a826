"""Calls many hosts by RPC, including the caller's own, with bounded concurrency and time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from meshnet.aio.json_codec import load_message, read_message
from meshnet.aio.mesh import Mesh
from meshnet.errors import DeliveryError, MeshError
from meshnet.ids import PeerName
from meshnet.values import Value

LocalHandler = Callable[[bytes], Awaitable[bytes]]
"""Serves a request for the peer itself, which cannot send one to itself."""
CallError = MeshError | TimeoutError
"""The reason why a host gave no response."""

# Bounds the memory of the responses in flight, and the work that one command causes at a time.
_MAX_CONCURRENT_CALLS = 32


class HostClient:
    """The client of one RPC topic, which passes the requests for its own peer to ``serve_locally``.

    ``timeout_s`` is that of `Mesh.ask`, so it covers neither a local request nor a queued one.
    """

    def __init__(
        self,
        mesh: Mesh,
        topic: str,
        serve_locally: LocalHandler | None = None,
        *,
        timeout_s: float = 10.0,
        max_concurrent: int = _MAX_CONCURRENT_CALLS,
    ) -> None:
        self._mesh = mesh
        self._topic = topic
        self._serve_locally = serve_locally
        self._timeout_s = timeout_s
        self._slots = asyncio.Semaphore(max_concurrent)

    async def send(self, peer: PeerName, payload: bytes) -> bytes:
        """Send one request, and return the response. Raises MeshError."""
        async with self._slots:
            if peer != self._mesh.name:
                return await self._mesh.ask(peer, self._topic, payload, timeout_s=self._timeout_s)
            if self._serve_locally is None:
                raise DeliveryError("a peer cannot query its own node; use the node's API")
            return await self._serve_locally(payload)

    async def call[ValueT: Value](
        self, peer: PeerName, payload: bytes, kind: type[ValueT]
    ) -> ValueT:
        """Send one request, and return the JSON response as ``kind``. Raises MeshError."""
        return read_message(kind, load_message(await self.send(peer, payload)))


async def call_hosts[T, FailureT](
    peers: Iterable[PeerName],
    query: Callable[[PeerName], Awaitable[T]],
    explain: Callable[[PeerName, CallError], FailureT],
    timeout_s: float,
) -> dict[PeerName, T | FailureT]:
    """Run ``query`` for all ``peers`` concurrently, and return the results in their order.

    If a query raises MeshError or exceeds ``timeout_s``, ``explain`` provides the host's result. It
    is called at once, so it sees the state of the mesh at the time of the failure.
    """

    async def run(peer: PeerName) -> tuple[PeerName, T | FailureT]:
        try:
            async with asyncio.timeout(timeout_s):
                return peer, await query(peer)
        except (MeshError, TimeoutError) as error:
            return peer, explain(peer, error)

    return dict(await asyncio.gather(*map(run, peers)))


def list_capable_hosts(mesh: Mesh, capability: int) -> list[PeerName]:
    """Return this peer, followed by the connected peers that announce ``capability``."""
    announced = mesh.get_capabilities()
    return [mesh.name, *(p for p in mesh.connected_peers() if announced.get(p, 0) & capability)]
