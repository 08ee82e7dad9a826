"""Decentralised IP address management for hosts and containers; see docs/guides/ipam.md.

- Offers: `service_of`, whose `IpamService` has the allocator (`Addresses`) and the host's addresses
  (`HostAddresses`); the owners of all addresses (`read_owners` of the `OwnerMap` channel `BOOK`),
  from which `list_effective_ranges` derives the mesh's ranges and `iter_intervals` the owned
  intervals; `find_local_networks`, for conflicts with a range; the reserved allocation ids; and the
  default ranges; and the paired IPv6 addresses (`Twins`, `IPV6_RANGE`, `can_pair`).
- Needs: no other feature.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from ipaddress import IPv4Network, IPv6Network, ip_interface, ip_network
from typing import TYPE_CHECKING, Literal, NewType, cast

from meshnet._util.exports import import_lazily
from meshnet.errors import ConfigError, MeshError, StateError
from meshnet.feature import Feature, Lazy, LazyList, Metric, Node
from meshnet.http.messages import BAD_REQUEST, CONFLICT, Refused
from meshnet.ids import ADDRESS_OWNERS, Address, Network
from meshnet.settings.parsing import AUTO
from meshnet.settings.setting import Setting, Settings

if TYPE_CHECKING:
    from meshnet.features.ipam.addresses import Addresses as Addresses
    from meshnet.features.ipam.forgery import read_owners as read_owners
    from meshnet.features.ipam.host import HostAddresses as HostAddresses
    from meshnet.features.ipam.host import find_local_networks as find_local_networks
    from meshnet.features.ipam.owner_map import OwnerMap as OwnerMap
    from meshnet.features.ipam.ownership import iter_intervals as iter_intervals
    from meshnet.features.ipam.ownership import list_effective_ranges as list_effective_ranges
    from meshnet.features.ipam.ranges import Twins as Twins
    from meshnet.features.ipam.service import IpamService as IpamService
    from meshnet.linux.attachments import AttachmentId
else:
    __getattr__ = import_lazily(
        __name__,
        {
            ".addresses": ["Addresses"],
            ".forgery": ["read_owners"],
            ".host": ["HostAddresses", "find_local_networks"],
            ".owner_map": ["OwnerMap"],
            ".ownership": ["iter_intervals", "list_effective_ranges"],
            ".ranges": ["Twins"],
            ".service": ["IpamService"],
        },
    )


# The public API. The other names are for the built-in features, and may change in any release.
__all__ = ["BOOK", "DEFAULT_SUBNET", "FEATURE", "OWNERS_JOURNAL", "RANGE", "service_of"]

BOOK = ADDRESS_OWNERS
"""The channel in which hosts record which addresses they own."""
OWNERS_JOURNAL = "ipam-owners"
"""The journal with a backup of what this host has written to that channel."""

# The allocation ids and id prefixes that are reserved for the node. They persist on disk.
HOST = "host/auto"
"""The id of the address that IPAM allocated to this host."""
STATIC = "host/fixed"
"""The id of the static addresses from ``--address``."""
PORT_ID_PREFIX = "port/"
"""The prefix for ports created by `meshnet attach`."""
DOCKER_PREFIX = PORT_ID_PREFIX + "docker/"
"""The prefix for ports whose addresses Docker releases, regardless of the port's state."""
PLUGIN_PREFIXES = (PORT_ID_PREFIX + "cni/", PORT_ID_PREFIX + "podman/")
"""The prefixes for ports created by the CNI and netavark plugins."""
OBSERVED_PREFIX = "seen/"
"""The prefix, followed by a device name, for static addresses observed behind that device."""
UNDERLAY_PREFIX = "underlay/"
"""The prefix for addresses that a host uses outside the mesh. An operator may release them."""
SERVICE_PREFIX = "meshnet.service/"
"""The prefix for VIPs, followed by ``NETWORK/PROJECT/NAME``. Users may have ids ``service/*``."""

