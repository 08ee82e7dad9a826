"""The messages of the diagnose RPC, JSON objects whose unknown top-level fields are ignored."""

from __future__ import annotations

from meshnet.features.view.facts import Listener
from meshnet.values import Value

MAX_SOURCES = 8
MAX_TARGETS = 32


class InspectRequest(Value):
    """Asks a host about its endpoints with these ``ids``, and its paths to ``peers``."""

    ids: tuple[str, ...] = ()
    peers: tuple[str, ...] = ()
    method: str = "inspect"


class EndpointState(Value):
    """A local endpoint. ``listeners`` is None if they cannot be read, and ``error`` says why."""

    stopping: str = ""
    is_up: bool = True
    subnets: tuple[str, ...] = ()
    mtu: int = 0
    listeners: tuple[Listener, ...] | None = None
    error: str = ""


class PathState(Value):
    """The path to a peer, of which ``lost`` of ``sent`` probes got no reply.

    ``causes`` maps the causes of `meshnet explain` to their texts.
    """

    sent: int
    lost: int
    causes: dict[str, str]
    has_route: bool = True
    rtt_ms: float = 0.0


class HostTrouble(Value):
    """A trouble of the host that can break its containers' connections."""

    id: str
    text: str
    remedy: str


class HostState(Value):
    """The requested endpoints that exist, the paths by peer name, and the host's own state."""

    mtu: int
    endpoints: dict[str, EndpointState]
    paths: dict[str, PathState]
    troubles: tuple[HostTrouble, ...] = ()
    has_policies: bool = False


class ServiceRequest(Value):
    """Asks a Node's host for a Kubernetes Service, by ``name`` or else by ClusterIP."""

    namespace: str = ""
    name: str = ""
    address: str = ""
    protocol: str = "tcp"
    port: int = 0
    method: str = "service"


class ServiceResponse(Value):
    """A Service as ``NAMESPACE/NAME``, or else "" and the most ``similar`` name.

    ``ports`` have the form ``80/tcp``. ``backends`` maps each ready address to its target port.
    """

    backends: dict[str, int]
    name: str = ""
    similar: str = ""
    addresses: tuple[str, ...] = ()
    ports: tuple[str, ...] = ()
    unready: tuple[str, ...] = ()
    external_name: str = ""
