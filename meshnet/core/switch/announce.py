"""Announces this host's overlay addresses with gratuitous ARP and neighbour advertisements.

A peer that returns with a new MAC address (after losing its state directory) would be unreachable
until its neighbours' caches expire, which takes 30 s or more. Addresses are therefore announced to
each peer when its session comes up, and to all peers when they change (RFC 5227 section 3, RFC 4861
section 7.2.6), as a new interface would do. For other local hosts only the MAC address is known, so
their arrival is announced to the other switches with RARP.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Address, IPv6Address

from meshnet.core.switch.ethernet import (
    BROADCAST,
    ETHERTYPE_ARP,
    ETHERTYPE_IPV6,
    MAC_BYTES,
    MIN_PAYLOAD_BYTES,
    compute_multicast_mac,
)
from meshnet.core.timers import Timers
from meshnet.ids import Address, PeerName
from meshnet.wire.packets import build_ip_packet, build_pseudo_header, insert_checksum

# RFC 4861 section 10: MAX_NEIGHBOR_ADVERTISEMENT and RETRANS_TIMER. RFC 5227 requires two IPv4
# announcements 2 s apart. One schedule serves both, and tolerates one loss.
ANNOUNCEMENTS = 3
ANNOUNCE_INTERVAL_S = 1.0
# The mean delay of a postponed broadcast. The jitter spreads the hosts over as long.
POSTPONEMENT_S = 20.0
# Each address costs a frame per new peer. A host with more addresses puts a router in front.
MAX_ANNOUNCED = 64

ALL_PEERS = None
"""Placeholder for a peer that selects a broadcast to all peers."""

# RFC 826, RFC 4861, RFC 4443, RFC 8200
ARP = struct.Struct(">HHBBH6s4s6s4s")
ARP_ETHERNET_IPV4 = (1, 0x0800, 6, 4)
ARP_REQUEST, ARP_REPLY = 1, 2
IPV4_BYTES = 4
_RARP_REQUEST = 3
_ETHERTYPE_RARP = b"\x80\x35"
ICMPV6_HEADER = struct.Struct(">BBHI")
NEXT_HEADER_ICMPV6 = 58
ND_HOP_LIMIT = 255
NEIGHBOUR_SOLICITATION, NEIGHBOUR_ADVERTISEMENT = 135, 136
SOURCE_LINK_ADDRESS, TARGET_LINK_ADDRESS = 1, 2
_FLAG_ROUTER = 1 << 31
_FLAG_SOLICITED = 1 << 30
_FLAG_OVERRIDE = 1 << 29
_ALL_NODES = IPv6Address("ff02::1").packed
# RFC 4291 sections 2.5.6 and 2.7.1
_LINK_LOCAL_PREFIX = IPv6Address("fe80::").packed[:-MAC_BYTES]
_SOLICITED_NODE_PREFIX = IPv6Address("ff02::1:ff00:0").packed[:13]


def build_arp_frame(
    operation: int, sender: bytes, target: bytes, *, to: bytes, ethertype: bytes = ETHERTYPE_ARP
) -> bytes:
    """Build an ARP frame. ``sender`` and ``target`` are each a MAC plus an IPv4 address."""
    body = struct.pack(">HHBBH", *ARP_ETHERNET_IPV4, operation) + sender + target
    return to + sender[:MAC_BYTES] + ethertype + body.ljust(MIN_PAYLOAD_BYTES, b"\0")


def build_gratuitous_arp(address: IPv4Address, mac: bytes) -> bytes:
    """Build a gratuitous ARP broadcast that maps ``address`` to ``mac``."""
    target = bytes(MAC_BYTES) + address.packed
    return build_arp_frame(ARP_REQUEST, mac + address.packed, target, to=BROADCAST)


def build_unsolicited_advertisement(address: IPv6Address, mac: bytes, *, router: bool) -> bytes:
    """Build an all-nodes neighbour advertisement that overrides the MAC of ``address``.

    ``router`` must be true if the host forwards IPv6, or hosts would stop using it as their default
    router (RFC 4861 section 7.2.5).
    """
    flags = _FLAG_OVERRIDE | (_FLAG_ROUTER if router else 0)
    to = compute_multicast_mac(_ALL_NODES)
    return _build_advertisement(address.packed, mac, flags, _ALL_NODES, to=to)


def build_announcement(address: Address, mac: bytes, *, router: bool) -> bytes:
    """Build a gratuitous ARP for an IPv4 address, or a neighbour advertisement for IPv6."""
    if isinstance(address, IPv4Address):
        return build_gratuitous_arp(address, mac)
    return build_unsolicited_advertisement(address, mac, router=router)


def build_solicited_advertisement(
    address: bytes, mac: bytes, requester: bytes, *, to: bytes
) -> bytes:
    """Build a proxy neighbour advertisement without the override flag (RFC 4861 section 7.2.8)."""
    return _build_advertisement(address, mac, _FLAG_SOLICITED, requester, to=to)


def _build_advertisement(
    address: bytes, mac: bytes, flags: int, destination: bytes, *, to: bytes
) -> bytes:
    """Build a neighbour advertisement for an IPv6 destination and the MAC address ``to``."""
    rest = address + bytes((TARGET_LINK_ADDRESS, 1)) + mac
    packet = _build_nd_packet(NEIGHBOUR_ADVERTISEMENT, flags, rest, address, destination)
    return to + mac + ETHERTYPE_IPV6 + packet


def build_address_probe(address: bytes, mac: bytes, *, to: bytes) -> bytes:
    """Build a unicast frame from ``mac`` that the host ``to`` answers if it holds ``address``.

    For IPv4 this is an ARP probe (RFC 5227 section 2.1.1). The solicitation for IPv6 has a
    link-local source, because duplicate address detection would invalidate a tentative address. Its
    multicast IP destination makes the reply include the MAC address (RFC 4861 section 7.2.4).
    """
    if len(address) == IPV4_BYTES:
        sender, target = mac + bytes(IPV4_BYTES), bytes(MAC_BYTES) + address
        return build_arp_frame(ARP_REQUEST, sender, target, to=to)
    rest = address + bytes((SOURCE_LINK_ADDRESS, 1)) + mac
    group = _SOLICITED_NODE_PREFIX + address[len(_SOLICITED_NODE_PREFIX) :]
    packet = _build_nd_packet(NEIGHBOUR_SOLICITATION, 0, rest, _LINK_LOCAL_PREFIX + mac, group)
    return to + mac + ETHERTYPE_IPV6 + packet


def _build_nd_packet(
    kind: int, flags: int, rest: bytes, source: bytes, destination: bytes
) -> bytes:
    """Build an IPv6 packet with a neighbour discovery message; ``rest`` follows its flags."""
    message = ICMPV6_HEADER.pack(kind, 0, 0, flags) + rest
    pseudo_header = build_pseudo_header(source + destination, NEXT_HEADER_ICMPV6, message)
    message = insert_checksum(message, 2, pseudo_header)
    return build_ip_packet(source, destination, NEXT_HEADER_ICMPV6, message, ttl=ND_HOP_LIMIT)


def build_rarp_announcement(mac: bytes) -> bytes:
    """Build a RARP broadcast from ``mac``, so that switches learn its location.

    Hypervisors send this request (RFC 903) after migrating a guest, and no modern host answers it.
    Flooding the host's first frame would also work, but would expose unicast data to all peers.
    """
    addresses = mac + bytes(4)
    return build_arp_frame(
        _RARP_REQUEST, addresses, addresses, to=BROADCAST, ethertype=_ETHERTYPE_RARP
    )


class Announcer:
    """Schedules this host's gratuitous ARP and neighbour advertisements to each peer.

    Changes are coalesced, so a connected peer gets at most one batch per `ANNOUNCE_INTERVAL_S`.
    """

    def __init__(self) -> None:
        self._frames: tuple[bytes, ...] = ()
        self.by_address: dict[bytes, bytes] = {}
        """The announcement of each packed IP address."""
        self.is_initial = True
        """False once the host has added an address to, or replaced, one of the same kind."""
        self._addresses: set[Address] = set()
        self._is_deferred = False
        self._remaining: dict[PeerName | None, int] = {}
        self._timers: Timers[PeerName | None] = Timers()

    def set_own(
        self,
        mac: bytes,
        addresses: Sequence[Address],
        *,
        router: bool,
        peers: Iterable[PeerName | None],
        now: float,
    ) -> None:
        """Set this host's addresses, and announce any change to ``peers`` by ARP or ND."""
        kinds = {(each.version, each.is_link_local) for each in self._addresses}
        if self.is_initial:
            added = set(addresses) - self._addresses
            self.is_initial = kinds.isdisjoint((each.version, each.is_link_local) for each in added)
            self._addresses |= added
        self.by_address = {
            each.packed: build_announcement(each, mac, router=router)
            for each in addresses[:MAX_ANNOUNCED]
        }
        frames = tuple(self.by_address.values())
        if frames == self._frames:
            return
        self._frames = frames
        for peer in peers:
            self.peer_up(peer, now)

    def peer_up(self, peer: PeerName | None, at: float) -> None:
        """Start a series of gratuitous ARP and neighbour advertisements to ``peer`` by ``at``."""
        if not self._frames:
            return
        due_at = self._timers.get_deadline(peer)
        if due_at is None or due_at > at + ANNOUNCE_INTERVAL_S:
            self._timers.set(peer, at)
        self._remaining[peer] = ANNOUNCEMENTS

    def peer_down(self, peer: PeerName | None) -> None:
        """Cancel the pending gratuitous ARP and neighbour advertisements to ``peer``."""
        self._remaining.pop(peer, None)
        self._timers.cancel(peer)

    def postpone(self, peer: PeerName | None, now: float) -> None:
        """Replace the series to ``peer`` with one later broadcast, after a jittered delay."""
        self.peer_down(peer)
        jitter = zlib.crc32(b"".join(self._frames)) / 2**32
        self._timers.set(ALL_PEERS, now + POSTPONEMENT_S * (0.5 + jitter))
        self._remaining[ALL_PEERS] = 1

    def next_deadline(self) -> float | None:
        return self._timers.next_deadline()

    def pop_due(
        self, now: float, backoff_s: float = 0.0
    ) -> list[tuple[PeerName | None, tuple[bytes, ...]]]:
        """Return the due gratuitous ARP and neighbour advertisements as (peer, frames) pairs.

        A broadcast, which every peer must process, is deferred once by the overload backoff.
        """
        due: list[tuple[PeerName | None, tuple[bytes, ...]]] = []
        for peer in self._timers.pop_due(now):
            if self._remaining[peer] == 0:
                del self._remaining[peer]  # The last interval has passed; a new series may start.
                continue
            if peer is ALL_PEERS:
                self._is_deferred = bool(backoff_s) and not self._is_deferred
                if self._is_deferred:
                    self._timers.set(peer, now + backoff_s)
                    continue
            self._remaining[peer] -= 1
            self._timers.set(peer, now + ANNOUNCE_INTERVAL_S)
            due.append((peer, self._frames))
        return due
