"""Classifies the addresses that a rule for `internet` or for a DNS name may admit. Sans-IO."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_network

from meshnet._util.hostnames import list_patterns
from meshnet.containers.selectors import KIND
from meshnet.features.policy.model import Block, Requirement, build_selector
from meshnet.ids import Address, Network

# RFC 1918, RFC 6598 (shared), RFC 2544 (benchmarking) and RFC 4193 (unique local).
_PRIVATE = "10.0.0.0/8 172.16.0.0/12 192.168.0.0/16 100.64.0.0/10 198.18.0.0/15 fc00::/7"
# RFC 6890: this host, loopback, link-local, protocol assignments, multicast and reserved.
_SPECIAL = "0.0.0.0/8 127.0.0.0/8 169.254.0.0/16 192.0.0.0/24 224.0.0.0/3"
# Teredo and 6to4 embed any IPv4 address (RFC 4380, RFC 3056).
_TUNNELLED = "2001::/32 2002::/16"
_PRIVATE_NETWORKS = tuple(map(ip_network, _PRIVATE.split()))
_NON_PUBLIC = tuple(map(ip_network, f"{_PRIVATE} {_SPECIAL} {_TUNNELLED}".split()))
_NAT64 = IPv6Network("64:ff9b::/96")  # RFC 6052 section 2.1
_UNICAST = ip_network("0.0.0.0/0"), ip_network("2000::/3"), _NAT64
# A container can have a static address outside the overlay's networks.
_ANY_WORKLOAD = build_selector(Requirement(KIND))


def build_internet(overlay: Iterable[Network] = ()) -> tuple[Block, ...]:
    """Return the blocks of all public addresses, except the ``overlay`` and any workload's."""
    excepted = [*_NON_PUBLIC, *overlay]
    excepted += [
        IPv6Network((_NAT64[int(each.network_address)], _NAT64.prefixlen + each.prefixlen))
        for each in excepted
        if each.version == 4
    ]
    return tuple(
        Block(network, tuple(filter(network.overlaps, excepted)), _ANY_WORKLOAD)
        for network in _UNICAST
    )


def translate_nat64(address: Address) -> Address:
    """Return the IPv4 address to which NAT64 translates ``address``, or else ``address``."""
    if isinstance(address, IPv6Address) and address in _NAT64:
        return IPv4Address(address.packed[-4:])
    return address


def is_public(address: Address) -> bool:
    """Return True if `internet` admits an address, unless the overlay has it."""
    address = translate_nat64(address)
    is_unicast = any(address in each for each in _UNICAST)
    return is_unicast and not any(address in each for each in _NON_PUBLIC)


def is_private(address: Address) -> bool:
    """Return True for an address that a wildcard admits only in a forwarded domain."""
    return any(translate_nat64(address) in each for each in _PRIVATE_NETWORKS)


def list_admitting(name: str, address: Address, *, is_forwarded: bool = False) -> list[str]:
    """Return each ``to`` that admits an address of ``name``, unless the overlay has the address.

    Anyone may own a name below a wildcard, and point it at the client's LAN (DNS rebinding). That
    does not apply if the name ``is_forwarded`` to the operator's own DNS servers.
    """
    if is_public(address) or (is_forwarded and is_private(address)):
        return list_patterns(name)
    return [name] if is_private(address) else []
