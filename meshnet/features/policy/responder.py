"""The server side of the policy RPC, on which a node reports what it enforces."""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import re
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from ipaddress import ip_address
from typing import Protocol, cast

from meshnet.aio.json_codec import load_message, pack_message, read_message
from meshnet.aio.record_store import RecordStore
from meshnet.aio.rpc import Question
from meshnet.aio.tasks import iter_cooperatively, preload_module
from meshnet.containers.selectors import MAX_PORT, PROTOCOLS
from meshnet.errors import DeliveryError, StateError
from meshnet.feature import Node
from meshnet.features.dns import provide_dns_service
from meshnet.features.ipam import service_of
from meshnet.features.policy import provide_names, provide_policy, provide_sources
from meshnet.features.policy.model import Direction, Verdict
from meshnet.features.policy.native import rpc
from meshnet.features.policy.native.reports import Action
from meshnet.ids import POLICIES, Address, PeerName
from meshnet.values import Value
lazy from meshnet.aio.mesh import Mesh
lazy from meshnet.features.dns import resolve_outside_name
lazy from meshnet.features.ipam import Addresses
lazy from meshnet.features.policy.messages import Refusal, Status
lazy from meshnet.features.policy.name_tracker import NameTracker
lazy from meshnet.features.policy.open_connections import list_connections

# Gossip usually delivers an update within this time. The client then asks again.
_DIGEST_WAIT_S = 1.0
# Two DNS labels. Other text could change the meaning of a request to the Kubernetes API server.
_SERVICE_NAME = re.compile(r"[a-z0-9-]{1,63}/[a-z0-9-]{1,63}")

type _NamesOpener = Callable[[], Awaitable[NameTracker | None]]


class Enforcement(Protocol):
    """The queries of `PolicyService`, which a program that has joined the overlay answers too."""

    async def commit(self) -> Status: ...
    async def judge(
        self, direction: Direction, source: str, destination: str, protocol: str, port: int
    ) -> Verdict: ...
    async def list_refusals(self) -> list[Refusal]: ...
    def list_disputes(self) -> Mapping[PeerName, Collection[bytes]]: ...
    async def list_subjects(self) -> dict[str, list[str]]: ...


async def handle_rpc(node: Node, question: Question) -> bytes:
    """Serve another peer's request on the policy topic. Raises MeshError on failure."""
    return await serve_request(node, question.payload)


async def serve_request(node: Node, payload: bytes) -> bytes:
    """Return the response to an encoded request. Raises MeshError on failure."""
    fields = load_message(payload)
    method = read_message(rpc.Call, fields).method
    if method == "resolve":
        found = await resolve_outside_name(node, read_message(rpc.ResolveRequest, fields).name)
        return pack_message(rpc.ResolveResponse(tuple(map(str, found))))
    service = await node.shared(provide_policy).start()
    if method == "backends":
        request = read_message(rpc.BackendsRequest, fields)
        return pack_message(await _list_backends(node, request))
    ipam = node.shared(service_of).running if method == "refusals" else None
    addresses = ipam.addresses if ipam else None
    return await respond(node.mesh, service, addresses, payload, partial(_open_names, node))


async def _open_names(node: Node) -> NameTracker | None:
    """Return the names of outside addresses, or None if the node has no DNS server."""
    if node.shared(provide_dns_service).running is None:
        return None
    names = await node.shared(provide_names).start()
    await names.request_names()
    return names


async def respond(
    mesh: Mesh,
    service: Enforcement,
    addresses: Addresses | None,
    payload: bytes,
    open_names: _NamesOpener | None = None,
) -> bytes:
    """Serve a request for a peer that knows no Kubernetes Services. Raises MeshError on failure."""
    fields = load_message(payload)
    response: Value
    match read_message(rpc.Call, fields).method:
        case "backends":
            response = rpc.BackendsResponse(())
        case "confirm":
            response = await _confirm(mesh, service, read_message(rpc.ConfirmRequest, fields))
        case "connections":
            await preload_module("meshnet.features.policy.open_connections")
            response = await list_connections(mesh)
            needs_names = read_message(rpc.ConnectionsRequest, fields).needs_names
            if needs_names and open_names and (names := await open_names()):
                servers = {cast(rpc.ConnectionRow, row).destination for row in response.rows}
                response = response.replaced(names=await names.map_admitting(servers))
        case "judge":
            response = await _judge(service, read_message(rpc.JudgeRequest, fields))
        case "refusals":
            request = read_message(rpc.RefusalsRequest, fields)
            response = await _list_refusals(addresses, service, request, open_names)
        case "resolve":
            raise DeliveryError("it is a program, which admits no address by its DNS name")
        case "subjects":
            subjects = await service.list_subjects()
            response = rpc.SubjectsResponse({n: tuple(s) for n, s in subjects.items() if "/" in n})
    return pack_message(response)


