"""Reads the connections to VIPs that the balancer's rules have rejected."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Collection
from ipaddress import ip_address
from typing import NamedTuple

from meshnet.features.services.balancer import rules
from meshnet.ids import Network
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.tables import IP_FAMILIES

_PROTOCOL_NAMES = {number: name for name, number in rules.PROTOCOLS.items()}


class Rejection(NamedTuple):
    """A client, which is "" outside the overlay, and a VIP's port that has no backend."""

    client: str
    vip: str
    protocol: str
    port: int


class RejectionReader:
    """Turns the counters of the table's ``rejected`` sets into increments."""

    def __init__(self, table: TableId) -> None:
        self._table = table
        self._counters: dict[bytes, tuple[int, float]] = {}
        """The packet count and the remaining lifetime of each element, as last read."""

    def collect(self, overlay: Collection[Network]) -> dict[Rejection, int]:
        """Return the packets that were rejected since the last call. It blocks on netlink."""
        counters: dict[bytes, tuple[int, float]] = {}
        for version in IP_FAMILIES:
            with contextlib.suppress(OSError):  # The balancer reports a missing table.
                counters |= nftables.read_element_counters(self._table, f"rejected{version}")
        found: Counter[Rejection] = Counter()
        for key, (packets, lifetime_s) in counters.items():
            known, known_lifetime_s = self._counters.get(key, (0, 0.0))
            if packets > known:
                found[_parse_key(key, overlay)] += packets - known
            elif packets < known or lifetime_s > known_lifetime_s:  # The element was recreated.
                found[_parse_key(key, overlay)] += packets
        self._counters = counters
        return found


def _parse_key(key: bytes, overlay: Collection[Network]) -> Rejection:
    size = (len(key) - rules.PORT.size) // 2
    client, vip = ip_address(key[:size]), ip_address(key[size : 2 * size])
    protocol, port = rules.PORT.unpack_from(key, 2 * size)
    is_inside = any(client in network for network in overlay)
    return Rejection(str(client) if is_inside else "", str(vip), _PROTOCOL_NAMES[protocol], port)
