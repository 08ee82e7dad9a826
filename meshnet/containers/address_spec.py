"""Parses a container's address specification, and defines its resulting configuration."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from ipaddress import ip_address, ip_interface, ip_network
from typing import NamedTuple, NotRequired, TypedDict

from meshnet.errors import ConfigError
from meshnet.ids import Address, Network
from meshnet.values import Value

MULTICAST_OPTION = "multicast_route"
"""The option of a Docker or podman network that disables the multicast route if ``false``."""
MIN_MTU = 1280
"""The minimum link MTU of IPv6 (RFC 8200 section 5)."""
ANNOUNCE_INTERVAL_S = 0.02
"""The default time between the repeated announcements of a container's addresses."""
# The kernel stores a route's metric in 32 bits.
_MAX_METRIC = 2**32 - 1


class AddressSpec(Value):
    """A container's request for one IP ``address``, or any in ``network`` or the default subnet."""

    address: Address | None = None
    network: Network | None = None

    def matches(self, address: Address) -> bool:
        if self.address is not None:
            return address == self.address
        return self.network is None or address in self.network


class StaticRoute(NamedTuple):
    """A route of a container's network. Without a ``gateway``, it leads to the container's host."""

    destination: Network
    gateway: Address | None = None
    metric: int | None = None


class LinkOptions(Value):
    """A network's settings for the container's interface. An ``mtu`` of 0 selects the overlay's."""

    mtu: int = 0
    routes: tuple[StaticRoute, ...] = ()
    has_egress: bool = True
    """False denies the container the default route via its host, and with it egress NAT."""
    has_ipv6: bool = True
    """False denies the interface all IPv6 addresses, unless the node has --ipalloc-ipv6-range."""
    announce_interval_s: float = ANNOUNCE_INTERVAL_S


DEFAULT_LINK_OPTIONS = LinkOptions()


class InterfaceConfig(TypedDict):
    """A container interface's configuration. A default route has ``gateway`` and ``source``."""

    addresses: list[str]
    route: dict[str, str] | None
    mtu: int
    name_server: str
    """Empty if the container should not use the mesh's DNS server."""
    domain: str
    warnings: list[str]
    # During an upgrade, a plugin may call a node whose response lacks these keys.
    ipv6_route: NotRequired[dict[str, str] | None]
    ranges: NotRequired[list[str]]
    """The mesh's IPv4 and IPv6 ranges, which the container must reach through this interface."""
    multicast_route: NotRequired[bool]
    subnet_routes: NotRequired[dict[str, str]]
    """The next hop for each IPv6 network that the host accepts subnet routes for."""
    routes: NotRequired[list[dict[str, str]]]
    """The static routes that the plugin has added, each with ``dst`` and ``gw``."""


def get_default_routes(config: InterfaceConfig) -> dict[int, dict[str, str]]:
    """Return a container's default routes via its host, by IP version."""
    routes = {4: config["route"], 6: config.get("ipv6_route")}
    return {version: route for version, route in routes.items() if route}


def parse_address_spec(text: str) -> AddressSpec:
    """Parse ``auto``, an address with optional prefix length, or a subnet. Raises ValueError."""
    if text == "auto":
        return AddressSpec()
    try:
        interface = ip_interface(text)
    except ValueError:
        forms = "10.32.0.7, 10.32.0.7/12, a subnet such as 10.32.5.0/24, or auto"
        raise ValueError(f"invalid address {text!r}: expected {forms}") from None
    address, network = interface.ip, interface.network
    if address.is_multicast or address.is_loopback or address.is_unspecified:
        raise ValueError(f"{address} is not a valid container address")
    if "/" not in text:
        return AddressSpec(address)
    if network.num_addresses < 4:
        raise ValueError(f"the subnet of {text} is too small: use a shorter prefix")
    if address == network[-1]:
        raise ValueError(f"{address} is the broadcast address of {network}: use another address")
    return AddressSpec(None if address == network[0] else address, network)


def parse_route(destination: object, gateway: object, metric: object) -> StaticRoute:
    """Parse the JSON fields of a static route. Raises ConfigError if one is invalid."""
    with contextlib.suppress(ValueError):
        network = ip_network(str(destination), strict=False)
        address = ip_address(str(gateway)) if gateway else None
        is_valid = address is None or address.version == network.version
        if is_valid and (metric is None or (type(metric) is int and 0 <= metric <= _MAX_METRIC)):
            return StaticRoute(network, address, metric)
    raise ConfigError(
        f"invalid route to {str(destination)[:50]!r}: expected a destination in CIDR notation, a "
        "gateway of the same address family, and a 32-bit metric"
    )


def parse_multicast_option(options: Mapping[str, object]) -> bool:
    """Return False if a network's options disable the multicast route. Raises ConfigError."""
    return parse_boolean_option(options, MULTICAST_OPTION, default=True)


def parse_boolean_option(options: Mapping[str, object], key: str, *, default: bool) -> bool:
    """Return a boolean option of a Docker or podman network. Raises ConfigError."""
    value = str(options.get(key, default)).lower()
    if value not in ("true", "1", "false", "0"):
        raise ConfigError(f"invalid {key} {value[:20]!r}: expected true or false")
    return value in ("true", "1")


def parse_subnet(text: str) -> Network:
    """Parse a subnet in CIDR notation. Raises ConfigError if it is invalid."""
    with contextlib.suppress(ValueError):
        spec = parse_address_spec(text)
        if spec.address is None and spec.network is not None:
            return spec.network
    raise ConfigError(f"invalid subnet {text!r}: expected CIDR notation, such as 10.32.5.0/24")
