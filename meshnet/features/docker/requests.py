"""Validates the requests of libnetwork's remote driver protocol before a driver handles them."""

from __future__ import annotations

from types import NoneType
from typing import Any, get_args

from msgspec import convert, defstruct


def _declare(**fields: Any) -> Any:
    """Return the type of a JSON object. A field that may be null may also be absent."""
    declared = [
        (name, kind, None) if NoneType in get_args(kind) else (name, kind)
        for name, kind in fields.items()
    ]
    return defstruct("Request", declared, kw_only=True)


_TEXT, _OPTIONS = str | None, dict | None
_POOL: Any = _declare(Pool=str, AddressSpace=_TEXT, Gateway=_TEXT)
_POOLS = list[_POOL] | None
_INTERFACE = _declare(Address=_TEXT, AddressIPv6=_TEXT, MacAddress=_TEXT)
# Only the fields that the drivers read are listed, because Docker's releases add others.
_REQUESTS = {
    "IpamDriver.RequestPool": _declare(Pool=_TEXT, SubPool=_TEXT, Options=_OPTIONS),
    "IpamDriver.RequestAddress": _declare(PoolID=str, Address=_TEXT, Options=_OPTIONS),
    "IpamDriver.ReleaseAddress": _declare(Address=str),
    "NetworkDriver.CreateNetwork": _declare(
        NetworkID=str, IPv4Data=_POOLS, IPv6Data=_POOLS, Options=_OPTIONS
    ),
    "NetworkDriver.DeleteNetwork": _declare(NetworkID=str),
    "NetworkDriver.CreateEndpoint": _declare(
        EndpointID=str, Interface=_INTERFACE, Options=_OPTIONS
    ),
    "NetworkDriver.Join": _declare(
        EndpointID=str, NetworkID=_TEXT, SandboxKey=_TEXT, Options=_OPTIONS
    ),
    "NetworkDriver.DeleteEndpoint": _declare(EndpointID=str),
}


def check_request(method: str, body: object) -> None:
    """Raise ValidationError if a field that ``method`` reads is missing or has the wrong type."""
    convert(body, _REQUESTS.get(method, Any))
