"""Finds out what another firewall on the host drops, and reports it with a remedy."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping, Sequence

from meshnet.feature import Node
from meshnet.features.fastpath import FASTPATH, FASTPATH_PORT
from meshnet.features.firewall import DnsUsage, provide_dns_usage
from meshnet.features.firewall.remedies import (
    DNS,
    ROUTED,
    Needs,
    Remedy,
    build_manager_remedy,
    build_plain_remedy,
)
from meshnet.features.firewall.service import FirewallService
from meshnet.features.firewall.verdicts import Count, Path, Verdicts
from meshnet.features.ipam import IPV6_RANGE, service_of
from meshnet.features.workers import WORKERS
from meshnet.ids import Network, split_host_port
from meshnet.linux.bridge import is_node_device, list_foreign_ports
from meshnet.linux.firewall import inspection, iptables, nftables
from meshnet.linux.firewall.interfaces import Interfaces
from meshnet.linux.firewall.isolation_rules import NAT
from meshnet.linux.firewall.probes import (
    COUNTER_TABLE,
    POLICY_MARK,
    Target,
    Traffic,
    build_counter_table,
    build_probes,
)
from meshnet.linux.firewall.survey import Survey, survey_firewall
from meshnet.linux.firewall.tables import IP_FAMILIES, Ruleset, build_table_id, is_quotable
from meshnet.linux.links import list_links
from meshnet.troubles import Trouble

# With receive packet steering, another CPU processes a probe after the write has returned.
_PROBE_WAIT_S = 0.005
# A firewall drops everything for a moment while it reloads, and the node opens Docker's rules a
# moment after it has attached a container.
_SETTLE_S = 1.0

_DESCRIPTIONS = {
    Traffic.PEERS: "connections from other hosts",
    Traffic.DNS_UDP: "containers' DNS queries",
    Traffic.DNS_TCP: "containers' DNS queries",
    Traffic.EGRESS: "containers' egress traffic",
    Traffic.REPLIES: "replies to containers",
    Traffic.PUBLISHED: "connections to published ports",
}


class DropDetector:
    """Counts packets before and after the host's firewall, and probes it after each change.

    Its methods block. Only one thread at a time may call `find_troubles`.
    """

    def __init__(self, node: Node, service: FirewallService) -> None:
        self._node = node
        self._service = service
        self._has_policy = False
        self._routes_ipv6 = node.settings[IPV6_RANGE] is not None
        self._dns = node.shared(provide_dns_usage).running or DnsUsage()
        self._ipam = node.shared(service_of)
        self._mesh_port = split_host_port(node.mesh.address, None)[1]
        self._declared: tuple[Interfaces, Sequence[Network]] | None = None
        self._verdicts = Verdicts()
        self._token: object = None
        self._counts: dict[Path, Count] = {}
        self._pending: dict[Path, bytes] = {}
        """The probes that have yet to reach the firewall, for example as the bridge has no port."""
        self._survey: Survey | None = None

    def build_ruleset(self, host: Interfaces, exposed: Sequence[Network]) -> Ruleset:
        """Build the tables of counters for the host's current addresses."""
        self._declared = host, exposed
        self._has_policy = inspection.has_policy_rules(host.overlay.name)
        return Ruleset(tuple(map(build_counter_table, self._list_targets(host))))

    def find_troubles(self) -> list[Trouble]:
        """Return the troubles about the traffic that the host's firewall blocks. Raises OSError."""
        if self._declared is None:
            return []
        host, exposed = self._declared
        self._update_verdicts(host)
        if not self._verdicts.blocked:
            return []
        survey = self._survey = self._survey or survey_firewall()
        blocked = {path for path in self._verdicts.blocked if self._is_needed(path, host, survey)}
        if not blocked:
            return []
        advice, command = _build_remedy(self._build_needs(host, exposed), blocked, survey)
        lasts_s = _SETTLE_S if self._verdicts.has_any_probe_passed else 0.0
        name, traffic = host.overlay.name, {path.traffic for path in blocked}
        firewall, troubles = survey.manager or "the host firewall", []
        if dropped := dict.fromkeys(text for key, text in _DESCRIPTIONS.items() if key in traffic):
            troubles.append(Trouble("host-firewall", f"{firewall} drops {', '.join(dropped)}"))
        if Traffic.BRIDGED in traffic:
            text = f"{firewall} drops packets forwarded from {name} to {name}"
            troubles.append(Trouble("bridge-filtered", text))
        return [
            each.replaced(about=name, advice=advice, command=command, lasts_s=lasts_s)
            for each in troubles
        ]

    def _update_verdicts(self, host: Interfaces) -> None:
        targets, verdicts = list(self._list_targets(host)), self._verdicts
        state = self._service.read_revision(), inspection.read_change_token(host.overlay)
        token = state, targets, host.uplinks
        before, self._counts = self._counts, _read_counts(targets)
        increases = _subtract(self._counts, before)
        if token != self._token:
            # The old rules may have caused the drops since the last check.
            verdicts.record_traffic({path: each for path, each in increases.items() if each.passed})
            paths = (Path(target.version, traffic) for target in targets for traffic in Traffic)
            verdicts.record_change({path for path in paths if _is_filtered(path, host)})
            self._token, self._survey, self._pending = token, None, _build_frames(host, targets)
        else:
            verdicts.record_traffic(increases)
        # Without its table, nothing would stop a probe.
        frames = {path: frame for path, frame in self._pending.items() if path in self._counts}
        if frames and (port := self._node.mesh.port) is not None:
            port.write_frames(frames.values())
            time.sleep(_PROBE_WAIT_S)
            after = {path: each for path, each in _read_counts(targets).items() if path in frames}
            probed = _subtract(after, self._counts)
            verdicts.record_probes(probed)
            self._counts |= after
            for path in (path for path, count in probed.items() if count.entered):
                del self._pending[path]

    def _is_needed(self, path: Path, host: Interfaces, survey: Survey) -> bool:
        """Return True if a blocked path matters now, or will with a known firewall's defaults."""
        if path.traffic is Traffic.BRIDGED:
            return bool(list_foreign_ports(host.overlay, list_links()))
        if path.traffic in ROUTED:
            # Docker's policy drops these packets until the node routes for a container.
            family = IP_FAMILIES[path.version if self._routes_ipv6 else 4]
            is_routing = build_table_id(family, NAT, host.overlay.name) in survey.tables
            if path.traffic is Traffic.EGRESS:  # Subnet routes and exposure have that table too.
                is_routing = bool(self._service.outcome and self._service.outcome.has_egress)
            return is_routing or (bool(survey.manager) and not survey.has_docker_policy(4))
        return bool(survey.manager) or (path.traffic in DNS and self._dns.is_enabled)

    def _list_targets(self, host: Interfaces) -> Iterator[Target]:
        if not is_quotable(host.overlay.name):
            return
        ports = min(self._list_dns_ports(host), default=0), self._mesh_port
        for version in IP_FAMILIES:
            address = next((each for each in host.addresses if each.version == version), None)
            if address is not None or version == 4:
                name, mac = host.overlay.name, host.overlay.mac
                yield Target(version, name, mac, address, *ports, self._has_policy)

    def _list_dns_ports(self, host: Interfaces) -> list[int]:
        """Return the ports on which the DNS server listens for the bridge's containers."""
        own = {each.ip for each in host.addresses}
        if host.overlay.kind != "bridge":
            return []
        return sorted(
            {
                port
                for address, port in self._dns.listen
                if address is None or address.is_unspecified or address in own
            }
        )

    def _build_needs(self, host: Interfaces, exposed: Sequence[Network]) -> Needs:
        settings, port, ipam = self._node.settings, self._mesh_port, self._ipam.running
        has_bridge = host.overlay.kind == "bridge"
        has_fast_path = has_bridge and settings[FASTPATH] != "off"
        after_workers = port + settings[WORKERS]
        udp_ports = [range(port, after_workers)]
        if has_fast_path and (tunnel := settings[FASTPATH_PORT] or after_workers) != after_workers:
            udp_ports.append(range(tunnel, tunnel + 1))
        elif has_fast_path:
            udp_ports = [range(port, after_workers + 1)]
        # The kernel hides a new IPv6 address for a moment, and the command must cover it too.
        addresses = (*host.addresses, *(ipam.host.all if ipam is not None else ()))
        return Needs(
            tcp_port=port,
            udp_ports=udp_ports,
            has_esp=has_fast_path,
            dns_ports=self._list_dns_ports(host),
            bridge=host.overlay.name if has_bridge else "",
            is_shared=has_bridge and not is_node_device(host.overlay),
            networks=sorted({each.network for each in addresses}, key=lambda n: (n.version, n)),
            uplinks=list(filter(is_quotable, host.uplinks.default)),
            exposed=exposed,
            routes_ipv6=self._routes_ipv6,
        )


