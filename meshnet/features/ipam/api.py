"""Local API handlers for IPAM, which `lifecycle` routes; see docs/reference/http-api.md."""

from __future__ import annotations

from meshnet.aio import clock
from meshnet.aio.tasks import iter_cooperatively
from meshnet.feature import Node
from meshnet.features.ipam import (
    HOST,
    STATIC,
    is_reserved,
    parse_address,
    parse_range,
    service_of,
    translate_ipam_errors,
)
from meshnet.features.ipam.allocations import Use
from meshnet.http.messages import Request
from meshnet.values import Value


class _AddressRequest(Value):
    """The request body to allocate any IP in ``subnet``, or to claim a specific ``address``."""

    id: str
    subnet: str = ""
    address: str = ""
    timeout_s: float = 9.0
    """Shorter than the CLI's request timeout."""


class _IdRequest(Value):
    id: str


def _check_user_id(id_: str) -> str:
    """Return a user-supplied IP allocation id. Raises ValueError if it is reserved for the node."""
    if is_reserved(id_):
        remedy = "for a port, use `meshnet detach`, and for a VIP, `meshnet service rm`"
        raise ValueError(f"id {id_!r} is reserved for the node; {remedy}")
    return id_


@translate_ipam_errors()
async def allocate_address(node: Node, request: Request) -> object:
    """Allocate any free address to an id."""
    body, service = request.read(_AddressRequest), await node.shared(service_of).start()
    if body.address:
        raise ValueError("allocate takes no address; use /v1/ipam/claim for a specific one")
    id_, subnet = _check_user_id(body.id), body.subnet or service.subnet
    address = await service.addresses.allocate(id_, subnet, timeout_s=body.timeout_s)
    return {"id": id_, "address": str(address)}


@translate_ipam_errors()
async def claim_address(node: Node, request: Request) -> object:
    """Allocate a specific address to an id."""
    body = request.read(_AddressRequest)
    id_, address = _check_user_id(body.id), parse_address(body.address)
    if body.subnet and address not in parse_range(body.subnet):
        raise ValueError(f"{address} is not in the subnet {body.subnet}")
    service = await node.shared(service_of).start()
    await service.addresses.claim(id_, address, timeout_s=body.timeout_s)
    warning = service.doubt_of(address)
    return {"id": id_, "address": str(address)} | ({"warnings": [warning]} if warning else {})


@translate_ipam_errors()
async def release_addresses(node: Node, request: Request) -> object:
    """Release the addresses of an id."""
    id_, service = _check_user_id(request.read(_IdRequest).id), node.shared(service_of).running
    released = await service.addresses.release(id_) if service is not None else ()
    return {"id": id_, "addresses": list(map(str, released))}


@translate_ipam_errors()
async def look_up_id(node: Node, request: Request) -> object:
    """Return the addresses of an id."""
    id_, service = request.read(_IdRequest).id, node.shared(service_of).running
    found = service.addresses.lookup(id_) if service is not None else ()
    return {"id": id_, "addresses": list(map(str, found))}


@translate_ipam_errors()
async def show_state(node: Node, _request: Request) -> object:
    """Return the range, its owners, and this host's allocations."""
    if (service := node.shared(service_of).running) is None:
        return {"range": "", "owners": [], "uses": []}
    addresses, now = service.addresses, clock.now()
    uses = [
        {"id": use.id, "address": str(use.address), "since_s": _compute_age_s(use, now)}
        async for use in iter_cooperatively(addresses.uses)
    ]
    return {"range": str(addresses.range), "owners": addresses.owners(), "uses": uses}


def _compute_age_s(use: Use, now: float) -> float | None:
    """Return an IP allocation's age, or None for host addresses, which rank as oldest."""
    return None if use.id in (HOST, STATIC) else round(max(0.0, now - use.since), 1)
