"""Deduplicates the traffic flows that hosts report, and attributes them to containers or hosts.

Both hosts of a flow measure it. The host that has sampled longer takes precedence, as it is more
likely to have seen the handshake. The other host's report is used while the first is not sampling,
and for address pairs that the first does not report.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterator, Mapping
from functools import lru_cache
from itertools import product
from typing import NamedTuple

from meshnet.features import dns
from meshnet.features.view.codec import is_flow_key
from meshnet.features.view.facts import HOST, HostFact, TranslationFact
from meshnet.features.view.flow_meter import OUTSIDE
from meshnet.features.view.model.entities import ROUTED, Item, Items, MeshState, filter_facts
from meshnet.features.view.record import RateSeries, sum_series
from meshnet.features.view.series import STEP_S, STEPS, compute_step


class Flow(NamedTuple):
    """A traffic flow from a client to a server, each given by its container's or host's id.

    If the client connects to a VIP, ``service`` is the id of its service.
    """

    client: str
    server: str
    protocol: str
    port: int
    service: str = ""
    service_port: int = 0


class Activity(NamedTuple):
    """A flow's mean bit rate within a window, and the last time at which it had traffic."""

    mean: float
    last: float


Flows = dict[Flow, tuple[float, float]]
"""Bit rates by flow: client to server, and server to client."""


def round_rate(rate: float, count: int = 2) -> int:
    """Round a rate to ``count`` significant digits."""
    return round(float(f"{rate:.{count}g}"))


def sum_rates_by_id(flows: Flows, endpoints: Items) -> Counter[str]:
    """Return the total bit rate of each endpoint (container) and each host, by id."""
    found: Counter[str] = Counter()
    for (client, server, *_), rates in flows.items():
        for id_ in {client, server, endpoints[client]["host"], endpoints[server]["host"]}:
            found[id_] += round(sum(rates))
    return found


def find_translations(state: MeshState, vips: Container[str]) -> dict[str, TranslationFact]:
    """Return the hosts' translations of the ``vips``, by flow key."""
    return {
        fact.flow: fact
        for facts in state.facts.values()
        for fact in filter_facts(TranslationFact, facts.values())
        if fact.vip in vips and is_flow_key(fact.flow)
    }


class _SamplingPeriod(NamedTuple):
    """The period in which a host sampled packets. The host with the lower tuple is preferred."""

    since: float
    peer: str
    until: float


_NEVER = _SamplingPeriod(math.inf, "", -math.inf)
_ALWAYS = _SamplingPeriod(-math.inf, "", math.inf)


class _FlowKey(NamedTuple):
    """A parsed flow key. ``pair`` identifies the two addresses regardless of direction."""

    protocol: str
    client: str
    server: str
    port: int
    pair: str


@lru_cache(maxsize=65536)
def _parse_flow_key(flow: str) -> _FlowKey:
    protocol, client, server, port = flow.split()
    return _FlowKey(protocol, client, server, int(port), " ".join(sorted((client, server))))


