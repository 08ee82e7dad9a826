"""Encodes the messages between a node and a helper process, as one line of JSON each.

Both ends are of the same release. Their socket pair outlives the helper, so a helper that is killed
may leave part of a line behind in either direction; the reader skips it.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any


class MessageCodec:
    """The codec of one protocol, whose messages are named tuples. Lists are decoded as tuples."""

    def __init__(self, *types: Callable[..., tuple[Any, ...]]) -> None:
        self._types = {each.__name__: each for each in types}

    def pack(self, message: tuple[Any, ...]) -> bytes:
        """Encode a message. The leading newline terminates a line that a killed helper left."""
        return b"\n%s\n" % json.dumps({type(message).__name__: message}).encode()

    def parse(self, line: bytes) -> tuple[Any, ...] | None:
        """Decode a message. Return None for an empty or truncated line."""
        try:
            ((name, fields),) = json.loads(line).items()
        except ValueError:
            return None
        return self._types[name](*_freeze(fields))


def _freeze(value: Any) -> Any:
    return tuple(map(_freeze, value)) if isinstance(value, list) else value
