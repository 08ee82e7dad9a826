"""The messages of the diagnose RPC, JSON objects whose unknown top-level fields are ignored."""

from __future__ import annotations

from typing import Literal

from meshnet.features.routes import RouteStatus
from meshnet.features.view import Listener
from meshnet.values import Value

MAX_CLIENTS = 8
MAX_TARGETS = 32
MAX_ITEMS = MAX_CLIENTS + MAX_TARGETS
MAX_FLOWS = 64
UNANSWERED_WINDOW_S = 60
FROM_HOST, TO_HOST = "from-host", "to-host"
FORCE_TCP = "force_tcp"
CONFLICTS = ("address-conflict", "mac-conflict")
"""The troubles that a host reports only if they involve a requested endpoint."""


class Flow(Value):
    """A connection as a host's firewall sees it.

    ``via`` is `FROM_HOST` if the host opens it, and `TO_HOST` if the host accepts or routes it. For
    a bridged connection, it is the MAC address of the end on that host, in hexadecimal.
    """

    source: str
    destination: str
    protocol: Literal["tcp", "udp"]
    port: int
    via: str

    @property
    def is_bridged(self) -> bool:
        return self.via not in (FROM_HOST, TO_HOST)


class Trace(Value):
    """The fate of a flow's first packet. ``detail`` is the dropping rule, or why it is unknown."""

    outcome: Literal["passed", "dropped", "unknown"]
    detail: str = ""


class InspectRequest(Value):
    """Asks a host about its endpoints with these ``ids``, and its paths to ``peers``.

    It also asks for the unanswered attempts of those endpoints to connect to ``ports``, and for the
    verdicts of its firewall on ``flows``. ``name`` is the destination as the user typed it.
    ``outside`` has the addresses whose subnet routes it asks for, and ``remotes`` the ends'
    addresses to which it needs a route through the overlay.
    """

    ids: tuple[str, ...] = ()
    peers: tuple[str, ...] = ()
    ports: tuple[int, ...] = ()
    method: str = "inspect"
    flows: tuple[Flow, ...] = ()
    name: str = ""
    outside: tuple[str, ...] = ()
    remotes: tuple[str, ...] = ()


class EndpointState(Value):
    """A local endpoint. ``listeners`` is None if they cannot be read, and ``error`` says why.

    If there are many listeners, some on other ports than the requested ones are omitted.
    ``missing_addresses`` are in its record, but not on its interface. ``interface_error`` says why
    that interface cannot be read, in which case ``mtu`` is that of the bridge port, or 0.
    """

    stopping: str = ""
    is_up: bool = True
    subnets: tuple[str, ...] = ()
    mtu: int = 0
    listeners: tuple[Listener, ...] | None = None
    error: str = ""
    missing_addresses: tuple[str, ...] = ()
    interface_error: str = ""


class SenderState(Value):
    """How a container sends.

    ``foreign_addresses`` are on its interface, but not in its record. ``guard`` is the state of its
    port guard, and ``drop_age_s`` the time since that guard last dropped one of its frames.
    """

    id: str
    guard: Literal["off", "on", "wrong-mac"] = "off"
    drop_age_s: float | None = None
    foreign_addresses: tuple[str, ...] = ()
    has_gateway: bool = False


class ContainerRoutes(Value):
    """The requested remotes that a container does not route through its mesh interface.

    It has no route to the ``unrouted``, and routes the ``diverted`` through another interface.
    """

    unrouted: tuple[str, ...] = ()
    diverted: tuple[str, ...] = ()


class Unanswered(Value):
    """Connection attempts without a response in the last `UNANSWERED_WINDOW_S` seconds."""

    client: str
    server: str
    protocol: str
    port: int
    count: int
    age_s: float


class PathState(Value):
    """The path to a peer, of which ``lost`` of ``sent`` probes got no reply.

    ``causes`` maps the causes of `meshnet explain` to their texts. It also has the key `FORCE_TCP`
    if either end has --force-tcp.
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
    """The requested endpoints that exist, the paths by peer name, and the host's own state.

    ``traces`` has an item for each requested flow, unless the host is older, or lacks a firewall.
    ``private_clients`` are the ids of the endpoints that have the name on a private network.
    ``routes`` maps each requested outside address to its subnet route, if it has one.
    ``unrouted`` are the requested remotes outside its routes to the overlay, such as ``networks``.
    ``next_hops`` maps outside addresses to their routers. ``isolated`` are the outside addresses on
    the host's container bridges that it closes to the overlay. ``container_routes`` has the ids of
    the containers whose routing tables the host has read, which an older host never does.
    """

    mtu: int
    endpoints: dict[str, EndpointState]
    paths: dict[str, PathState]
    troubles: tuple[HostTrouble, ...] = ()
    has_policies: bool = False
    unanswered: tuple[Unanswered, ...] = ()
    has_firewall: bool = True
    traces: tuple[Trace, ...] = ()
    senders: tuple[SenderState, ...] = ()
    private_clients: tuple[str, ...] = ()
    routes: dict[str, RouteStatus] | None = None
    forwards_ipv6: bool = True
    unrouted: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()
    next_hops: dict[str, str] | None = None
    isolated: tuple[str, ...] = ()
    container_routes: dict[str, ContainerRoutes] | None = None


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