def _build_remedy(needs: Needs, blocked: Collection[Path], survey: Survey) -> Remedy:
    if survey.manager:
        advice, command = build_manager_remedy(survey.manager, needs)
        if survey.manager == "firewalld" and survey.has_docker_rules(4):
            advice += " Then restart Docker 20.10, whose networks lose their isolation on a reload."
        return Remedy(advice, command)
    legacy_versions = list(filter(iptables.is_legacy_in_use, IP_FAMILIES))
    chains = inspection.list_filter_chains()
    return build_plain_remedy(needs, blocked, survey, chains, legacy_versions)


def _is_filtered(path: Path, host: Interfaces) -> bool:
    is_routed = path.traffic is not Traffic.BRIDGED
    return is_routed or inspection.is_bridge_filtered(host.overlay, path.version)


def _build_frames(host: Interfaces, targets: Sequence[Target]) -> dict[Path, bytes]:
    """Build the probes that matter, and that the host's sysctls and routes let through."""
    if host.overlay.kind != "bridge":
        return {}
    omitted = set()
    if not (host.uplinks.default and inspection.is_forwarding(host.overlay.name)):
        omitted.add(Path(4, Traffic.EGRESS))
    if host.list_networks(4):  # Containers then query the DNS server's IPv4 address.
        omitted |= {Path(6, traffic) for traffic in DNS}
    return {
        path: frame
        for target in targets
        for traffic, frame in build_probes(target)
        if _is_filtered(path := Path(target.version, traffic), host) and path not in omitted
    }


def _read_counts(targets: Sequence[Target]) -> dict[Path, Count]:
    """Return the counters of the targets' tables, omitting missing and outdated tables."""
    counts = {}
    for target in targets:
        table = build_table_id(IP_FAMILIES[target.version], COUNTER_TABLE, target.interface)
        counters = nftables.read_counters(table)
        if POLICY_MARK not in counters and inspection.has_policy_rules(target.interface):
            continue  # The first policy has just arrived, and the table still counts its drops.
        for traffic in Traffic if counters else ():
            early, late = (counters.get(f"{stage}_{traffic}", 0) for stage in ("early", "late"))
            counts[Path(target.version, traffic)] = Count(early, late)
    return counts


def _subtract(after: Mapping[Path, Count], before: Mapping[Path, Count]) -> dict[Path, Count]:
    """Return the increase of each counter, omitting those that were reset."""
    increases = {
        path: Count(count.entered - before[path].entered, count.passed - before[path].passed)
        for path, count in after.items()
        if path in before
    }
    return {path: count for path, count in increases.items() if min(count) >= 0}
