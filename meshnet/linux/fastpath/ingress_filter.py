"""nftables rules that filter the packets arriving at the tunnel's UDP port.

Neither a VXLAN device nor an Open vSwitch datapath checks a packet's source. The rules are loaded
before the port opens and removed after it closes.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping
from pathlib import Path

from meshnet.errors import FastPathError
from meshnet.ids import PeerName
from meshnet.linux.fastpath.tunnels import FlowChange
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.incremental.writer import GenerationDetector, ModelWriter
from meshnet.linux.firewall.nftables import ElementChange, TableId
from meshnet.linux.firewall.tables import Table
from meshnet.ports import FlowDiff

_REMOVED = "the fast path's nftables rules are unreadable, or another process removed them"
# A kernel without IPv6 lacks both this directory and inet tables (NF_TABLES_INET).
_IPV6 = Path("/proc/sys/net/ipv6")

# Bit offsets after the outer IP header (RFC 7348 section 5): 96 is the VNI (other VNIs are not
# filtered), 128 the inner header, and 176 its source MAC address. Flooded frames must arrive
# through sessions. A first IP fragment may be too short to hold the source MAC address, in which
# case no rule accepts it. The first rule of `input` is a shortcut for the most common packets.
_RULES = """
set hosts4 {{ typeof ip saddr; }}
set hosts6 {{ typeof ip6 saddr; }}
set senders4 {{ typeof ip saddr . @th,176,48; }}
set senders6 {{ typeof ip6 saddr . @th,176,48; }}
set macs {{ typeof @th,176,48; }}
counter untrusted {{ }}
counter source_guard {{ }}
chain tunnels {{
  @th,96,24 != {vni} return
  @th,128,8 & 1 == 1 counter name untrusted drop
  ip saddr . @th,176,48 @senders4 accept
  ip6 saddr . @th,176,48 @senders6 accept
  @th,176,48 @macs counter name source_guard drop
  @th,176,48 != 0 ip saddr @hosts4 accept
  @th,176,48 != 0 ip6 saddr @hosts6 accept
  counter name untrusted drop
}}
chain input {{
  type filter hook input priority filter - 1; policy accept;
  udp dport {port} @th,96,32 {word} @th,128,8 & 1 == 0 ip saddr . @th,176,48 @senders4 accept
  udp dport {port} jump tunnels
}}
"""


class IngressFilter:
    """Accepts VXLAN packets only from hosts with an open tunnel, and drops spoofed sources.

    The inner source MAC address must belong to the sending host or be unknown.
    """

    def __init__(self, peer: PeerName, *, vni: int, port: int, is_adopted: bool = False) -> None:
        """Load nftables rules that initially drop every tunnel packet. Raises FastPathError.

        With ``is_adopted``, they accept the senders that the predecessor's rules have accepted.
        """
        self._peer = peer
        self._table = _get_table_id(peer)
        rules = _RULES
        if self._table.family == "ip":
            lines = rules.splitlines(keepends=True)
            rules = "".join(each for each in lines if "ip6" not in each)
        self._generations = GenerationDetector()
        self._writer = ModelWriter(generations=self._generations)
        table = Table(self._table, rules.format(vni=vni, word=vni << 8, port=port))
        if is_adopted:
            _rewrite_rules(table)
            self._writer.record_written(table)
        else:
            self._writer.write_tables([table])
        for reason in self._writer.errors.values():
            raise FastPathError(reason)

    def update(self, diff: FlowDiff, changes: Iterable[FlowChange]) -> None:
        """Atomically update the tunnel filter's allowed hosts and source MACs. Raises OSError."""
        add: dict[str, list[bytes]] = {}
        remove: dict[str, list[bytes]] = {}
        for hosts, elements in ((diff.opened, add), (diff.closed, remove)):
            for host in hosts:
                elements.setdefault(_get_set_name("hosts", host), []).append(_pack_address(host))
        for update in changes:
            has_moved = update.new_source != update.old_source
            for source, elements in ((update.new_source, add), (update.old_source, remove)):
                if has_moved and source is not None:
                    sender = _pack_address(source) + update.mac + b"\0\0"
                    elements.setdefault(_get_set_name("senders", source), []).append(sender)
            if (update.old is None) != (update.new is None):
                elements = remove if update.new is None else add
                elements.setdefault("macs", []).append(update.mac)
        nftables.change_elements(
            ElementChange(
                self._table, name, dict.fromkeys(add.get(name, ()), b""), remove.get(name, ())
            )
            for name in add | remove
        )

    def check(self) -> None:
        """Raise FastPathError if another process has removed any tunnel ingress filter rule."""
        if self._writer.check():
            raise FastPathError(_REMOVED)

    def ignore_generation(self, generation: int) -> None:
        """Do not let `check` reread the rules because of the transaction ``generation``."""
        self._generations.ignore_generation(generation)

    def read_drop_counts(self) -> Mapping[str, int]:
        """Return the tunnel filter's drop counts by reason. Raises OSError or FastPathError."""
        if counts := nftables.read_counters(self._table):
            return counts
        raise FastPathError(_REMOVED)

    def close(self) -> None:
        remove_rules(self._peer)


def remove_rules(peer: PeerName) -> None:
    """Remove the tunnel ingress filter of this peer's node, if it exists."""
    nftables.remove_table(_get_table_id(peer))


def _rewrite_rules(table: Table) -> None:
    """Atomically replace the rules of an existing table, whose sets keep their elements.

    Raises MeshError if the table is missing.
    """
    name = " ".join(table.id)
    nftables.load(f"flush table {name}\ntable {name} {{\n{table.chains}\n}}\n")


def _get_table_id(peer: PeerName) -> TableId:
    return TableId("inet" if _IPV6.exists() else "ip", nftables.get_table_name(peer))


def _get_set_name(prefix: str, host: str) -> str:
    return f"{prefix}{6 if ':' in host else 4}"


def _pack_address(host: str) -> bytes:
    return ipaddress.ip_address(host).packed
