"""The host's place on the overlay segment, by which sampled frames are attributed."""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import ip_address
from typing import NamedTuple

from meshnet.ids import Network

LINK_LOCAL = b"\xfe\x80"


class Segment(NamedTuple):
    """The overlay device's MAC address, its packed IP addresses, and their networks.

    ``routes`` are the prefixes of the subnet routes that the host uses or forwards.
    """

    own_mac: bytes = b""
    own_addresses: Collection[bytes] = ()
    networks: Collection[Network] = ()
    routes: Collection[Network] = ()

    def get_own_address(self, size_bytes: int) -> bytes:
        """Return the host's first address of an IP version, or b""."""
        return next((each for each in self.own_addresses if len(each) == size_bytes), b"")

    def is_routed(self, address: bytes, mac: bytes) -> bool:
        """Return True if this host routes for the end of a frame that has these addresses."""
        return mac == self.own_mac and address not in self.own_addresses

    def is_on_link(self, address: bytes) -> bool:
        """Return True if an address is in one of the overlay's networks."""
        parsed = ip_address(address)
        return any(parsed in network for network in self.networks)

    def is_in_route(self, address: bytes) -> bool:
        """Return True if an address is in one of the subnet routes."""
        parsed = ip_address(address)
        return any(parsed in prefix for prefix in self.routes)

    def is_reachable(self, address: bytes) -> bool:
        """Return True if the mesh reaches an address: on the overlay, or through a subnet route."""
        return self.is_on_link(address) or self.is_in_route(address)
