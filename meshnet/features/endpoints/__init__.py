"""Mesh-wide registry of hosts and containers and their addresses; see docs/guides/ipam.md.

- Offers: `endpoints_of`, whose `Endpoints` publishes this host's records (`Entry`); the records of
  all hosts (`EndpointTable`, `iter_workloads`), and whose of them count (`Reachability`); and the
  catalog of services (`get_catalog`, `match_services`); the hosts' names in selectors
  (`get_selectable_nicknames`). For the features that write records:
  tombstones, which reserve a stopped container's names, and `publish_taken_ports`.
- Needs: `ipam` for the owner of each address.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from ipaddress import ip_address
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakKeyDictionary

from meshnet._util.exports import import_lazily
from meshnet._util.signals import Signal
from meshnet.feature import Feature, Metric, Node, Parts
from meshnet.features.ipam import service_of
from meshnet.ids import Address, ChannelId, Interface, Network, PeerName
from meshnet.values import Value

if TYPE_CHECKING:
    from meshnet.aio.mesh import Mesh
    from meshnet.features.endpoints.endpoints import Endpoints as Endpoints
    from meshnet.features.endpoints.endpoints import let_go_of_removed as let_go_of_removed
    from meshnet.features.endpoints.entry import EntryHeader as EntryHeader
    from meshnet.features.endpoints.entry import find_declared_name as find_declared_name
    from meshnet.features.endpoints.host_entry import publish_taken_ports as publish_taken_ports
    from meshnet.features.endpoints.listing import EndpointReport as EndpointReport
    from meshnet.features.endpoints.reachability import Reachability as Reachability
    from meshnet.features.endpoints.stopped import build_tombstone as build_tombstone
    from meshnet.features.endpoints.stopped import remove_tombstones as remove_tombstones
    from meshnet.features.endpoints.table import EndpointTable as EndpointTable
    from meshnet.features.endpoints.table import decode_header as decode_header
    from meshnet.features.endpoints.table import decode_slot as decode_slot
    from meshnet.features.endpoints.workloads import iter_workloads as iter_workloads
    from meshnet.http.messages import Request
else:
    __getattr__ = import_lazily(
        __name__,
        {
            ".endpoints": ["Endpoints", "let_go_of_removed"],
            ".entry": ["EntryHeader", "find_declared_name"],
            ".host_entry": ["publish_taken_ports"],
            ".listing": ["EndpointReport"],
            ".reachability": ["Reachability"],
            ".stopped": ["build_tombstone", "remove_tombstones"],
            ".table": ["EndpointTable", "decode_header", "decode_slot"],
            ".workloads": ["iter_workloads"],
        },
    )


# The public API. The other names are for the built-in features, and may change in any release.
__all__ = ["FEATURE", "endpoints_of"]

CHANNEL = ChannelId("endpoints", "endpoint-table")
"""The channel in which peers publish their endpoints."""
ALIASES = ChannelId("endpoint-aliases", "endpoint-table")
"""The channel for the names that do not fit in an endpoint's record."""
STOPPED_NAMES = ChannelId("stopped-names", "endpoint-table")
"""The channel for the tombstones that reserve the names of stopped containers."""
HOST_ID = "host"
"""The id of a host's own record."""
PROGRAM_ID = "program"
"""The id of the record of a program that has joined the overlay, and of its IPAM allocation."""
READY = "ready"
"""The state of a membership in which the endpoint accepts new connections."""


def get_selectable_nicknames(mesh: Mesh) -> dict[PeerName, str]:
    """Return the name by which selectors and DNS know each peer, or "" if a locked mesh binds none.

    It changes with `MembersChanged`.
    """
    nicknames = mesh.nicknames()
    if not mesh.is_locked:
        return nicknames
    if mesh.get_role(mesh.name) in ("evicted", "none"):
        # A released host's containers keep running until it rejoins, and must keep their policies.
        nicknames[mesh.name] = mesh.config.nickname
    return {peer: "" if each == peer.short else each for peer, each in nicknames.items()}


class Membership(NamedTuple):
    """An endpoint's state as a backend of the service that has the key ``service``.

    ``ports`` holds whether it is UDP, the service's port and the endpoint's own, for each port that
    the endpoint's labels declare.
    """

    service: str
    state: str
    reason: str = ""
    ports: tuple[tuple[bool, int, int], ...] = ()

    @property
    def service_name(self) -> str:
        """The service's name without its scope."""
        return self.service.rpartition("/")[2]


