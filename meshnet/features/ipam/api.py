"""Local API handlers for IPAM; docs/reference/http-api.md lists the routes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager

from meshnet.aio import clock
from meshnet.aio.tasks import iter_cooperatively
from meshnet.errors import StateError
from meshnet.feature import Shared
from meshnet.features.ipam.addresses import parse_address, parse_range
from meshnet.features.ipam.allocations import Use
from meshnet.features.ipam.allocator import AddressInUse
from meshnet.features.ipam.reserved_ids import HOST, STATIC, is_reserved
from meshnet.features.ipam.service import Service
from meshnet.http.messages import BAD_REQUEST, CONFLICT, Refused, Request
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


async def handle_request(shared: Shared[Service], request: Request) -> object:
    """Dispatch a ``/v1/ipam`` request to its handler. Raises Refused for an error response."""
    with translate_ipam_errors():
        return await _HANDLERS[request.path.removeprefix("/v1/ipam")](shared, request)


@contextmanager
def translate_ipam_errors() -> Iterator[None]:
    """Translate IP allocator exceptions into API error responses with the matching code."""
    try:
        yield
    except AddressInUse as error:
        raise Refused(CONFLICT, str(error), "address_in_use") from None
    except TimeoutError as error:
        raise Refused(CONFLICT, str(error), "no_address") from None
    except StateError as error:
        raise Refused(CONFLICT, f"cannot allocate an address: {error}", "not_kept") from None
    except ValueError as error:
        raise Refused(BAD_REQUEST, str(error)) from None


def _check_user_id(id_: str) -> str:
    """Return a user-supplied IP allocation id. Raises ValueError if it is reserved for the node."""
    if is_reserved(id_):
        remedy = "for a port, use `meshnet detach`, and for a VIP, `meshnet service rm`"
        raise ValueError(f"id {id_!r} is reserved for the node; {remedy}")
    return id_


async def _allocate(shared: Shared[Service], request: Request) -> object:
    body, service = request.read(_AddressRequest), await shared.start()
    if body.address:
        raise ValueError("allocate takes no address; use /v1/ipam/claim for a specific one")
    id_, subnet = _check_user_id(body.id), body.subnet or service.subnet
    address = await service.addresses.allocate(id_, subnet, timeout_s=body.timeout_s)
    return {"id": id_, "address": str(address)}


async def _claim(shared: Shared[Service], request: Request) -> object:
    body = request.read(_AddressRequest)
    id_, address = _check_user_id(body.id), parse_address(body.address)
    if body.subnet and address not in parse_range(body.subnet):
        raise ValueError(f"{address} is not in the subnet {body.subnet}")
    service = await shared.start()
    await service.addresses.claim(id_, address, timeout_s=body.timeout_s)
    warning = service.doubt_of(address)
    return {"id": id_, "address": str(address)} | ({"warnings": [warning]} if warning else {})


async def _release(shared: Shared[Service], request: Request) -> object:
    id_ = _check_user_id(request.read(_IdRequest).id)
    released = await shared.running.addresses.release(id_) if shared.running is not None else ()
    return {"id": id_, "addresses": list(map(str, released))}


async def _lookup(shared: Shared[Service], request: Request) -> object:
    id_ = request.read(_IdRequest).id
    found = shared.running.addresses.lookup(id_) if shared.running is not None else ()
    return {"id": id_, "addresses": list(map(str, found))}


async def _show(shared: Shared[Service], _request: Request) -> object:
    if shared.running is None:
        return {"range": "", "owners": [], "uses": []}
    addresses, now = shared.running.addresses, clock.now()
    uses = [
        {"id": use.id, "address": str(use.address), "since_s": _compute_age_s(use, now)}
        async for use in iter_cooperatively(addresses.uses)
    ]
    return {"range": str(addresses.range), "owners": addresses.owners(), "uses": uses}


def _compute_age_s(use: Use, now: float) -> float | None:
    """Return an IP allocation's age, or None for host addresses, which rank as oldest."""
    return None if use.id in (HOST, STATIC) else round(max(0.0, now - use.since), 1)


_HANDLERS: Mapping[str, Callable[[Shared[Service], Request], Awaitable[object]]] = {
    "": _show,
    "/allocate": _allocate,
    "/claim": _claim,
    "/release": _release,
    "/lookup": _lookup,
}
