"""The messages between the node and its API helper process."""

from __future__ import annotations

from typing import Any, NamedTuple

from meshnet.aio.process.messages import MessageCodec

NODES, PODS, NAMESPACES, NETWORK_POLICIES = "nodes", "pods", "namespaces", "networkpolicies"
NETWORKING_PREFIX = "/apis/networking.k8s.io/v1"
DISCOVERY_PREFIX = "/apis/discovery.k8s.io/v1"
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


class Retry(NamedTuple):
    """A pod is waiting for the watches, so those that are in backoff retry immediately."""


class Pull(NamedTuple):
    """Requests the next `Facts` of a subscription, as soon as there are any.

    A new ``subscription`` replaces the previous one and starts with a snapshot; 0 only ends it.
    """

    subscription: int


class Barrier(NamedTuple):
    """Marks the current end of the subscription's queue. The ids increase."""

    id: int


class Facts(NamedTuple):
    """The response to `Pull`: facts for the policy engine, each as a kind, a key and a value.

    ``barrier`` is the id of a `Barrier` that follows these facts, or 0. If the queue
    ``has_overflowed``, the subscription has ended.
    """

    subscription: int
    facts: tuple[tuple[str, str, Any], ...] = ()
    barrier: int = 0
    has_overflowed: bool = False


class WatchServices(NamedTuple):
    """Replaces the subscription to Services with a new one; 0 only ends it."""

    subscription: int


class ServiceUpdated(NamedTuple):
    """A Service or its backends have changed, or it was deleted if ``record`` is None."""

    subscription: int
    key: str
    record: tuple[Any, ...] | None


class ServicesStatus(NamedTuple):
    """Whether all Services have been sent, and a watch's ``error`` with its HTTP ``status``."""

    subscription: int
    is_synced: bool = False
    error: str = ""
    status: int = 0


CODEC = MessageCodec(
    *(Started, Updated, Listed, WatchStatus, Request, Response, Retry, Pull, Barrier, Facts),
    *(WatchServices, ServiceUpdated, ServicesStatus),
)


def list_resources(*, has_network_policy: bool) -> tuple[str, ...]:
    """Return the resources that the helper watches."""
    return (NODES, PODS, NAMESPACES, *([NETWORK_POLICIES] if has_network_policy else []))
