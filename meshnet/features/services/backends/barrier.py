"""The RPC by which `drain` waits until the other hosts have stopped using a container.

A request is a JSON object that maps service keys to ids of the caller's records. The response is
empty, and follows once the host sends no new connections to these backends.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence

from meshnet.aio.rpc import Question
from meshnet.errors import DeliveryError
from meshnet.features.services.backends.store import ServiceStore
from meshnet.features.services.model import READY, RESTARTING, ServiceId
from meshnet.ids import SUPPORTS_SERVICES, PeerName

TOPIC = "meshnet.drain"
# Exceeds the time in which a failed host becomes unreachable.
TIMEOUT_S = 20.0
_ATTEMPT_TIMEOUT_S = 3.0
_RETRY_DELAY_S = 0.1
_MAX_CONCURRENT = 64
_MAX_NAMED = 4

Drained = Mapping[ServiceId, Sequence[str]]


class DrainBarrier:
    """Both sides of the RPC. It awaits ``flushes`` once the directory has the drained state."""

    def __init__(
        self, services: ServiceStore, flushes: Sequence[Callable[[], Awaitable[object]]]
    ) -> None:
        self._services = services
        self._mesh = services.endpoints.mesh
        self._flushes = flushes
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT)

    async def wait(self, drained: Drained) -> None:
        """Wait for this host and all reachable ones. Raises DeliveryError on a timeout."""
        capabilities = self._mesh.get_capabilities()
        peers = [
            p for p in self._mesh.connected_peers() if capabilities.get(p, 0) & SUPPORTS_SERVICES
        ]
        pending = {self._mesh.name, *peers}

        async def confirm(peer: PeerName) -> None:
            await (
                self._wait_applied(peer, drained) if peer not in peers else self._ask(peer, drained)
            )
            pending.remove(peer)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as group:
                for peer in (self._mesh.name, *peers):
                    group.create_task(confirm(peer))
        if pending:
            nicknames = self._mesh.nicknames()
            names = sorted(nicknames.get(peer) or peer.short for peer in pending)
            more = f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else ""
            raise DeliveryError(
                f"the container is drained, but {', '.join(names[:_MAX_NAMED])}{more} did not "
                "confirm it, and may still use it: see `meshnet status` there, and drain it again"
            )

    async def handle_rpc(self, question: Question) -> bytes:
        """Serve another host's request. Raises DeliveryError."""
        try:
            fields = json.loads(question.payload).items()
            drained = {ServiceId.from_key(key): list(ids) for key, ids in fields}
        except (ValueError, TypeError, AttributeError, RecursionError):
            raise DeliveryError("malformed message: expected service keys and record ids") from None
        try:
            async with asyncio.timeout(_ATTEMPT_TIMEOUT_S):
                await self._wait_applied(question.peer, drained)
        except TimeoutError:
            raise DeliveryError("the drain has not been applied yet") from None
        return b""

    async def _ask(self, peer: PeerName, drained: Drained) -> None:
        request = json.dumps({id_.key: ids for id_, ids in drained.items()}).encode()
        while peer in self._mesh.connected_peers():
            try:
                async with self._slots:
                    await self._mesh.ask(peer, TOPIC, request, timeout_s=_ATTEMPT_TIMEOUT_S)
            except DeliveryError:  # A starting node has the rules of its last run, but no handler.
                await asyncio.sleep(_RETRY_DELAY_S)
            else:
                return

    async def _wait_applied(self, host: PeerName, drained: Drained) -> None:
        def is_in_use() -> bool:
            return any(
                each.host == host and each.id in ids and each.state in (READY, RESTARTING)
                for id_, ids in drained.items()
                for each in self._services.directory.list_backends(id_)
            )

        async for _ in self._services.changes():
            if not is_in_use():
                break
        for flush in tuple(self._flushes):
            await flush()
