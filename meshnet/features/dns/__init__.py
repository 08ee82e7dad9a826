"""DNS names for hosts and containers, and the server that resolves them; see docs/guides/dns.md.

`sources` reads the names from the mesh, and `index` resolves them for library users (`names`) and
the `server` process. The node binds the server's sockets and starts it (`service`), and directs
local clients to it (`rules`); see docs/guides/dns.md. Some `domains` have their own servers. The
`registrar` changes the `static` records.

- Offers: the server's domain and address; `ACCEPT_DOMAINS`, for a join command;
  `provide_dns_service`, whose service starts the server for containers and emits failed look-ups,
  and reports each `Lookup` of an outside name; `resolve_outside_name`, which queries that server;
  `look_up_name`, which resolves a name in a client's `Scope` (`build_scope`), and marks a service's
  records as `SERVICE`; and `Names` and `Resolver`, for a mesh without a node;
  `get_local_containers`, for the names on private networks; `NameChannels`, for added names.
- Needs: `endpoints` for the names of containers and services; `firewall` for the rules that direct
  queries to the server, and the routed networks; `ipam` for the ranges, and the addresses to
  listen on.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, suppress
from ipaddress import IPv4Address, ip_address
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakKeyDictionary

from meshnet._util.exports import import_lazily
from meshnet._util.hostnames import is_in_domain, is_ip_address, is_valid_name
from meshnet._util.signals import Signal
from meshnet.errors import ConfigError
from meshnet.feature import Feature, Lazy, LazyList, Metric, Node
from meshnet.ids import Address, ChannelId, join_host_port, split_host_port
from meshnet.settings.parsing import split_values
from meshnet.settings.setting import Setting, Settings
from meshnet.values import Value

if TYPE_CHECKING:
    from meshnet.aio.mesh import Mesh
    from meshnet.features.dns.api import look_up_name as look_up_name
    from meshnet.features.dns.names import Names as Names
    from meshnet.features.dns.names import Resolver as Resolver
    from meshnet.features.dns.private_names import PrivateNames as PrivateNames
    from meshnet.features.dns.probe import resolve_outside_name as resolve_outside_name
    from meshnet.features.dns.records import SERVICE as SERVICE
    from meshnet.features.dns.records import Scope as Scope
    from meshnet.features.dns.records import build_scope as build_scope
    from meshnet.features.dns.service import DnsService
    from meshnet.features.dns.sources import NameChannels as NameChannels
else:
    __getattr__ = import_lazily(
        __name__,
        {
            ".api": ["look_up_name"],
            ".names": ["Names", "Resolver"],
            ".private_names": ["PrivateNames"],
            ".probe": ["resolve_outside_name"],
            ".records": ["SERVICE", "Scope", "build_scope"],
            ".sources": ["NameChannels"],
        },
    )

ADDED_NAMES = ChannelId("names", "endpoint-table")
"""The channel in which peers publish the added names that depend on them (`Names.add`)."""
COPIED_NAMES = ChannelId("copied-names", "endpoint-table")
"""The channel that marks the addresses in `ADDED_NAMES` that are copies of static records."""

DEFAULT_DOMAIN = "mesh.internal"
PORT = 53
WELL_KNOWN_ADDRESS = IPv4Address("169.254.32.53")
"""The link-local address at which each host's containers reach that host's own DNS server."""
MAX_SERVERS = 6
"""The limit on upstream servers, and on those of a domain; libc uses at most three."""
# Leaves the rest of a name's 253 characters for the host part.
_MAX_DOMAIN_CHARACTERS = 100
# Leaves room for the name of a loop probe.
_MAX_FORWARDED_CHARACTERS = 200
# One day. Resolvers rarely cache a record for longer.
_MAX_TTL_S = 86400

SocketSpec = tuple[Address | None, int]
"""An (address, port) pair. An address of None stands for the host's overlay addresses."""


class BindAddress(NamedTuple):
    """An IP address and port on which a DNS server listens."""

    address: Address
    port: int

    def __str__(self) -> str:
        return join_host_port(str(self.address), self.port)

    @property
    def store_key(self) -> str:
        """The key of its sockets in systemd's store, where a name must not contain a colon."""
        return f"{self.address.packed.hex()}-{self.port}"


class Lookup(Value):
    """A ``client`` has resolved an outside ``name``, perhaps in a forwarded domain.

    ``addresses`` are in hexadecimal, separated by spaces. ``resolved_at`` is Unix time.
    """

    client: str
    name: str
    addresses: str
    ttl_s: int
    is_forwarded: bool
    resolved_at: float


class LocalEndpoint(NamedTuple):
    """A container's addresses (in hex), names and links (alias, target) on a runtime's network."""

    network: str
    addresses: list[str]
    names: list[str]
    """Empty until the node has inspected the container."""
    links: list[tuple[str, str]]


class LocalContainers:
    """This host's containers on private networks: the user-defined ones other than the mesh's."""

    def __init__(self) -> None:
        self.endpoints: dict[str, list[LocalEndpoint]] = {}
        self.is_followed = {"docker": False, "podman": False}
        """Whether each runtime describes its new containers, whose queries then wait for that."""
        self.on_change: Signal[[], None] = Signal()

    def set_followed(self, runtime: str, is_followed: bool) -> None:
        """Record whether the node will describe a runtime's containers."""
        self.is_followed[runtime] = is_followed
        self.on_change.emit()

    def put(self, container: str, endpoints: list[LocalEndpoint]) -> None:
        """Replace a container's endpoints. A container without any is removed."""
        previous = self.endpoints.pop(container, [])
        if endpoints:
            self.endpoints[container] = endpoints
        if endpoints != previous:
            self.on_change.emit()


