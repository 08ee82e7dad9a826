"""The RPC by which `drain` waits until the other hosts have stopped using a container.

wire.md section 6.14 specifies the request and the response.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Mapping, Sequence

from meshnet._util.signals import Signal
from meshnet.aio.host_calls import (
    CallError,
    HostClient,
    call_hosts,
    list_capable_hosts,
)
from meshnet.aio.rpc import Question
from meshnet.errors import DeliveryError
from meshnet.features.services.backends.store import ServiceStore
from meshnet.features.services.model import READY, RESTARTING, ServiceId
from meshnet.ids import SUPPORTS_SERVICES, PeerName
from meshnet.troubles import join_names
from meshnet.wire.cursor import sanitise

TOPIC = "meshnet.drain"
# Exceeds the time in which a failed host becomes unreachable.
TIMEOUT_S = 20.0
_ATTEMPT_TIMEOUT_S = 3.0
_RETRY_DELAY_S = 0.1
_MAX_CONCURRENT = 64
_MAX_REASON_BYTES = 300

Drained = Mapping[ServiceId, Sequence[str]]


class DrainBarrier:
    """Both sides of the RPC. It awaits ``flushes`` once the directory has the drained state."""

    def __init__(self, services: ServiceStore, flushes: Signal[[], Awaitable[object]]) -> None:
        self._services = services
        self._mesh = services.endpoints.mesh
        self._flushes = flushes
        self._client = HostClient(
            self._mesh, TOPIC, timeout_s=_ATTEMPT_TIMEOUT_S, max_concurrent=_MAX_CONCURRENT
        )

    async def wait(self, drained: Drained) -> None:
        """Wait for this host and all reachable ones. Raises DeliveryError unless all confirm."""

        async def confirm(peer: PeerName) -> str:
            is_local = peer == self._mesh.name
            return await (self._wait_applied if is_local else self._ask)(peer, drained)

        def explain(_peer: PeerName, error: CallError) -> str:
            return str(error) or "no confirmation"  # A timeout has no message.

        peers = list_capable_hosts(self._mesh, SUPPORTS_SERVICES)
        failures = await call_hosts(peers, confirm, explain, TIMEOUT_S)
        if any(failures.values()):
            nicknames = self._mesh.nicknames()
            hosts = [f"{nicknames.get(p, p.short)} ({why})" for p, why in failures.items() if why]
            raise DeliveryError(
                f"the container is drained, but {join_names(sorted(hosts))} may still send "
                "connections to it: see `meshnet status` there, and drain it again"
            )

    async def handle_rpc(self, question: Question) -> bytes:
        """Serve another host's request. Raises DeliveryError."""
        try:
            fields = json.loads(question.payload).items()
            drained = {ServiceId.from_key(key): list(ids) for key, ids in fields}
        except ValueError, TypeError, AttributeError, RecursionError:
            raise DeliveryError("malformed message: expected service keys and record ids") from None
        try:
            async with asyncio.timeout(_ATTEMPT_TIMEOUT_S):
                return (await self._wait_applied(question.peer, drained)).encode()
        except TimeoutError:
            raise DeliveryError("the drain has not been applied yet") from None

    async def _ask(self, peer: PeerName, drained: Drained) -> str:
        """Return why a peer could not apply a drain, or "" if it has, or is now unreachable."""
        request = json.dumps({id_.key: ids for id_, ids in drained.items()}).encode()
        while peer in self._mesh.connected_peers():
            try:
                reason = await self._client.send(peer, request)
            except DeliveryError:  # A starting node has the rules of its last run, but no handler.
                await asyncio.sleep(_RETRY_DELAY_S)
            else:
                return sanitise(reason[:_MAX_REASON_BYTES].decode(errors="replace"))
        return ""

    async def _wait_applied(self, host: PeerName, drained: Drained) -> str:
        """Wait until this host has applied a drain. Return the reason for a failure, or ""."""

        def is_in_use() -> bool:
            return any(
                each.host == host and each.id in ids and each.state in (READY, RESTARTING)
                for id_, ids in drained.items()
                for each in self._services.directory.list_backends(id_)
            )

        async for _ in self._services.changes():
            if not is_in_use():
                break
        try:
            for flush in self._flushes:
                await flush()
        except DeliveryError as error:
            return str(error)
        return ""
