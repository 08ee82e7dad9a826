"""Finds the routes whose new connections the gateway's own firewall drops."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Collection, Iterable, Iterator
from ipaddress import ip_address

from meshnet.errors import MeshError
from meshnet.features.routes.flows import build_hints
from meshnet.features.routes.rules import build_counter_names
from meshnet.ids import Network
from meshnet.linux.firewall import conntrack, inspection, nftables
from meshnet.linux.firewall.interfaces import Interfaces
from meshnet.linux.firewall.isolation_rules import NAT
from meshnet.linux.firewall.probes import choose_source
from meshnet.linux.firewall.tables import IP_FAMILIES, build_table_id
from meshnet.linux.firewall.trace import MAX_PROBES, Probe, trace_probes

_PROTOCOLS: dict[int, str] = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}
_HTTPS_PORT = 443


class FilterDetector:
    """Judges each prefix by the clients' packets since the firewall's last change, and by probes.

    Probes alone would condemn a firewall that allows only some ports, and the packets alone one
    that has denied a single attempt. A change ends all verdicts, because a gateway without clients
    sees no packet that could.
    """

    def __init__(
        self, read_revision: Callable[[], int], write_frames: Callable[[Iterable[bytes]], object]
    ) -> None:
        self._read_revision, self._write_frames = read_revision, write_frames
        self._token: object = None
        self._baseline: dict[str, int] = {}
        self.dropping_rules: dict[Network, str] = {}
        """The rule that drops a prefix's connections, or "" if one has passed."""

    def update(self, host: Interfaces, prefixes: Collection[Network]) -> None:
        """Update `dropping_rules`. This blocks. After a failure, the verdicts stand."""
        with contextlib.suppress(OSError, MeshError):
            counts: dict[str, int] = {}
            for family in IP_FAMILIES.values():
                counts |= nftables.read_counters(build_table_id(family, NAT, host.overlay.name))
            token = self._read_revision(), inspection.read_change_token(host.overlay)
            if token != self._token:
                self._token, self._baseline, self.dropping_rules = token, counts, {}
            increased = {name for name in counts if counts[name] != self._baseline.get(name)}
            for prefix in prefixes:
                entered, passed = build_counter_names(prefix)
                if passed in increased:
                    self.dropping_rules[prefix] = ""
                elif entered in increased and prefix not in self.dropping_rules:
                    self.dropping_rules[prefix] = self._find_dropping_rule(host, prefix)

    def _find_dropping_rule(self, host: Interfaces, prefix: Network) -> str:
        probes = list(dict.fromkeys(_iter_probes(host, prefix)))[:MAX_PROBES]
        fates = trace_probes(host.overlay.name, probes, self._write_frames)
        return "" if any(each.has_passed for each in fates) else fates[0].rule


def _iter_probes(host: Interfaces, prefix: Network) -> Iterator[Probe]:
    """Yield an arbitrary connection to ``prefix``, and then those that have recently worked."""
    overlay, mac = host.list_networks(prefix.version), host.overlay.mac
    middle = prefix[prefix.num_addresses // 2]
    destination = middle - 1 if middle.packed in host.local else middle
    yield Probe(choose_source(overlay[0]), destination, "tcp", _HTTPS_PORT, mac)
    for flow, _ in conntrack.iter_entries(build_hints([prefix])):
        client, server = ip_address(flow.original.source), ip_address(flow.original.destination)
        is_routed = server in prefix and any(client in each for each in overlay)
        if is_routed and flow.has_reply and flow.protocol in _PROTOCOLS:
            port = flow.original.destination_port
            yield Probe(client, server, _PROTOCOLS[flow.protocol], port, mac)
