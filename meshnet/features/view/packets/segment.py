"""The host's place on the overlay segment, by which sampled frames are attributed."""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import ip_address
from typing import NamedTuple

from meshnet.ids import Network

LINK_LOCAL = b"\xfe\x80"


class Segment(NamedTuple):
    """The overlay device's MAC address, its packed IP addresses, and their networks."""

    own_mac: bytes = b""
    own_addresses: Collection[bytes] = ()
    networks: Collection[Network] = ()

    def is_routed(self, address: bytes, mac: bytes) -> bool:
        """Return True if this host routes for the end of a frame that has these addresses."""
        return mac == self.own_mac and address not in self.own_addresses

    def is_on_link(self, address: bytes) -> bool:
        """Return True if an address is in one of the overlay's networks."""
        parsed = ip_address(address)
        return any(parsed in network for network in self.networks)
