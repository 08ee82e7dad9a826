"""Validates the requests of libnetwork's remote driver protocol before a driver handles them."""

from __future__ import annotations

from msgspec import ValidationError

_Shape = type | list["_Shape"] | dict[str, "_Shape"]
"""A JSON type, a list of one shape, or an object. A field with ``?`` may be absent or null."""

_POOLS: _Shape = [{"Pool": str, "AddressSpace?": str, "Gateway?": str}]
# Only the fields that the drivers read are listed, because Docker's releases add others.
_SHAPES: dict[str, _Shape] = {
    "IpamDriver.RequestPool": {"Pool?": str, "SubPool?": str, "Options?": dict},
    "IpamDriver.RequestAddress": {"PoolID": str, "Address?": str, "Options?": dict},
    "IpamDriver.ReleaseAddress": {"Address": str},
    "NetworkDriver.CreateNetwork": {
        "NetworkID": str,
        "IPv4Data?": _POOLS,
        "IPv6Data?": _POOLS,
        "Options?": dict,
    },
    "NetworkDriver.DeleteNetwork": {"NetworkID": str},
    "NetworkDriver.CreateEndpoint": {
        "EndpointID": str,
        "Interface": {"Address?": str, "AddressIPv6?": str, "MacAddress?": str},
        "Options?": dict,
    },
    "NetworkDriver.Join": {
        "EndpointID": str,
        "NetworkID?": str,
        "SandboxKey?": str,
        "Options?": dict,
    },
    "NetworkDriver.DeleteEndpoint": {"EndpointID": str},
}


def check_request(method: str, body: object) -> None:
    """Raise ValidationError if a field that ``method`` reads is missing or has the wrong type."""
    _check_value("the body", body, _SHAPES.get(method, object))


def _check_value(name: str, value: object, shape: _Shape) -> None:
    if isinstance(shape, dict) and isinstance(value, dict):
        for key, inner in shape.items():
            field = key.removesuffix("?")
            if value.get(field) is not None:
                _check_value(field, value[field], inner)
            elif not key.endswith("?"):
                raise ValidationError(f"{field} is missing")
    elif isinstance(shape, list) and isinstance(value, list):
        for item in value:
            _check_value(f"an item of {name}", item, shape[0])
    elif not (isinstance(shape, type) and isinstance(value, shape)):
        raise ValidationError(f"{name} has the wrong type")
