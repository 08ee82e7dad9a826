"""Finds the hosts that cannot balance: older releases, and those that say so by RPC.

The request is the SHA-256 of a service's options, followed by its key. The response is JSON.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import socket
from collections import defaultdict
from ipaddress import IPv4Address
from typing import TYPE_CHECKING

from meshnet.aio.mesh import Mesh
from meshnet.aio.rpc import Question
from meshnet.errors import DeliveryError, MeshError
from meshnet.feature import Node
from meshnet.features.endpoints.table import EndpointTable
from meshnet.features.services import TOPIC, provide_balancer, provide_services
from meshnet.features.services.definitions.records import Record, pack_record
from meshnet.features.services.model import Service, ServiceId
from meshnet.http.bodies import parse_known_fields
from meshnet.ids import SERVICES, SUPPORTS_SERVICES, PeerName
from meshnet.troubles import join_names
from meshnet.values import Value
from meshnet.wire.cursor import sanitise

if TYPE_CHECKING:
    from meshnet.features.services.library import Services

# Enough for a host to receive its first service, start the feature and write its rules.
_CONFIRM_TIMEOUT_S = 5.0
# Bounds the work that one command causes at a time.
_MAX_CONCURRENT_CALLS = 32
_MAX_WARNING_CHARACTERS = 500
_MAX_WARNINGS = 8
_DIGEST_BYTES = 32
_NOT_APPLIED = "the service is not applied yet"


class _Response(Value):
    """``addresses`` are those of the service's published ports that the host has."""

    warning: str = ""
    addresses: tuple[str, ...] = ()


def list_older_hosts(mesh: Mesh, endpoints: EndpointTable) -> list[PeerName]:
    """Return the reachable nodes that publish endpoints, but do not support services."""
    capabilities = mesh.get_capabilities()
    return [
        peer
        for peer in mesh.connected_peers()
        if not capabilities.get(peer, 0) & SUPPORTS_SERVICES and endpoints.is_node(peer)
    ]


def _pack_request(service: Service) -> bytes:
    digest = hashlib.sha256(pack_record(Record(service.definition))).digest()
    return digest + service.id.key.encode()


def _parse_request(payload: bytes) -> ServiceId:
    try:
        return ServiceId.from_key(payload[_DIGEST_BYTES:].decode())
    except ValueError:
        raise DeliveryError("malformed message: expected a digest and a service's key") from None


async def wait_for_service(services: Services, payload: bytes) -> Service:
    """Wait until the directory has the service of a request, and return it.

    Raises DeliveryError after a timeout.
    """
    id_ = _parse_request(payload)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_CONFIRM_TIMEOUT_S):
            async for _ in services.changes():
                known = services.directory.services.get(id_)
                if known is not None and _pack_request(known) == payload:
                    return known
    raise DeliveryError(_NOT_APPLIED)


async def handle_rpc(node: Node, question: Question) -> bytes:
    """Serve another peer's request on the services topic. Raises DeliveryError."""
    return await _serve_request(node, question.payload)


async def _serve_request(node: Node, payload: bytes) -> bytes:
    """Wait until this host has applied a service, and return its response. Raises DeliveryError."""
    id_ = _parse_request(payload)
    try:
        async with asyncio.timeout(_CONFIRM_TIMEOUT_S):
            await node.mesh.wait_for_channel(*SERVICES)
            known = await wait_for_service(await node.shared(provide_services).start(), payload)
            balancer = await node.shared(provide_balancer).started()
            await balancer.wait_applied()
    except TimeoutError:
        raise DeliveryError(_NOT_APPLIED) from None
    if balancer.error:
        warning = f"it cannot balance, and answers DNS with the backends: {balancer.error}"
    else:
        taken = (each for each in balancer.troubles() if each.id == "service-port-taken")
        warning = next((each.text for each in taken if each.concerns(str(id_))), "")
        warning = warning.replace("this host", "it", 1)  # Another host prints the warning.
    published = known.definition.published
    own = [str(each.address) for each in published if each.address and _is_local(each.address)]
    return json.dumps({"warning": warning, "addresses": own}).encode()


def _is_local(address: IPv4Address) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((str(address), 0))
        except OSError:
            return False
    return True


async def check_hosts(node: Node, endpoints: EndpointTable, service: Service) -> list[str]:
    """Wait until the reachable hosts have applied a service; return a warning for each cause."""
    mesh, slots = node.mesh, asyncio.Semaphore(_MAX_CONCURRENT_CALLS)
    capabilities, nicknames = mesh.get_capabilities(), mesh.nicknames()
    request = _pack_request(service)
    unclaimed = {str(each.address) for each in service.definition.published if each.address}
    causes: defaultdict[str, list[PeerName]] = defaultdict(list)

    async def query(peer: PeerName) -> None:
        try:
            async with asyncio.timeout(_CONFIRM_TIMEOUT_S), slots:
                if peer == mesh.name:
                    packed = await _serve_request(node, request)
                else:
                    packed = await mesh.ask(peer, TOPIC, request)
            response = parse_known_fields(_Response, json.loads(packed))
        except (TimeoutError, MeshError, ValueError, RecursionError):
            causes["it has not confirmed the service; see `meshnet status` there"].append(peer)
            return
        unclaimed.difference_update(response.addresses)
        if warning := sanitise(response.warning[:_MAX_WARNING_CHARACTERS]):
            causes[warning].append(peer)

    if older := list_older_hosts(mesh, endpoints):
        causes["it runs an older release, which cannot balance and provides no backends"] = older
    capable = (p for p in mesh.connected_peers() if capabilities.get(p, 0) & SUPPORTS_SERVICES)
    await asyncio.gather(*map(query, (mesh.name, *capable)))
    names = {cause: sorted(nicknames.get(p, p.short) for p in of) for cause, of in causes.items()}
    warnings = [f"host {join_names(names[c], 8)}: {c}" for c in sorted(names)[:_MAX_WARNINGS]]
    if unclaimed:
        addresses = join_names(sorted(unclaimed))
        warnings.append(f"no responding host has {addresses}, so nothing is published there yet")
    return warnings