class TrafficModel:
    """Computes deduplicated flow rates for one mesh state and the 15 minutes before it."""

    def __init__(self, state: MeshState, services_by_vip: Items) -> None:
        self._state = state
        self._replicas = {
            p: replica for p, replica in state.cluster.replicas.items() if p in state.hosts
        }
        self._periods = {
            # Round to seconds, so that refined clock offsets do not change the precedence.
            peer: _SamplingPeriod(
                round(host.measures_since + replica.clock_offset_s), peer, replica.ended_at
            )
            for peer, replica in self._replicas.items()
            for host in filter_facts(HostFact, [replica.facts.get(HOST)])
            if host.measures_since is not None
        }
        self._underlay = {
            address.rpartition(":")[0].strip("[]")
            for host in state.hosts.values()
            for address in host["underlay"]
        }
        self._translations = {
            _parse_flow_key(flow): (services_by_vip[fact.vip]["id"], fact.port)
            for flow, fact in find_translations(state, services_by_vip).items()
        }
        self._pairs: dict[str, set[str]] = {}
        self._gateways: dict[str, set[str]] = defaultdict(set)
        """By address, the hosts that act as its egress gateway."""
        for peer, replica in self._replicas.items():
            pairs = self._pairs[peer] = {
                _parse_flow_key(flow).pair for flow in (*replica.flows, *replica.rates)
            }
            for pair in pairs:
                if pair.endswith(OUTSIDE):
                    self._gateways[pair.partition(" ")[0]].add(peer)

    def flows(self) -> Flows:
        """Return the bit rates of the traffic flows that are active at the displayed time."""
        found: Flows = {}
        state, released = self._state, self._state.find_released_addresses()
        for peer, replica in self._replicas.items():
            if replica.ended_at <= state.time:
                continue
            step = compute_step(state.time - replica.clock_offset_s)
            rates = replica.rates if state.is_live else replica.get_rates(step)
            for flow, (out, back) in self._filter_flows(peer, rates):
                if flow.client in released or flow.server in released:
                    continue
                client = state.resolve_address(flow.client, peer)
                server = state.resolve_address(flow.server, peer, flow.client)
                override = self._find_override(peer, flow, client, server)
                if not override.since <= state.time < override.until:
                    key = self._build_flow(flow, client, server)
                    # Sum parallel flows, such as IPv4 and IPv6.
                    previous = found.get(key, (0.0, 0.0))
                    found[key] = previous[0] + out, previous[1] + back
        return found

    def find_recent(self, window_s: float) -> dict[Flow, Activity]:
        """Return the flows that had traffic in the window, between their addresses' holders."""
        found: dict[Flow, Activity] = {}
        state = self._state
        for peer, replica in self._replicas.items():
            last = compute_step(state.time - replica.clock_offset_s)
            first = last - round(window_s / STEP_S) + 1
            recent = {key: series for key, series in replica.flows.items() if series.last >= first}
            for flow, series in self._filter_flows(peer, recent):
                client = state.get_holders(flow.client, peer)[-1]
                server = state.get_holders(flow.server, peer, flow.client)[-1]
                since = max(client.since, server.since) - replica.clock_offset_s
                total, step = series.sum_steps(max(first, compute_step(max(since, 0)) + 1), last)
                at = step * STEP_S + replica.clock_offset_s
                override = self._find_override(peer, flow, client.endpoint, server.endpoint)
                if total and not override.since <= at < override.until:
                    key = self._build_flow(flow, client.endpoint, server.endpoint)
                    mean, latest = found.get(key, (0.0, at))
                    found[key] = Activity(mean + total * STEP_S / window_s, max(latest, at))
        return found

    def _build_flow(self, flow: _FlowKey, client: Item, server: Item) -> Flow:
        server = self._find_server(flow, server)
        service = self._translations.get(flow, ("", 0))
        return Flow(client["id"], server["id"], flow.protocol, flow.port, *service)

    def _find_server(self, flow: _FlowKey, holder: Item) -> Item:
        is_dns = flow.port == dns.PORT and holder["kind"] == "host"
        return self._state.ensure_dns_server(holder["host"]) if is_dns else holder

    def series(self, matches: Callable[[Item], bool]) -> list[float]:
        """Return a time series of the total bit rate of flows with an end that ``matches``."""
        total, now = [0.0] * STEPS, self._state.time
        times = [now - back * STEP_S for back in reversed(range(STEPS))]
        for peer, replica in self._replicas.items():
            last = compute_step(now - replica.clock_offset_s)
            if self._state.is_live and replica.ended_at > now:
                last = min(last, replica.step or last)  # The newest step may still be in flight.
            for (since, until, override), group in self._group_series(peer, matches).items():
                steps = [
                    at
                    for at, time in enumerate(times)
                    if since < time <= until and not override.since <= time < override.until
                ]
                sums = sum_series(group, last) if steps else []
                for at in steps:
                    total[at] += sums[at]
        return total

    def _group_series(
        self, peer: str, matches: Callable[[Item], bool]
    ) -> dict[tuple[float, float, _SamplingPeriod], list[RateSeries]]:
        """Group a host's flow rate series by the period in which both ends held their addresses."""
        groups = defaultdict(list)
        get_holders = self._state.get_holders
        for flow, series in self._filter_flows(peer, self._replicas[peer].flows):
            servers = get_holders(flow.server, peer, flow.client)
            holders = product(get_holders(flow.client, peer), servers)
            for client, server in holders:
                if matches(client.endpoint) or matches(self._find_server(flow, server.endpoint)):
                    since, until = max(client.since, server.since), min(client.until, server.until)
                    override = self._find_override(peer, flow, client.endpoint, server.endpoint)
                    groups[since, until, override].append(series)
        return groups

    def _filter_flows[T](self, peer: str, flows: Mapping[str, T]) -> Iterator[tuple[_FlowKey, T]]:
        underlay, is_known = self._underlay, self._state.is_known
        for text, value in flows.items():
            flow = _parse_flow_key(text)
            one, other = flow.client, flow.server
            # A bridge that contains the host's NIC also sees the mesh's own underlay datagrams.
            if one in underlay and other in underlay:
                continue
            # Egress through another host is reported by that gateway, as "outside".
            mesh_address = other if not is_known(one) else one if not is_known(other) else None
            if mesh_address is None or self._gateways.get(mesh_address, set()) <= {peer}:
                yield flow, value

    def _find_override(
        self, peer: str, flow: _FlowKey, client: Item, server: Item
    ) -> _SamplingPeriod:
        """Return the period in which another host's report of a flow overrides that of ``peer``."""
        if peer not in (client["host"], server["host"]):
            return _ALWAYS  # The peer saw the flow only because it was flooded.
        if server["kind"] == ROUTED:  # Only the client's host knows whom it masquerades.
            return _NEVER if peer == client["host"] else self._periods.get(client["host"], _NEVER)
        other = client["host"] if server["host"] == peer else server["host"]
        if OUTSIDE in (flow.client, flow.server) or flow.pair not in self._pairs.get(other, ()):
            return _NEVER
        period = self._periods.get(other, _NEVER)
        return period if period < self._periods.get(peer, _NEVER) else _NEVER
