"""ARP/ND proxy for the remote hosts that an application lists with `Mesh.set_neighbours`.

Address resolution is normally flooded to the whole mesh. The proxy answers it locally instead.

A stale answer must never do harm, so duplicate address detection (RFC 5227 section 2.1.1, RFC 4862
section 5.4) is always flooded, as are requests whose entry the hosts' own claims contradict. A host
that uses an answer later confirms reachability by unicast (RFC 4861 section 7.3.3), which is
forwarded normally. Only the proxy can confirm `VIP_MAC`, which no host has.

Other peers do not see proxied requests, so their `ClaimTable` detects a conflict only from
announcements. The application that supplies the addresses must keep them unique.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from ipaddress import ip_address
from itertools import islice
from typing import NamedTuple

from meshnet.core.switch.address_conflicts import ICMPV6_OFFSET, ND_TARGET, ClaimTable, parse_claim
from meshnet.core.switch.announce import (
    ARP,
    ARP_REPLY,
    ARP_REQUEST,
    IPV4_BYTES,
    NEIGHBOUR_SOLICITATION,
    build_arp_frame,
    build_solicited_advertisement,
)
from meshnet.core.switch.ethernet import ETHERTYPE_ARP, HEADER_BYTES, MAC_BYTES
from meshnet.core.switch.switch import Switch, Verdict
from meshnet.errors import ConfigError
from meshnet.ids import Address
from meshnet.wire.packets import VIP_MAC

# Matches the size of the MAC table, about 3 MiB. Requests for further addresses are flooded.
MAX_PROXY_ENTRIES = 16384

_NO_MAC = bytes(MAC_BYTES)
Neighbours = Mapping[Address, bytes] | Callable[[Address], bytes | None]


class ResolutionRequest(NamedTuple):
    """An ARP request or neighbour solicitation for the MAC address of ``address``."""

    address: bytes
    requester: bytes
    requester_mac: bytes

    def build_reply(self, mac: bytes) -> bytes:
        """Build the ARP or ND reply frame that resolves the requested IP address to ``mac``."""
        if len(self.address) == IPV4_BYTES:
            requester = self.requester_mac + self.requester
            return build_arp_frame(ARP_REPLY, mac + self.address, requester, to=self.requester_mac)
        return build_solicited_advertisement(
            self.address, mac, self.requester, to=self.requester_mac
        )


def parse_request(frame: bytes) -> ResolutionRequest | None:
    """Parse an address resolution request. Return None for probes and all other frames."""
    claim = parse_claim(frame)
    if claim is None or claim.mac != frame[MAC_BYTES : 2 * MAC_BYTES]:
        return None  # Do not interfere with a request sent on behalf of another host.
    if frame[2 * MAC_BYTES : HEADER_BYTES] == ETHERTYPE_ARP:
        *_, operation, _, _, _, address = ARP.unpack_from(frame, HEADER_BYTES)
        is_request = operation == ARP_REQUEST
    else:
        address = frame[ND_TARGET]
        is_request = frame[ICMPV6_OFFSET] == NEIGHBOUR_SOLICITATION
    if not is_request or address == claim.address:
        return None
    return ResolutionRequest(address, claim.address, claim.mac)


class ArpProxy:
    """Answers local ARP and ND requests from a table of remote hosts."""

    def __init__(self, switch: Switch, claims: ClaimTable) -> None:
        self._switch = switch
        self._claims = claims
        self._find: Callable[[Address], bytes | None] = lambda _address: None

    def replace(self, neighbours: Neighbours) -> None:
        """Replace the ARP/ND proxy's IP-to-MAC table. Raises ConfigError for an invalid MAC."""
        if callable(neighbours):
            self._find = neighbours
            return
        for address, mac in neighbours.items():
            if len(mac) != MAC_BYTES or mac[0] & 1 or mac == _NO_MAC:
                raise ConfigError(
                    f"invalid MAC address {mac!r} for {address}: expected 6 bytes, unicast"
                )
        if len(neighbours) <= MAX_PROXY_ENTRIES:
            self._find = dict(neighbours).get
        else:
            self._find = dict(islice(neighbours.items(), MAX_PROXY_ENTRIES)).get

    def build_reply(self, frame: bytes, now: float) -> bytes | None:
        """Return the proxy ARP or ND reply to a local frame that no peer is known for, or None."""
        request = parse_request(frame)
        mac = self._lookup_mac(request.address) if request is not None else None
        if request is None or mac is None:
            return None
        # A claim of a VIP is that of the address's previous holder.
        if mac != VIP_MAC and (
            frame.startswith(VIP_MAC)
            or self._claims.contradicts(request.address, mac)
            or self._switch.lookup(mac, now) is Verdict.LOCAL
        ):
            return None
        if request.requester_mac in self._switch.unannounced:
            # Flooding the request would have taught all switches the requester's location.
            self._switch.arrived.append(request.requester_mac)
        return request.build_reply(mac)

    def _lookup_mac(self, packed: bytes) -> bytes | None:
        address = ip_address(packed)
        if address.version == 6 and address.is_link_local:
            # Hosts identify routers by link-local address, and a reply without the router flag
            # would remove the router (RFC 4861 section 7.2.5).
            return None
        return self._find(address)
