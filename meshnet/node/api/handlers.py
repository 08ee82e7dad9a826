"""Handlers for the node's own routes of the local API (docs/reference/http-api.md)."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from meshnet.aio import clock
from meshnet.aio.config import MAX_PEERS, parse_peer
from meshnet.aio.mesh import Mesh
from meshnet.aio.polling import poll_until
from meshnet.aio.tasks import iter_cooperatively
from meshnet.errors import ConfigError, LocalProtocolError
from meshnet.events import MeshEvent, TroubleBegan, TroubleEnded
from meshnet.http.messages import BAD_REQUEST, CONFLICT, NOT_FOUND, Refused, Request, Routes
from meshnet.http.streams import Feed
from meshnet.ids import ChannelId, PeerName, join_host_port
from meshnet.node.api.peer_lookup import find_hosts, reject_local_peer, reject_service, resolve_peer
from meshnet.settings.secret_files import check_passwords
from meshnet.values import Value
lazy from meshnet.node.configured_targets import ConfiguredTargets
lazy from meshnet.report import Pong, Reloaded, RemovedReport, Report, ResetReport

_MAX_PING_TIMEOUT_S = 5.0
# An overloaded peer publishes a lost link within 5 s (`MAX_URGENT_BACKOFF_S`, and one recheck).
_CONVERGENCE_TIMEOUT_S = 6.0

# After this long without a subscriber, no client is expected to reconnect, so unsubscribe.
_IDLE_TIMEOUT_S = 60.0
# Omitted fields. The format of a change depends on the channel, so clients read the channel.
_OMITTED_FIELDS = ("changes", "lasts_s")


class EventPublisher:
    """Relays mesh events to API clients, and unsubscribes from the mesh when it has been idle."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._feed = Feed()
        self._task: asyncio.Task[None] | None = None

    async def subscribe(self, request: Request) -> object:
        if self._task is None or self._task.done():
            self._feed = Feed()
            self._task = asyncio.create_task(self._publish(self._feed))
        return self._feed.follow(request.last_event_id)

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _publish(self, feed: Feed) -> None:
        try:
            # If this task falls behind, the feed closes; clients then reconnect and resync.
            with contextlib.suppress(LocalProtocolError):
                async for event in self._mesh.events():
                    if feed.left_alone_s > _IDLE_TIMEOUT_S:
                        break
                    feed.tell(get_event_name(event), serialise_event(event))
        finally:
            feed.end()


def get_event_name(event: MeshEvent) -> str:
    """Return a mesh event's name in the API event stream, such as ``peer_reachable``."""
    return re.sub(r"(?<!^)(?=[A-Z])", "_", type(event).__name__).lower()


def serialise_event(event: MeshEvent) -> object:
    """Convert a mesh event, or the health warning that it carries, to JSON-compatible values."""
    return _as_json(event.trouble if isinstance(event, TroubleBegan | TroubleEnded) else event)


def _as_json(value: object) -> object:
    if isinstance(value, PeerName):
        return str(value)
    if isinstance(value, ChannelId):
        return value.name
    if isinstance(value, tuple):
        return list(map(_as_json, value))
    if isinstance(value, Value):
        names = [name for name in value.__struct_fields__ if name not in _OMITTED_FIELDS]
        return {name: _as_json(getattr(value, name)) for name in names}
    return value


class _NoParameters(Value):
    pass


class _PeersRequest(Value):
    peer: tuple[str, ...] = ()


class _RemovalRequest(Value):
    peer: tuple[str, ...] = ()
    data: bool = False
    adopted: bool = False


class _PingRequest(Value):
    peer: str = ""
    seq: int = 1
    timeout_s: float = 1.0


class _ExplainRequest(Value):
    peer: str = ""


