"""A subnet route, and its record in the channel `services` (wire.md section 6.17). Sans-IO."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from ipaddress import ip_network

from meshnet.features.firewall import parse_network
from meshnet.ids import Network
from meshnet.linux.routing.routes import MIN_NETWORK_PREFIX
from meshnet.values import Value
from meshnet.wire.cursor import MAX_NICKNAME_BYTES

# The firewall has rules for each route, and a record must fit into one entry.
MAX_ROUTES = 256
MAX_GATEWAYS = 8
_RESERVED = {
    "link-local": ("169.254.0.0/16", "fe80::/10"),
    "loopback": ("127.0.0.0/8", "::1/128"),
    "multicast": ("224.0.0.0/4", "ff00::/8"),
    "reserved": ("0.0.0.0/8", "255.255.255.255/32", "::/64"),
}


class SubnetRoute(Value):
    """A network outside the overlay, and the nicknames of its gateways in order of preference.

    Unless the gateways ``masquerade``, the network needs a return route to the overlay.
    """

    prefix: Network
    via: tuple[str, ...]
    masquerade: bool = True


def build_route(prefix: str | Network, via: Sequence[str], *, masquerade: bool) -> SubnetRoute:
    """Validate and return a route. Raises ValueError."""
    network = parse_network(str(prefix))
    if network.prefixlen < MIN_NETWORK_PREFIX:
        remedy = f"use a prefix length of at least {MIN_NETWORK_PREFIX}"
        raise ValueError(f"{network} is a default route or a part of one: {remedy}")
    for kind, reserved in _RESERVED.items():
        if found := find_overlap(network, map(ip_network, reserved)):
            raise ValueError(f"{network} overlaps the {kind} network {found}: use another prefix")
    if isinstance(via, str) or not 0 < len(via) <= MAX_GATEWAYS:
        raise ValueError(f"the route to {network} needs a list of 1 to {MAX_GATEWAYS} gateways")
    for name in via:
        is_text = isinstance(name, str) and name.isprintable()
        if not (is_text and 0 < len(name.encode()) <= MAX_NICKNAME_BYTES):
            raise ValueError(f"invalid gateway {name!r}: expected a nickname from `meshnet peers`")
    return SubnetRoute(network, tuple(dict.fromkeys(via)), bool(masquerade))


def find_overlap(prefix: Network, networks: Iterable[Network]) -> Network | None:
    """Return the first of ``networks`` that overlaps ``prefix``, or None."""
    return next(filter(prefix.overlaps, networks), None)


def pack_route(route: SubnetRoute) -> bytes:
    """Encode a route's record."""
    fields = {"via": route.via, "masquerade": route.masquerade}
    return json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode()


def parse_route(prefix: str, record: bytes) -> SubnetRoute | None:
    """Decode any record without raising. Return None unless it is a valid route."""
    try:
        match json.loads(record):
            # Every member of a locked mesh may write a record that has `declared`.
            case {"via": list(via), "masquerade": bool(flag), **rest} if "declared" not in rest:
                route = build_route(prefix, via, masquerade=flag)
                return route if str(route.prefix) == prefix else None
    except ValueError, RecursionError:
        pass
    return None
