"""Finds the routes whose new connections the gateway's own firewall drops."""

from __future__ import annotations

import contextlib
import re
import socket
from collections.abc import Callable, Collection, Iterable, Iterator
from ipaddress import ip_address, ip_network

from meshnet.errors import MeshError
from meshnet.features.routes.flows import build_hints
from meshnet.features.routes.rules import build_counter_names
from meshnet.ids import Network
from meshnet.linux.commands import run_program
from meshnet.linux.firewall import conntrack, inspection, iptables, nftables
from meshnet.linux.firewall.interfaces import Interfaces
from meshnet.linux.firewall.isolation_rules import NAT
from meshnet.linux.firewall.probes import choose_source
from meshnet.linux.firewall.tables import IP_FAMILIES, build_table_id
from meshnet.linux.firewall.trace import MAX_PROBES, Probe, trace_probes

_PROTOCOLS: dict[int, str] = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}
_HTTPS_PORT = 443
# These match the listings of both nft and iptables.
_PORT = re.compile(r"dports? (?:{ )?(\d+)")
_NETWORK = re.compile(r"[\da-f]*[.:][\da-f.:]+(?:/\d+)?")


class FilterDetector:
    """Probes a prefix once the firewall has dropped its clients' packets, and has passed none.

    The packets alone would condemn a firewall that has denied a single attempt. A change of the
    rules repeats the probes, because a gateway without clients sees no packet that could clear it.
    """

    def __init__(
        self, read_revision: Callable[[], int], write_frames: Callable[[Iterable[bytes]], object]
    ) -> None:
        self._read_revision, self._write_frames = read_revision, write_frames
        self._token: object = None
        self._counts: dict[str, int] = {}
        self.dropping_rules: dict[Network, str] = {}
        """The rule that drops a prefix's connections, or "" if the current rules pass one."""

    def update(self, host: Interfaces, prefixes: Collection[Network]) -> None:
        """Update `dropping_rules`. This blocks. After a failure, the verdicts stand."""
        with contextlib.suppress(OSError, MeshError):
            counts: dict[str, int] = {}
            for family in IP_FAMILIES.values():
                counts |= nftables.read_counters(build_table_id(family, NAT, host.overlay.name))
            increased = {name for name in counts if counts[name] > self._counts.get(name, 0)}
            token = self._read_revision(), inspection.read_change_token(host.overlay)
            verdicts = {}
            for prefix in prefixes:
                entered, passed = build_counter_names(prefix)
                if passed in increased and token == self._token:
                    verdicts[prefix] = ""
                elif prefix in self.dropping_rules and token == self._token:
                    verdicts[prefix] = self.dropping_rules[prefix]
                elif self.dropping_rules.get(prefix) or increased & {entered, passed} == {entered}:
                    verdicts[prefix] = self._find_dropping_rule(host, prefix)
            self._token, self._counts, self.dropping_rules = token, counts, verdicts

    def _find_dropping_rule(self, host: Interfaces, prefix: Network) -> str:
        overlay = host.list_networks(prefix.version)
        server = prefix[prefix.num_addresses // 2]
        server -= server.packed in host.local
        arbitrary = Probe(choose_source(overlay[0]), server, "tcp", _HTTPS_PORT, host.overlay.mac)
        probes = [arbitrary, *_repeat_answered(arbitrary, prefix, overlay)]
        probes += derive_probes(_list_rules(), arbitrary, prefix, overlay)
        distinct = list(dict.fromkeys(probes))[:MAX_PROBES]
        fates = trace_probes(host.overlay.name, distinct, self._write_frames)
        return "" if any(each.has_passed for each in fates) else fates[0].rule


def _repeat_answered(base: Probe, prefix: Network, overlay: Collection[Network]) -> Iterator[Probe]:
    """Yield a probe for each of the clients' connections that has recently worked."""
    for flow, _ in conntrack.iter_entries(build_hints([prefix])):
        client, server = ip_address(flow.original.source), ip_address(flow.original.destination)
        is_routed = server in prefix and any(client in each for each in overlay)
        if is_routed and flow.has_reply and flow.protocol in _PROTOCOLS:
            port = flow.original.destination_port
            yield Probe(client, server, _PROTOCOLS[flow.protocol], port, base.mac)


def _list_rules() -> str:
    backends = iptables.list_backends(nftables.list_tables())
    return run_program("nft", "list", "ruleset") + "".join(each.run("-S") for each in backends)


def derive_probes(
    rules: str, base: Probe, prefix: Network, overlay: Collection[Network]
) -> Iterator[Probe]:
    """Yield ``base`` with the port and the addresses of each listed rule that accepts packets."""
    for line in (each for each in rules.lower().splitlines() if "accept" in each):
        probe = base._replace(protocol="udp" if "udp" in line else "tcp")
        if port := _PORT.search(line):
            probe = probe._replace(port=int(port[1]) & 0xFFFF)
        for text in _NETWORK.findall(line):
            with contextlib.suppress(ValueError):
                network = ip_network(text)
                address = network[network.num_addresses // 2]
                if address in prefix and base.destination not in network:
                    probe = probe._replace(destination=address)
                elif any(address in each for each in overlay) and base.source not in network:
                    probe = probe._replace(source=address)
        yield probe