class ApiHandlers:
    """The local API handlers for one mesh. The server has already authorised the client."""

    def __init__(
        self,
        mesh: Mesh,
        report: Callable[[], Report],
        reload: Callable[[], Awaitable[Reloaded]],
        leave: Callable[[], ResetReport],
        events: Callable[[Request], Awaitable[object]],
        targets: ConfiguredTargets | None = None,
    ) -> None:
        self._mesh = mesh
        self._build_report = report
        self._reload_settings = reload
        self._leave = leave
        self._subscribe = events
        self._configured_targets = targets

    def routes(self) -> Routes:
        return {route: partial(call, self) for route, call in CORE_ROUTES.items()}

    async def _report(self, _request: Request) -> object:
        await self._mesh.troubles.look_anew()
        return self._build_report()

    async def _targets(self, _request: Request) -> object:
        return self._mesh.targets()

    async def _multicast(self, _request: Request) -> object:
        return self._mesh.multicast_groups()

    async def _events(self, request: Request) -> object:
        return await self._subscribe(request)

    async def _connect(self, request: Request) -> object:
        addresses = _parse_addresses(request)
        total = len(self._list_configured().union(addresses))
        if total > MAX_PEERS:
            limit = f"the limit is {MAX_PEERS}, and one address of a mesh suffices to join it"
            raise Refused(BAD_REQUEST, f"this would configure {total} addresses: {limit}")
        async for address in iter_cooperatively(addresses):
            self._mesh.connect(address)
        await self._persist_targets(addresses, is_forgotten=False)
        return {"connecting": addresses}

    async def _forget(self, request: Request) -> object:
        addresses = _parse_addresses(request)
        configured = self._list_configured()
        unknown = [address for address in addresses if address not in configured]
        if unknown:
            names = ", ".join(unknown)
            message = f"unknown target: {names}; `meshnet targets` lists the configured ones"
            if len(addresses) > 1:
                message = f"nothing was forgotten: {message}"
            raise Refused(NOT_FOUND, message, "unknown_target")
        for address in addresses:
            self._mesh.forget(address)
        await self._persist_targets(addresses, is_forgotten=True)
        return {"forgotten": addresses}

    def _list_configured(self) -> set[str]:
        return {row["address"] for row in self._mesh.targets() if row["given"]}

    async def _persist_targets(self, addresses: list[str], *, is_forgotten: bool) -> None:
        """Persist a change of the dial targets for the next start. Raises Refused on failure."""
        error = ""
        if self._configured_targets is not None:
            self._configured_targets.set_forgotten(addresses, is_forgotten=is_forgotten)
            error = await self._configured_targets.save(self._mesh)
        if error := await self._mesh.targets_kept() or error:
            done = "forgotten" if is_forgotten else "connecting"
            text = f"{done}, but the change is not persisted and may be lost on restart: {error}"
            raise Refused(CONFLICT, text, "not_kept")

    async def _rmpeer(self, request: Request) -> object:
        params = request.read(_RemovalRequest)
        if not params.peer:
            raise Refused(BAD_REQUEST, "missing parameter: peer=NAME")
        # Validate all peers before removing any.
        peers = [self._resolve_for_removal(text) for text in params.peer]
        known = {row["name"]: row for row in self._mesh.report()["peers"]}
        for peer in peers:
            if str(peer) in known and known[str(peer)]["gone"] is None:
                name = known[str(peer)]["nickname"] or peer.short
                reason = f"{name} is still reachable; stop it first"
                if self._mesh.is_locked:
                    reason += ", or end its membership with `meshnet evict`"
                raise Refused(CONFLICT, f"nothing was removed: {reason}", "not_gone")
        if (linked := await self._wait_for_link_withdrawal(peers)) is not None:
            name = self._mesh.nicknames().get(linked, linked.short)
            reason = f"a peer still reports a link to {name}; stop {name} if it runs, and try again"
            raise Refused(CONFLICT, f"nothing was removed: {reason}", "not_gone")
        removed: list[RemovedReport] = []
        for peer in dict.fromkeys(peers):
            entries = self._mesh.remove_peer(peer, data=params.data, adopted=params.adopted)
            nickname = known[str(peer)]["nickname"] if str(peer) in known else ""
            removed.append({"name": str(peer), "nickname": nickname, "entries": entries})
            if self._mesh.is_locked:
                removed[-1]["is_member"] = self._mesh.get_role(peer) in ("admin", "member")
        await self._mesh.steps_done()
        return {"removed": removed}

    async def _wait_for_link_withdrawal(self, peers: list[PeerName]) -> PeerName | None:
        """Wait until no link to any of ``peers`` is announced; on timeout, return one that has one.

        A peer is unreachable as soon as one end of each link has withdrawn it, but the mesh accepts
        its removal only after all its neighbours have done so (wire.md section 6.7).
        """
        is_alive, deadline = self._mesh.is_alive, clock.now() + _CONVERGENCE_TIMEOUT_S
        await poll_until(lambda: not any(map(is_alive, peers)) or clock.now() >= deadline)
        return next(filter(is_alive, peers), None)

    def _resolve_for_removal(self, query: str) -> PeerName:
        """Resolve a peer to remove. An unknown full name is accepted as already removed."""
        if not self._mesh.find_peers(query):  # A former identity may share this nickname.
            reject_local_peer(self._mesh, query, "use `meshnet reset` to leave the mesh")
            with contextlib.suppress(ValueError):
                return PeerName.parse(query)
        return resolve_peer(self._mesh, query, gone=True)

    async def _explain(self, request: Request) -> object:
        query = request.read(_ExplainRequest).peer
        if self._mesh.find_peers(query):
            return self._mesh.explain(resolve_peer(self._mesh, query))
        with contextlib.suppress(ConfigError):  # The query is neither a peer nor an address.
            explanation = self._mesh.explain_address(query)
            if explanation is not None:
                return explanation
        if find_hosts(self._mesh, query):
            return self._mesh.explain(resolve_peer(self._mesh, query))
        reject_local_peer(self._mesh, query)
        reject_service(self._mesh, query)
        message = f"unknown peer or target {query!r}; see `meshnet peers` and `meshnet targets`"
        raise Refused(NOT_FOUND, message, "unknown_peer")

    async def _ping(self, request: Request) -> object:
        params = request.read(_PingRequest)
        peer = resolve_peer(self._mesh, params.peer)
        if not 0 < params.timeout_s <= _MAX_PING_TIMEOUT_S:
            message = f"timeout_s must be above 0 and at most {_MAX_PING_TIMEOUT_S}"
            raise Refused(BAD_REQUEST, message)
        rtt_s = await self._mesh.ping(peer, timeout_s=params.timeout_s)
        rtt_ms = round(rtt_s * 1e3, 3) if rtt_s is not None else None
        pong: Pong = {"seq": params.seq, "rtt_ms": rtt_ms}
        return pong

    async def _reload(self, request: Request) -> object:
        request.read(_NoParameters)
        try:
            result = await self._reload_settings()
        except ConfigError as error:
            raise Refused(CONFLICT, f"reload rejected, nothing has changed: {error}") from None
        warnings = result["warnings"] + check_passwords(self._mesh.config.secrets)
        return {"unchanged": result["unchanged"], "warnings": warnings}

    async def _reset(self, request: Request) -> object:
        request.read(_NoParameters)
        # The response is written before any other task runs, and so before the server stops.
        return self._leave()


