"""The codec of RPC messages that are JSON objects. A reader ignores the fields that it lacks."""

from __future__ import annotations

import json

from msgspec.structs import asdict

from meshnet.errors import DeliveryError
from meshnet.values import Value, parse_value
from meshnet.wire.cursor import sanitise_json


def pack_message(message: Value, **more: str) -> bytes:
    """Encode a message, with ``more`` fields."""
    return json.dumps(asdict(message) | more, default=asdict).encode()


def load_message(payload: bytes) -> object:
    """Decode another peer's JSON. Raises DeliveryError."""
    try:
        return json.loads(payload)
    except ValueError, RecursionError:
        raise DeliveryError("malformed message: it is not JSON") from None


def read_message[ValueT: Value](
    kind: type[ValueT], fields: object, *, sanitises: bool = True
) -> ValueT:
    """Validate decoded JSON as ``kind``, without control characters. Raises DeliveryError.

    Without ``sanitises``, control characters remain. That suits a large message whose parts the
    caller reads one by one, so as not to delay frames.
    """
    try:
        return parse_value(kind, sanitise_json(fields) if sanitises else fields)
    except (ValueError, RecursionError) as error:
        raise DeliveryError(f"malformed message: {error}") from None
