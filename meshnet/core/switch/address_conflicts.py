"""Finds disputed IP addresses by snooping the MAC address claimed for each overlay address.

Only broadcast and multicast frames are inspected: ARP requests, gratuitous ARP, neighbour
solicitations and unsolicited advertisements. Every host sends these before other traffic, and they
are rare. The table is never used to answer requests, because it can be stale or forged.
`ConflictDetector` decides whether a dispute is a conflict or a failover.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from ipaddress import ip_address
from itertools import takewhile
from typing import NamedTuple

from meshnet.core.switch.announce import (
    ARP,
    ARP_ETHERNET_IPV4,
    ARP_REPLY,
    ARP_REQUEST,
    ICMPV6_HEADER,
    IPV4_BYTES,
    ND_HOP_LIMIT,
    NEIGHBOUR_ADVERTISEMENT,
    NEIGHBOUR_SOLICITATION,
    NEXT_HEADER_ICMPV6,
    SOURCE_LINK_ADDRESS,
    TARGET_LINK_ADDRESS,
)
from meshnet.core.switch.ethernet import (
    ETHERTYPE_ARP,
    ETHERTYPE_IPV6,
    HEADER_BYTES,
    MAC_BYTES,
    is_group,
)
from meshnet.ids import Address, PeerName
from meshnet.wire.packets import IPV6_HEADER

# Limits the memory that hosts can consume by inventing addresses. The oldest claim is evicted.
MAX_CLAIMS = 4096

# Offsets within a frame.
ICMPV6_OFFSET = HEADER_BYTES + IPV6_HEADER.size
_ND_TARGET_OFFSET = ICMPV6_OFFSET + ICMPV6_HEADER.size
ND_TARGET = slice(_ND_TARGET_OFFSET, _ND_TARGET_OFFSET + 16)

_UNSPECIFIED = (bytes(4), bytes(16))
# RFC 5798 section 7.3: the virtual router MAC address prefixes for IPv4 and IPv6.
VRRP_PREFIXES = (bytes.fromhex("00005e0001"), bytes.fromhex("00005e0002"))


class Claim(NamedTuple):
    """A claim that IP ``address`` (4 or 16 bytes, network order) belongs to ``mac``."""

    address: bytes
    mac: bytes


class Claimant(NamedTuple):
    """A host that claims an address, and the peer that it is behind, or None if it is local."""

    mac: bytes
    location: PeerName | None


class Dispute(NamedTuple):
    """A claim to an address that was another host's; with ``is_own``, this host's."""

    address: bytes
    challenger: Claimant
    incumbent: Claimant
    is_own: bool = False


def parse_claim(frame: bytes) -> Claim | None:
    """Return the sender's IP-to-MAC claim in an ARP or ND frame; None if absent or malformed.

    Address probes (RFC 5227 section 2.1.1, RFC 4862 section 5.4) claim nothing yet. VLAN-tagged
    frames belong to other networks and are ignored.
    """
    kind = frame[2 * MAC_BYTES : HEADER_BYTES]
    if kind == ETHERTYPE_ARP:
        claim = _parse_arp_claim(frame)
    elif kind == ETHERTYPE_IPV6:
        claim = _parse_nd_claim(frame)
    else:
        return None
    if claim is None or claim.address in _UNSPECIFIED or is_group(claim.mac):
        return None
    return claim


def _parse_arp_claim(frame: bytes) -> Claim | None:
    if len(frame) < HEADER_BYTES + ARP.size:
        return None
    *kind, operation, mac, address, _, _ = ARP.unpack_from(frame, HEADER_BYTES)
    if tuple(kind) != ARP_ETHERNET_IPV4 or operation not in (ARP_REQUEST, ARP_REPLY):
        return None
    return Claim(address, mac)


def _parse_nd_claim(frame: bytes) -> Claim | None:
    option = ND_TARGET.stop
    if len(frame) < option:
        return None
    _, _, next_header, hops, source, _ = IPV6_HEADER.unpack_from(frame, HEADER_BYTES)
    # RFC 4861 section 7.1: a packet from another link cannot have a hop limit of 255.
    if next_header != NEXT_HEADER_ICMPV6 or hops != ND_HOP_LIMIT:
        return None
    if frame[ICMPV6_OFFSET] == NEIGHBOUR_SOLICITATION:
        address, option_type = source, SOURCE_LINK_ADDRESS
    elif frame[ICMPV6_OFFSET] == NEIGHBOUR_ADVERTISEMENT:
        address, option_type = frame[ND_TARGET], TARGET_LINK_ADDRESS
    else:
        return None
    while option + 2 + MAC_BYTES <= len(frame) and frame[option + 1]:
        if frame[option] == option_type:
            return Claim(address, frame[option + 2 : option + 2 + MAC_BYTES])
        option += 8 * frame[option + 1]
    return None


def _is_same_vrrp_host(mac: bytes, other_mac: bytes) -> bool:
    """Return True if two MACs on one switch port look like a VRRP router and its host.

    Linux resolves a virtual router's clients from the virtual IP address, but through the device in
    the route, which is usually the host's own.
    """
    return mac.startswith(VRRP_PREFIXES) != other_mac.startswith(VRRP_PREFIXES)


class ClaimTable:
    """Tracks the latest ARP or ND claim to each IP address. A location of None is local."""

    def __init__(self) -> None:
        self._own_mac = b""
        self.own: frozenset[bytes] = frozenset()
        """This host's IP addresses."""
        self._entries: dict[bytes, Claimant] = {}
        self._sent_at: dict[tuple[bytes, bytes], float] = {}
        """The time of the last local claim by (IP address, source MAC address), oldest first."""

    def __len__(self) -> int:
        return len(self._entries)

    def set_own(self, mac: bytes, addresses: Iterable[Address]) -> None:
        """Set this host's MAC address and IP addresses for address conflict detection."""
        self._own_mac = mac
        self.own = frozenset(address.packed for address in addresses)

    def addresses(self) -> dict[tuple[bytes, PeerName | None], list[str]]:
        """Return the IP addresses seen in ARP or ND, grouped by MAC address and location."""
        found: dict[tuple[bytes, PeerName | None], list[str]] = {}
        if self.own:
            found[self._own_mac, None] = [str(ip_address(address)) for address in sorted(self.own)]
        for address, entry in self._entries.items():
            found.setdefault((entry.mac, entry.location), []).append(str(ip_address(address)))
        return found

    def local_addresses(self) -> dict[Address, bytes]:
        """Return the IP addresses last seen in ARP or ND on the local segment, with their MACs."""
        found = {ip_address(address): self._own_mac for address in self.own}
        for address, entry in self._entries.items():
            if entry.location is None and entry.mac != self._own_mac:
                found[ip_address(address)] = entry.mac
        return found

    def list_local_claims(self, since: float) -> list[tuple[Address, bytes]]:
        """Return (IP address, source MAC address) of the local claims since the time ``since``."""
        recent = takewhile(lambda key: self._sent_at[key] >= since, reversed(self._sent_at))
        return [(ip_address(address), source) for address, source in recent]

    def find_ipv4_addresses(self, macs: Iterable[bytes]) -> dict[bytes, list[bytes]]:
        """Return the IPv4 addresses that each of these MAC addresses was the last to claim."""
        found: dict[bytes, list[bytes]] = {mac: [] for mac in macs}
        for address, entry in self._entries.items() if found else ():
            if entry.mac in found and len(address) == IPV4_BYTES:
                found[entry.mac].append(address)
        return found

    def find_local_claims(self, macs: Container[bytes]) -> dict[tuple[bytes, int], bytes]:
        """Return the last IP address of each length that each of ``macs`` has claimed locally."""
        return {(mac, len(address)): address for address, mac in self._sent_at if mac in macs}

    def is_remote(self, address: bytes) -> bool:
        """Return True if ARP or ND last showed the IP ``address`` behind another peer."""
        return address in self._entries and self._entries[address].location is not None

    def contradicts(self, address: bytes, mac: bytes) -> bool:
        """Return True if ARP or ND last mapped the IP ``address`` to a MAC other than ``mac``."""
        if address in self.own:
            return mac != self._own_mac
        entry = self._entries.get(address)
        return entry is not None and entry.mac != mac

    def observe(self, frame: bytes, location: PeerName | None, now: float) -> Dispute | None:
        """Record an ARP or ND frame's claim; return a dispute if it contradicts the last one."""
        claim = parse_claim(frame)
        if claim is None:
            return None
        address, challenger = claim.address, Claimant(claim.mac, location)
        if location is None:
            self._record_local((address, frame[MAC_BYTES : 2 * MAC_BYTES]), now)
        if is_own := address in self.own:
            incumbent = Claimant(self._own_mac, None)
        else:
            incumbent = self._entries.get(address, challenger)
            self._entries[address] = challenger
            if len(self._entries) > MAX_CLAIMS:
                del self._entries[next(iter(self._entries))]
        if incumbent.mac == claim.mac:
            return None
        if incumbent.location == location and _is_same_vrrp_host(claim.mac, incumbent.mac):
            return None
        return Dispute(address, challenger, incumbent, is_own)

    def _record_local(self, key: tuple[bytes, bytes], now: float) -> None:
        self._sent_at.pop(key, None)
        self._sent_at[key] = now
        if len(self._sent_at) > MAX_CLAIMS:
            del self._sent_at[next(iter(self._sent_at))]