RecordId = NewType("RecordId", str)
"""The id of an attachment's addresses in IPAM, and of its endpoint record."""

# Weave Net's default first. They avoid ranges common in VPNs and providers: 10.0.0.0/12,
# 10.96.0.0/12 (Kubernetes services), 172.16.0.0/12 and 192.168.0.0/16 (Docker), and 100.64.0.0/10,
# which Tailscale drops on all other devices. The last is for hosts that route all of 10.0.0.0/8; it
# is reserved for benchmarks (RFC 2544), so it is not routed on the Internet.
DEFAULT_RANGES = tuple(map(IPv4Network, ("10.32.0.0/12", "10.160.0.0/12", "198.18.0.0/15")))
PAIRED_RANGES = (*DEFAULT_RANGES, IPv4Network("100.96.0.0/12"))
"""The ranges with paired IPv6 addresses: the defaults, including one that only older meshes use."""


class AddressInUse(MeshError):
    """The requested address is already allocated to another id."""


def to_record_id(id_: AttachmentId) -> RecordId:
    """Return the id of an attachment's addresses and endpoint record."""
    return RecordId(PORT_ID_PREFIX + id_)


def to_attachment_id(record_id: str) -> AttachmentId:
    """Reverse `to_record_id`. The id of any other allocation or record is returned unchanged."""
    return cast("AttachmentId", record_id.removeprefix(PORT_ID_PREFIX))


def is_service(id_: str) -> bool:
    """Return True for the id of a VIP."""
    return id_.startswith(SERVICE_PREFIX) and id_.count("/") == 3


def is_reserved(id_: str) -> bool:
    """Return True for an id that only the node may allocate to."""
    is_port = id_.startswith((PORT_ID_PREFIX, OBSERVED_PREFIX))
    return id_ in (HOST, STATIC) or is_port or is_service(id_)


def describe_holder(id_: str) -> str:
    """Return an allocation's id for a message, or for a VIP, its service's qualified name."""
    if not is_service(id_):
        return id_
    scoped = id_.removeprefix(SERVICE_PREFIX).split("/")
    return f"the service {'.'.join(filter(None, reversed(scoped)))}"


def parse_range(text: Network | str) -> Network:
    """Parse an address range in CIDR notation. Raises ConfigError if it is invalid."""
    try:
        return ip_network(text)
    except ValueError as error:
        raise ConfigError(f"{error}: expected a range such as {DEFAULT_RANGES[0]}") from None


def parse_address(text: Address | str) -> Address:
    """Parse an IP address, ignoring any prefix length. Raises ConfigError if it is invalid."""
    try:
        return ip_interface(text).ip
    except ValueError as error:
        raise ConfigError(f"invalid address {text!r}: expected one such as 10.32.0.7") from error


@contextmanager
def translate_ipam_errors() -> Iterator[None]:
    """Translate IP allocator exceptions into API error responses with the matching code."""
    try:
        yield
    except AddressInUse as error:
        raise Refused(CONFLICT, str(error), "address_in_use") from None
    except TimeoutError as error:
        raise Refused(CONFLICT, str(error), "no_address") from None
    except StateError as error:
        raise Refused(CONFLICT, f"cannot allocate an address: {error}", "not_kept") from None
    except ValueError as error:
        raise Refused(BAD_REQUEST, str(error)) from None


def can_pair(range_: Network, ipv6_range: IPv6Network) -> bool:
    """Return True if each address of ``range_`` has an address of its own in ``ipv6_range``."""
    if range_.version == 6:
        return range_ == ipv6_range
    return range_.num_addresses <= ipv6_range.num_addresses


def _parse_ipv6_range(text: str) -> IPv6Network | None:
    if isinstance(range_ := _parse_subnet(text), IPv4Network):
        raise ValueError("expected an IPv6 range, such as fd00:10:244::/56")
    return range_