_local_containers: WeakKeyDictionary[Mesh, LocalContainers] = WeakKeyDictionary()


def get_local_containers(mesh: Mesh) -> LocalContainers:
    """Return the table that the container features write, whether or not DNS is running."""
    return _local_containers.setdefault(mesh, LocalContainers())


def _parse_domain(text: str) -> str:
    domain = text.removesuffix(".").lower()
    if not is_valid_name(domain) or len(domain) > _MAX_DOMAIN_CHARACTERS:
        raise ValueError(f"use up to {_MAX_DOMAIN_CHARACTERS} characters, such as {DEFAULT_DOMAIN}")
    return domain


def parse_forwarded_domain(text: str) -> str:
    """Return the canonical form of a domain that may have its own servers. Raises ValueError."""
    domain = text.removesuffix(".").lower()
    if is_ip_address(text.partition("/")[0]):
        example = "1.168.192.in-addr.arpa for 192.168.1.0/24"
        raise ValueError(f"{text} is no domain: name a reverse zone, such as {example}")
    if not (text.isascii() and is_valid_name(domain)) or len(domain) > _MAX_FORWARDED_CHARACTERS:
        limit = f"up to {_MAX_FORWARDED_CHARACTERS} characters"
        raise ValueError(f"invalid domain {text!r}: expected {limit}, such as office.example")
    if any(is_in_domain(domain, each) for each in ("localhost", "invalid")):
        raise ValueError(f"the domain {domain} is reserved (RFC 6761): use another")
    return domain


def _parse_socket_specs(text: str) -> tuple[SocketSpec, ...]:
    with suppress(ValueError):
        found = [split_host_port(each, PORT) for each in split_values(text)]
        if all(port for _, port in found):
            return tuple((ip_address(host) if host else None, port) for host, port in found)
    raise ValueError("expected an address, a port or both: 192.0.2.53, :5353, [2001:db8::53]:5353")


def _parse_upstreams(text: str) -> tuple[SocketSpec, ...]:
    found = _parse_socket_specs(text)
    if any(address is None or address.is_unspecified for address, _ in found):
        raise ValueError("expected the address of a DNS server, such as 192.0.2.53")
    return found


NO_DNS = Setting(
    "no-dns",
    False,
    "disable the DNS server on this host",
    is_live=False,
    pod_default_text="disabled unless a --dns-* option is set",
)
LISTEN: Setting[tuple[SocketSpec, ...]] = Setting(
    "dns-listen",
    (),
    "listen address of the DNS server; ADDRESS defaults to the overlay address; repeatable",
    parse=_parse_socket_specs,
    metavar="[ADDRESS][:PORT]",
    default_text=":53, once this host uses addresses or names of the mesh",
    is_live=False,
)
DOMAIN = Setting(
    "dns-domain",
    DEFAULT_DOMAIN,
    "DNS domain of the mesh's names",
    parse=_parse_domain,
    metavar="DOMAIN",
    is_live=False,
)
TTL = Setting("dns-ttl", 1, "TTL of DNS responses, in seconds", metavar="SECONDS")
UPSTREAM: Setting[tuple[SocketSpec, ...]] = Setting(
    "dns-upstream",
    (),
    "upstream DNS server for names outside the mesh; repeatable",
    parse=_parse_upstreams,
    metavar="ADDRESS[:PORT]",
    default_text="the system's DNS servers",
)
ACCEPT_DOMAINS: Setting[tuple[str, ...]] = Setting(
    "accept-domains",
    (),
    "domain within which this host's systemd-resolved uses the forwarded domains; repeatable",
    parse=lambda text: tuple(map(parse_forwarded_domain, split_values(text))),
    metavar="DOMAIN",
)
UNSCOPED = Setting(
    "dns-unscoped",
    False,
    "resolve names mesh-wide, instead of in the client's Compose project and on its networks",
)
MERGE_HOSTS = Setting(
    "dns-merge-hosts",
    False,
    "resolve a name that a host and a container share to both, instead of to the container",
)


def _validate_settings(settings: Settings) -> None:
    if not 0 <= settings[TTL] <= _MAX_TTL_S:
        raise ConfigError(f"invalid --dns-ttl {settings[TTL]}: expected 0 to {_MAX_TTL_S}")
    if settings[NO_DNS] and len(settings[ACCEPT_DOMAINS]):
        raise ConfigError(f"{ACCEPT_DOMAINS.option} needs the DNS server; omit --no-dns")


def provide_dns_service(node: Node) -> AbstractAsyncContextManager[DnsService]:
    """Open the node's DNS service, as a resource shared between features (`Node.shared`)."""
    from meshnet.features.dns.service import open_service

    return open_service(node)


FEATURE = Feature(
    "dns",
    Lazy("meshnet.features.dns.lifecycle:run_feature"),
    settings=(NO_DNS, LISTEN, DOMAIN, TTL, UPSTREAM, ACCEPT_DOMAINS, UNSCOPED, MERGE_HOSTS),
    metrics=[
        Metric(
            "meshnet_dns_questions",
            "counter",
            "DNS queries received, by type and result.",
            lambda part: [
                ((type_, result), count)
                for type_, results in part["questions"].items()
                for result, count in results.items()
            ],
            labels=("type", "result"),
        ),
        Metric(
            "meshnet_dns_names",
            "gauge",
            "Names that the DNS server knows; 0 until its process starts.",
            lambda part: part["names"],
        ),
    ],
    check=_validate_settings,
    commands=LazyList("meshnet.features.dns.commands:dns"),
)