class Entry(Value):
    """A host, container, process or address on the overlay. ``id`` is unique within its host.

    ``kind`` is ``host``, ``container``, ``process`` or ``address``. Without a ``mac``, peers do not
    proxy ARP/ND for its addresses. ``labels`` are key-value pairs; ``since`` is Unix time.
    """

    id: str
    kind: str = "address"
    mac: bytes = b""
    addresses: tuple[Address, ...] = ()
    names: tuple[str, ...] = ()
    labels: tuple[tuple[str, str], ...] = ()
    image: str = ""
    since: int = 0
    health: str = ""
    """The health check's status: ``starting``, ``healthy``, ``unhealthy``, or "" without one."""
    network: str = ""
    """The name of the runtime's network, which is the outer DNS scope."""
    project: str = ""
    """The name of the Compose project, which is the inner DNS scope."""
    hostname: str = ""
    local_addresses: tuple[Address, ...] = ()
    """The container's addresses on a bridge of its own host, such as ``docker_gwbridge``."""
    memberships: tuple[Membership, ...] = ()
    """The services that select the endpoint. Only `Endpoints.set_memberships` changes them."""
    taken_ports: tuple[tuple[bool, int], ...] = ()
    """The services' published ports that a host leaves to another user: is UDP, and the number."""


class Slot(NamedTuple):
    """The position of a record in the `EndpointTable`."""

    host: PeerName
    key: bytes


class ContainerStatus(NamedTuple):
    """What the bridge port and the runtime report about a container."""

    interfaces: tuple[Interface, ...] = ()
    """The container's overlay addresses, with their prefix lengths."""
    host_addresses: tuple[Address, ...] = ()
    """The host's own overlay addresses."""
    has_gateway: bool = False
    """True if the container's default route leads to this host over the overlay."""
    is_up: bool = True
    is_described: bool = True
    """False while the runtime has yet to supply the container's names, labels and health."""
    container: str = ""
    """The runtime's short id of the container, if it is known."""
    started_at: float = 0.0
    """The Unix time at which the runtime last started the container, if it is known."""
    stopping: str | None = ""
    """Why the container is not serving, or ""; None until the runtime has been queried."""


class ServiceSummary(NamedTuple):
    """A service's name, scope and addresses. ``ports`` has the form of `Membership.ports`."""

    name: str
    project: str
    network: str
    addresses: tuple[Address, ...]
    advertised: tuple[Address, ...]
    """The addresses with which DNS answers."""
    ports: tuple[tuple[bool, int, int], ...]


class BackendSummary(NamedTuple):
    """A backend's addresses, and its state as this host's balancer sees it."""

    addresses: tuple[Address, ...]
    state: str
    reason: str


class ServiceCatalog:
    """The services of one mesh, by the key that `Membership.service` holds.

    The feature `services` writes the catalog. It depends on some of the readers, which therefore
    cannot import it. The backends are not stored here, because their records hold the memberships.
    """

    def __init__(self) -> None:
        self.services: dict[str, ServiceSummary] = {}
        self.packed_addresses: Counter[bytes] = Counter()
        """The number of services that have each VIP or twin."""
        self.cluster_ip_ranges: Collection[Network] = ()
        self.is_loading = False
        """True while the mesh may have services that the catalog lacks."""
        self.can_balance: bool | None = True
        """None until the balancer has found out."""
        self.on_change: Signal[[Collection[str]], None] = Signal()
        """Emits the keys of the changed services."""
        self.on_backend_change: Signal[[Collection[str]], None] = Signal()
        """Emits the keys of the services whose backends may have changed."""
        self._list_backends: Callable[[str], Sequence[BackendSummary]] | None = None

    @contextmanager
    def follow(self, list_backends: Callable[[str], Sequence[BackendSummary]]) -> Iterator[None]:
        """Register the follower of `Services`, which calls `set_loaded` once it has all of them."""
        self._list_backends, self.is_loading = list_backends, True
        try:
            yield
        finally:
            self._list_backends, self.is_loading = None, False

    def set_loaded(self) -> None:
        """Record that the catalog has all of the mesh's services."""
        self.is_loading = False

    @property
    def has_follower(self) -> bool:
        """True while `Services` is open, which is then the only writer."""
        return self._list_backends is not None

    def list_backends(self, key: str) -> Sequence[BackendSummary]:
        """Return the backends of a service, which are unknown unless `has_follower` is true."""
        return self._list_backends(key) if self._list_backends is not None else ()

    def is_vip(self, packed: bytes) -> bool:
        """Return True if a packed address is a service's VIP or a ClusterIP."""
        ranges = self.cluster_ip_ranges
        return packed in self.packed_addresses or any(ip_address(packed) in each for each in ranges)

    def put(self, key: str, service: ServiceSummary | None) -> None:
        """Add, change or, for None, remove a service."""
        if (previous := self.services.get(key)) == service:
            return
        for address in self.services.pop(key).addresses if previous else ():
            self.packed_addresses[address.packed] -= 1
            if not self.packed_addresses[address.packed]:
                del self.packed_addresses[address.packed]
        if service is not None:
            self.services[key] = service
            self.packed_addresses.update(address.packed for address in service.addresses)
        self.on_change.emit((key,))

    def set_cluster_ip_ranges(self, ranges: Collection[Network]) -> None:
        """Replace the Service ranges of the host's Kubernetes cluster."""
        self.cluster_ip_ranges = frozenset(ranges)

    def set_balancing(self, can_balance: bool | None) -> None:
        """Record whether this host balances. If it does not, DNS answers with the backends."""
        self.can_balance = can_balance
        self.on_change.emit(())