CORE_ROUTES: Mapping[tuple[str, str], Callable[[ApiHandlers, Request], Awaitable[object]]] = {
    ("GET", "/v1/report"): ApiHandlers._report,
    ("GET", "/v1/targets"): ApiHandlers._targets,
    ("GET", "/v1/multicast"): ApiHandlers._multicast,
    ("GET", "/v1/explain"): ApiHandlers._explain,
    ("GET", "/v1/events"): ApiHandlers._events,
    ("POST", "/v1/connect"): ApiHandlers._connect,
    ("POST", "/v1/forget"): ApiHandlers._forget,
    ("POST", "/v1/rmpeer"): ApiHandlers._rmpeer,
    ("POST", "/v1/ping"): ApiHandlers._ping,
    ("POST", "/v1/reload"): ApiHandlers._reload,
    ("POST", "/v1/reset"): ApiHandlers._reset,
}
"""The node's own routes, which features cannot override."""


def _parse_addresses(request: Request) -> list[str]:
    """Parse an API request's peer addresses to ``HOST:PORT``. Raises Refused or ConfigError."""
    parsed = [parse_peer(text) for text in request.read(_PeersRequest).peer]
    if not parsed:
        raise Refused(BAD_REQUEST, "missing parameter: peer=HOST[:PORT]")
    return [join_host_port(*address) for address in parsed]
