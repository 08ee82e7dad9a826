"""The messages between the node and its API helper process, one line of JSON each.

Both ends are of the same release. Their socket pair outlives the helper, so a helper that is killed
may leave part of a line behind in either direction; the reader skips it.
"""

from __future__ import annotations

import json
from typing import Any, NamedTuple, get_args

NODES, PODS, NAMESPACES = RESOURCES = ("nodes", "pods", "namespaces")
# The largest message is a response with one API object.
MAX_MESSAGE_BYTES = 16 * 2**20


class Started(NamedTuple):
    """The helper has started, and is about to list all resources."""


class Updated(NamedTuple):
    """An object was added or modified, or deleted if ``record`` is None."""

    resource: str
    key: str
    record: tuple[Any, ...] | None


class Listed(NamedTuple):
    """A list is complete. Objects other than ``keys`` no longer exist."""

    resource: str
    keys: tuple[str, ...]


class WatchStatus(NamedTuple):
    """The state and the counters of one resource's watch.

    ``error`` describes the failure that interrupted the watch, and ``status`` is its HTTP status.
    """

    resource: str
    is_synced: bool = False
    error: str = ""
    status: int = 0
    objects: int = 0
    lists: int = 0
    failures: int = 0
    malformed: int = 0


class Request(NamedTuple):
    """An API request of the node. The helper discards it after ``deadline`` (monotonic clock)."""

    id: int
    deadline: float
    method: str
    path: str
    body: str
    """The request body as JSON."""


class Response(NamedTuple):
    """The result of a `Request`: its JSON ``body``, or an ``error`` with any HTTP ``status``."""

    id: int
    body: str = ""
    error: str = ""
    status: int = 0
    retry_after_s: float = 0.0


Message = Started | Updated | Listed | WatchStatus | Request | Response
_TYPES = {kind.__name__: kind for kind in get_args(Message)}


def pack_message(message: Message) -> bytes:
    """Encode a message. The leading newline terminates a line that a killed helper truncated."""
    return b"\n%s\n" % json.dumps({type(message).__name__: message}).encode()


def parse_message(line: bytes) -> Message | None:
    """Decode a message. Return None for an empty or truncated line."""
    try:
        ((name, fields),) = json.loads(line).items()
    except ValueError:
        return None
    message: Message = _TYPES[name](*_freeze(fields))
    return message


def _freeze(value: Any) -> Any:
    return tuple(map(_freeze, value)) if isinstance(value, list) else value