_catalogs: WeakKeyDictionary[Mesh, ServiceCatalog] = WeakKeyDictionary()


def get_catalog(mesh: Mesh) -> ServiceCatalog:
    """Return the catalog of a mesh, which is empty until its services are opened."""
    return _catalogs.setdefault(mesh, ServiceCatalog())


def match_services(
    services: Mapping[str, ServiceSummary], text: str, project: str = "", network: str = ""
) -> list[str]:
    """Return the keys of the services that match a VIP or a name best. Several are an ambiguity.

    As in DNS, a name may be qualified by a project, a network or both, and a project takes
    precedence. A service whose scope is exactly the given one wins over those within that scope.
    """
    text, project, network = text.strip().lower(), project.lower(), network.lower()
    eligible = {
        key: each
        for key, each in services.items()
        if project in ("", each.project) and network in ("", each.network)
    }
    with suppress(ValueError):
        address = ip_address(text)
        return sorted(key for key, each in eligible.items() if address in each.addresses)
    name, _, qualifier = text.partition(".")
    named = {key: each for key, each in eligible.items() if each.name == name}
    first, _, rest = qualifier.partition(".")
    for scope in ((qualifier, ""), ("", qualifier), (first, rest)):
        found = [key for key, each in named.items() if _is_within(each, *scope)]
        exact = (scope[0] or project, scope[1] or network)
        if found:
            return sorted([key for key in found if named[key][1:3] == exact] or found)
    return []


def _is_within(service: ServiceSummary, project: str, network: str) -> bool:
    return project in ("", service.project) and network in ("", service.network)


def format_service_name(service: ServiceSummary) -> str:
    """Return a service's qualified name."""
    return ".".join(filter(None, (service.name, service.project, service.network)))


@asynccontextmanager
async def endpoints_of(node: Node) -> AsyncIterator[Endpoints]:
    """Open the mesh-wide registry of hosts and containers, as a resource shared by features."""
    from meshnet.features.endpoints.endpoints import Endpoints

    service = await node.shared(service_of).start()
    async with Endpoints(service.addresses) as endpoints:
        yield endpoints


@asynccontextmanager
async def _run(node: Node) -> AsyncIterator[Parts]:
    shared = node.shared(endpoints_of)

    async def work() -> None:
        service = await node.shared(service_of).started()
        from meshnet.features.endpoints.host_entry import publish_host_entry

        endpoints = await shared.start()
        node.mesh.troubles.follow("endpoints", endpoints.troubles)
        await publish_host_entry(endpoints, service.host)

    async def list_endpoints(_request: Request) -> object:
        from meshnet.features.endpoints.listing import list_endpoint_reports
        from meshnet.http.json_stream import stream_rows

        return stream_rows(await list_endpoint_reports(node.mesh, shared.running))

    def report() -> object:
        return shared.running.report() if shared.running else {"here": 0, "elsewhere": 0}

    yield Parts(report=report, routes={("GET", "/v1/endpoints"): list_endpoints}, work=work())


FEATURE = Feature(
    "endpoints",
    _run,
    metrics=[
        Metric(
            "meshnet_endpoints",
            "gauge",
            "Hosts and containers registered in the mesh, by location (here or elsewhere).",
            lambda part: [((where,), count) for where, count in part.items()],
            labels=("where",),
        )
    ],
)
"""The declaration of the node's feature `endpoints`."""