async def _list_backends(node: Node, request: rpc.BackendsRequest) -> Value:
    if not _SERVICE_NAME.fullmatch(request.service):
        return rpc.BackendsResponse(())
    backends = []
    for source in (await node.shared(provide_sources).start()).all:
        backends += await source.list_backends(request.service, request.protocol, request.port)
    return rpc.BackendsResponse(tuple(rpc.Backend(*each) for each in backends))


async def _confirm(mesh: Mesh, service: Enforcement, request: rpc.ConfirmRequest) -> Value:
    async with RecordStore(mesh, POLICIES) as store:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_DIGEST_WAIT_S):
                async for _ in store.changes():
                    if store.digest == request.digest:
                        break
        if store.digest != request.digest:
            return rpc.ConfirmResponse(store.digest)
        status, disk_error = await service.commit(), ""
        try:
            await store.wait_persisted()
        except StateError as error:
            disk_error = str(error)
    return rpc.ConfirmResponse(
        request.digest,
        status.error or disk_error,
        status.blocking_error,
        status.isolated,
        status.invalid,
        disk_error,
    )


async def _judge(service: Enforcement, request: rpc.JudgeRequest) -> Value:
    try:
        ingress, egress = (
            [(ip_address(source), ip_address(destination)) for source, destination in flows]
            for flows in (request.ingress, request.egress)
        )
    except ValueError:
        raise DeliveryError("malformed message: a flow is not a pair of addresses") from None
    is_port = request.protocol in PROTOCOLS and 0 < request.port <= MAX_PORT
    if max(len(ingress), len(egress)) > rpc.MAX_FLOWS or not is_port:
        raise DeliveryError("malformed message: it has too many flows, or an invalid port")
    # A verdict describes the compiled rules, which the kernel may have refused.
    if error := (await service.commit()).error:
        raise DeliveryError(f"its rules are not in force: {error}")

    async def judge(direction: Direction, flow: tuple[Address, Address]) -> rpc.Judgement:
        source, destination = map(str, flow)
        verdict = await service.judge(
            direction, source, destination, request.protocol, request.port
        )
        return rpc.Judgement(verdict.is_allowed, *verdict)

    ends = {address.packed: str(address) for flow in (*ingress, *egress) for address in flow}
    disputed = {
        str(peer): tuple(ends[each] for each in lost if each in ends)
        for peer, lost in service.list_disputes().items()
        if not ends.keys().isdisjoint(lost)
    }
    return rpc.JudgeResponse(
        tuple([await judge("ingress", flow) for flow in ingress]),
        tuple([await judge("egress", flow) for flow in egress]),
        disputed,
    )


async def _list_refusals(
    addresses: Addresses | None,
    service: Enforcement,
    request: rpc.RefusalsRequest,
    open_names: _NamesOpener | None,
) -> Value:
    recorded, now = await service.list_refusals(), time.time()
    found = [each async for each in iter_cooperatively(recorded) if _matches(each, request, now)]
    latest = heapq.nlargest(rpc.MAX_REFUSALS, found, key=lambda each: each.last_seen)
    if open_names and any(map(_is_outbound, latest)) and (names := await open_names()):
        named = await names.name_destinations(filter(_is_outbound, latest))
        latest = [*named, *(each for each in latest if not _is_outbound(each))]
    rows = [_build_row(each, now) async for each in iter_cooperatively(latest)]
    ranges = (*addresses.ranges, addresses.twins.network) if addresses is not None else ()
    return rpc.RefusalsResponse(tuple(rows), len(found) - len(rows), tuple(map(str, ranges)))


def _is_outbound(refusal: Refusal) -> bool:
    """Return True if a native policy has refused a connection to no workload's address."""
    is_native = not any("/" in name for name in refusal.policies)
    return refusal.direction == "egress" and is_native and not refusal.destination_name


def _matches(refusal: Refusal, request: rpc.RefusalsRequest, now: float) -> bool:
    return (
        request.policy in ("", *refusal.policies)
        and request.action in ("", _get_action(refusal))
        and request.protocol in ("", refusal.protocol)
        and (not request.last_port or request.first_port <= refusal.port <= request.last_port)
        and (not request.since_s or now - refusal.last_seen <= request.since_s)
    )


def _get_action(refusal: Refusal) -> Action:
    if refusal.direction == "guard":
        return "guard"
    return "audited" if refusal.is_audit else "refused"


def _build_row(refusal: Refusal, now: float) -> dict[str, object]:
    """Return the fields of a `RefusalRow`."""
    row = refusal._asdict()
    del row["is_audit"], row["last_seen"]
    return row | {
        "action": _get_action(refusal),
        "age_s": round(max(0.0, now - refusal.last_seen), 1),
    }
