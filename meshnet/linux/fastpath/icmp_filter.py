"""Keeps ICMP errors from quoting decrypted tunnel packets to the underlay.

Linux decrypts an ESP packet before it looks for the UDP socket. If the tunnel device is down, or a
firewall rejects the port, the ICMP error quotes the start of the frame, and is not encrypted.
"""

from __future__ import annotations

import contextlib
import time

from meshnet.errors import FastPathError
from meshnet.ids import PeerName
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.table_writer import TableWriter
from meshnet.linux.firewall.tables import Table, build_script

# The bit offsets of the quoted protocol and destination port follow the 8-byte ICMP header. Tunnel
# packets have no IP options or extension headers. Errors about sent packets take the loopback
# interface, and path MTU discovery needs them.
_MATCHES = {
    "ip": "icmp type { destination-unreachable, time-exceeded, parameter-problem } "
    "@th,136,8 17 @th,240,16",
    "ip6": "icmpv6 type { destination-unreachable, time-exceeded, parameter-problem } "
    "@th,112,8 17 @th,400,16",
}
_RULES = """
chain output {{
  type filter hook output priority filter;
  {match} {port} oifname != "lo" drop
}}
"""
# A kernel that has never accepted the rules probably lacks a module. Each attempt runs nft three
# times on the event loop, so it is not repeated for every change of the host's ruleset.
_RETRY_INTERVAL_S = 60.0


class IcmpFilter:
    """Drops the host's ICMP errors about packets to the tunnel's UDP port.

    Open vSwitch works without nftables, so a missing rule does not stop the fast path.
    """

    def __init__(self, peer: PeerName, port: int) -> None:
        self._peer = peer
        self._writer = TableWriter()
        self._tables = {
            id_: Table(id_, _RULES.format(match=_MATCHES[id_.family], port=port))
            for id_ in _list_tables(peer)
        }
        self._write()

    @property
    def error(self) -> str:
        """Why the ICMP filter for IPv4 is missing, or ""; a kernel may have no IPv6 at all."""
        return next((text for id_, text in self._writer.errors.items() if id_.family == "ip"), "")

    def restore(self) -> None:
        """Write the ICMP filter again if it is missing. Raises OSError."""
        is_retry_due = bool(self.error) and time.monotonic() >= self._retry_at
        if self._writer.has_foreign_changes() and (self._writer.is_damaged or is_retry_due):
            self._write()

    def _write(self) -> None:
        self._retry_at = time.monotonic() + _RETRY_INTERVAL_S
        self._writer.write(self._tables)

    def close(self) -> None:
        remove_icmp_filter(self._peer)


def remove_icmp_filter(peer: PeerName) -> None:
    """Remove the ICMP filter of this peer's node, if it exists."""
    with contextlib.suppress(FastPathError, OSError):
        if tables := set(_list_tables(peer)).intersection(nftables.list_tables()):
            nftables.load(build_script((), tables))


def _list_tables(peer: PeerName) -> list[TableId]:
    return [TableId(family, f"{nftables.get_table_name(peer)}-icmp") for family in _MATCHES]