def _parse_subnet(text: str) -> Network | None:
    if "," in text:
        raise ValueError("expected one range; --ipalloc-ipv6-range takes a second one, for IPv6")
    try:
        subnet = ip_network(text) if text else None
    except ValueError as error:
        raise ValueError(f"{error}; expected CIDR notation, such as 10.32.0.0/12") from None
    if subnet is not None and subnet.num_addresses < 4:
        raise ValueError(f"{subnet} is too small for a host and a container; use a shorter prefix")
    return subnet


RANGE: Setting[Network | Literal["auto"] | None] = Setting(
    "ipalloc-range",
    AUTO,
    "address range to allocate from if this host initialises the mesh; later hosts adopt the "
    "mesh's range. An empty value disables IPAM on this host",
    parse=lambda text: AUTO if text == AUTO else _parse_subnet(text),
    metavar="CIDR",
    default_text="10.32.0.0/12, or another range if this host already uses addresses in it",
    is_live=False,
    pod_default_text="the cluster's pod CIDR, else 10.32.0.0/12",
)
IPV6_RANGE: Setting[IPv6Network | None] = Setting(
    "ipalloc-ipv6-range",
    None,
    "range of the paired IPv6 addresses, which then also get egress NAT and published ports; all "
    "hosts need the same value",
    parse=_parse_ipv6_range,
    metavar="CIDR",
    default_text="a unique local /64 without egress",
    is_live=False,
    pod_default_text="the cluster's IPv6 pod CIDR, if it has one",
)
DEFAULT_SUBNET: Setting[Network | None] = Setting(
    "ipalloc-default-subnet",
    None,
    "subnet of the range to allocate from when a request specifies none",
    parse=_parse_subnet,
    metavar="CIDR",
    default_text="the range",
)


def _validate_settings(settings: Settings) -> None:
    from meshnet.settings.core import ADDRESS

    range_, subnet = settings[RANGE], settings[DEFAULT_SUBNET]
    if range_ is None and AUTO in settings[ADDRESS]:
        raise ConfigError("--address auto requires a range: remove the empty --ipalloc-range")
    if (ipv6_range := settings[IPV6_RANGE]) is not None:
        paired = DEFAULT_RANGES[0] if range_ == AUTO else range_
        if paired is None or not can_pair(paired, ipv6_range):
            raise ConfigError(
                f"--ipalloc-ipv6-range {ipv6_range} does not fit --ipalloc-range: it must be at "
                "least as large as an IPv4 range, or equal to an IPv6 range"
            )
    if range_ is None or range_ == AUTO or subnet is None:
        return
    if subnet[0] not in range_ or subnet[-1] not in range_:
        raise ConfigError(
            f"--ipalloc-default-subnet {subnet} is not within --ipalloc-range {range_}"
        )


def uses_ipam(node: Node) -> bool:
    """Return True if any host uses IPAM; all must then take part to protect their addresses."""
    from meshnet.settings.core import ADDRESS

    if node.settings[RANGE] is None:
        return False
    # A configured range must take part in the election, or another host's default would win it.
    is_configured = node.settings[RANGE] != AUTO
    return is_configured or AUTO in node.settings[ADDRESS] or node.mesh.has_channel(*BOOK)


def service_of(node: Node) -> AbstractAsyncContextManager[IpamService]:
    """Open the node's IPAM service, as a resource shared between features (`Node.shared`)."""
    from meshnet.features.ipam.service import open_service

    return open_service(node)


FEATURE = Feature(
    "ipam",
    Lazy("meshnet.features.ipam.lifecycle:run_feature"),
    settings=(RANGE, IPV6_RANGE, DEFAULT_SUBNET),
    metrics=[
        Metric(
            "meshnet_ipam_addresses",
            "gauge",
            "Addresses that this host owns, by state (used or free).",
            lambda part: [(("used",), part["used"]), (("free",), part["free"])],
            labels=("state",),
        )
    ],
    check=_validate_settings,
    commands=LazyList("meshnet.features.ipam.commands:ipam"),
)
"""The declaration of the node's feature `ipam`."""
