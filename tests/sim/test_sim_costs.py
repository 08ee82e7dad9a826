"""Link costs are announced rarely but promptly, and both ends of a link agree on them."""

import itertools
from functools import partial
from typing import Any

import pytest

from meshnet.core.engine import routing
from meshnet.core.topology.cost import HOP_COST, CostMeter, parse_cost
from meshnet.core.topology.records import TOPOLOGY, link_key
from meshnet.ids import PeerName
from meshnet.testing import Cluster, Host, Transport, settled
from support.clusters import form_mesh, get_record_head
from support.matrix import deep_only
from support.samples import BROADCAST, ethernet, mac

pytestmark = pytest.mark.slow

TRAFFIC_INTERVAL_S = 0.2


def build_mesh(count: int, *, seed: int = 5, delay_s: float = 0.001) -> list[Host]:
    cluster = Cluster(seed=seed, delay_s=delay_s, keep_packets=100)
    return form_mesh(cluster.add_many(count), within_s=10.0)


def exchange_traffic(one: Host, other: Host, *, for_s: float) -> None:
    """Schedule enough frames in both directions for the session to count as active."""
    clock = one.cluster.clock
    for number in range(round(for_s / TRAFFIC_INTERVAL_S)):
        for source in (one, other):
            frame = ethernet(BROADCAST, mac(1 + (source is other)), number.to_bytes(2, "big") * 25)
            clock.call_after(number * TRAFFIC_INTERVAL_S, partial(source.send, frame))


def get_announced_cost(at: Host, one: Host, other: Host) -> int:
    """Return the cost that ``one`` announces for its link to ``other``, as seen by ``at``."""
    fragment = at.engine.gossip.replica.get(TOPOLOGY, one.name)
    value = fragment.tree.get(link_key(other.name)) if fragment is not None else None
    return parse_cost(value) if value is not None else 0


@deep_only
def test_jitter_on_idle_mesh_causes_no_announcements() -> None:
    hosts = build_mesh(4, delay_s=0.04)
    one, other, third, _ = hosts
    cluster = one.cluster
    # The jitter applies to each direction, so RTTs range from 80 to 160 ms, and from 2 to 3 ms.
    cluster.impair(jitter_s=0.04)
    cluster.impair(one, other, delay_s=0.001, jitter_s=0.0005)
    cluster.impair(one, third, delay_s=0.008, jitter_s=0.008)
    cluster.run_for(600.0)  # Idle peers collect RTT samples slowly.
    before = [get_record_head(host) for host in hosts]
    cluster.run_for(3600.0)
    assert [get_record_head(host) for host in hosts] == before
    assert get_announced_cost(hosts[3], one, other) == HOP_COST
    assert get_announced_cost(hosts[3], other, third) > 5 * HOP_COST


@deep_only(cases=["True-15.5"])
@pytest.mark.parametrize(("traffic", "within_s"), [(True, 15.5), (False, 45.0)])
def test_latency_increase_is_announced_within_15_s(traffic: bool, within_s: float) -> None:
    """An idle path is probed less often, so it takes up to 45 s."""
    one, other, third = build_mesh(3, delay_s=0.0025)
    cluster = one.cluster
    if traffic:
        exchange_traffic(one, other, for_s=400.0)
    cluster.run_for(120.0)
    assert get_announced_cost(third, one, other) < 2 * HOP_COST
    cluster.impair(one, other, delay_s=0.05)
    cluster.run_until(
        lambda: (
            min(get_announced_cost(third, one, other), get_announced_cost(third, other, one))
            > 5 * HOP_COST
        ),
        within_s=within_s,
    )
    cluster.run_for(60.0)
    cluster.restore(one, other)
    cluster.run_until(
        lambda: get_announced_cost(third, one, other) < 2 * HOP_COST, within_s=within_s
    )


def test_20_percent_loss_raises_announced_cost() -> None:
    one, other, third = build_mesh(3)
    cluster = one.cluster
    cluster.run_for(60.0)
    cluster.impair(one, other, loss=0.2)
    cluster.run_until(
        lambda: (
            max(get_announced_cost(third, one, other), get_announced_cost(third, other, one))
            > HOP_COST
        ),
        within_s=60.0,
        every_s=0.5,
    )
    cluster.restore(one, other)
    cluster.run_until(
        lambda: (
            get_announced_cost(third, one, other)
            == get_announced_cost(third, other, one)
            == HOP_COST
        ),
        within_s=600.0,
        every_s=1.0,
    )


def test_link_without_udp_costs_more() -> None:
    cluster = Cluster(seed=2)
    one, other, third = cluster.add_many(3)
    cluster.cut(one, other, only=Transport.UDP)
    other.connect(one)
    third.connect(one)
    cluster.run_until(cluster.meshed, within_s=20.0)
    cluster.run_until(lambda: get_announced_cost(third, one, other) > 3 * HOP_COST, within_s=45.0)
    assert get_announced_cost(third, one, third) == HOP_COST


def build_diamond(*, seed: int = 3) -> tuple[Host, Host, Host, Host]:
    """Return two hosts that are connected only via two relays, then the used and the idle relay."""
    cluster = Cluster(seed=seed, keep_packets=100)
    one, other, *relays = cluster.add_many(4)
    cluster.cut(one, other)
    for relay in relays:
        relay.connect(one)
        relay.connect(other)
    cluster.run_until(cluster.meshed, within_s=20.0)
    cluster.run_for(40.0)
    used, idle = sorted(relays, key=lambda relay: one.engine.routes()[other.name].via != relay.name)
    assert used.name == one.engine.routes()[other.name].via
    return one, other, used, idle


def routes_via(relay: Host, *ends: Host) -> bool:
    one, other = ends
    routes = one.engine.routes()[other.name], other.engine.routes()[one.name]
    return all(route.via == relay.name for route in routes) and routes[0].cost == routes[1].cost


@deep_only(cases=["lossy"])
@pytest.mark.parametrize(
    ("impairment", "within_s"),
    [({"delay_s": 0.05}, 15.5), ({"loss": 0.2}, 60.0)],
    ids=["slow", "lossy"],
)
def test_relayed_traffic_moves_off_degraded_relay_without_flapping(
    impairment: dict[str, Any], within_s: float
) -> None:
    one, other, used, idle = build_diamond()
    cluster = one.cluster
    cluster.impair(used, other, **impairment)
    cluster.run_until(lambda: routes_via(idle, one, other), within_s=within_s)
    relayed = used.engine.counters.datagrams_relayed
    # The route does not flap back, although the measurements fluctuate.
    for number in range(300):
        one.send(ethernet(BROADCAST, mac(1), number.to_bytes(2, "big") * 25))
        cluster.run_for(1.0)
        assert routes_via(idle, one, other)
    assert used.engine.counters.datagrams_relayed == relayed
    assert len(other.frames) >= 295


def test_relayed_traffic_does_not_move_without_cost_updates(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(CostMeter, "compute_target_step", lambda self: 0)
    one, other, used, _ = build_diamond()
    one.cluster.impair(used, other, delay_s=0.05)
    one.cluster.run_for(60.0)
    assert routes_via(used, one, other)


def test_only_relayed_traffic_bypasses_slow_link() -> None:
    # A triangle with one slow edge, and a fourth host behind that edge.
    cluster = Cluster(seed=4, keep_packets=100)
    one, relay, slow, behind = cluster.add_many(4)
    cluster.cut(one, behind)
    cluster.cut(relay, behind)
    for host in (relay, slow):
        host.connect(one)
    slow.connect(relay)
    behind.connect(slow)
    cluster.impair(one, slow, delay_s=0.2)
    cluster.run_until(cluster.meshed, within_s=20.0)
    # Traffic to a neighbour goes directly regardless of routes, which also counts as converged.
    cluster.run_until(lambda: settled(cluster), within_s=60.0, every_s=0.5)
    cluster.run_for(60.0)
    assert settled(cluster)
    assert one.engine.routes()[behind.name].via == relay.name
    assert slow.engine.routes()[one.name].via == relay.name


def test_routes_converge_within_200_ms_of_link_change() -> None:
    one, other, used, idle = build_diamond()
    cluster = one.cluster
    used.crash()
    cluster.run_until(lambda: routes_via(idle, one, other), within_s=0.2)


def test_routes_converge_when_computed_incrementally(monkeypatch: pytest.MonkeyPatch) -> None:
    """Routes converge even if each batch processes a single link."""
    monkeypatch.setattr(routing, "LINKS_PER_BATCH", 1)
    one, other, used, idle = build_diamond()
    cluster = one.cluster
    cluster.impair(used, other, delay_s=0.05)
    cluster.run_until(lambda: routes_via(idle, one, other), within_s=15.5)
    idle.crash()
    cluster.run_until(lambda: routes_via(used, one, other), within_s=0.2)
    cluster.run_until(lambda: settled(cluster), within_s=60.0, every_s=0.1)


def get_tree_children(at: Host, source: Host) -> tuple[PeerName, ...] | None:
    found = at.engine.parts.router.tree_children(source.name, at.cluster.now)
    at.drain()
    return found


def test_broadcast_tree_is_computed_on_demand_and_after_changes() -> None:
    hosts = build_mesh(6)
    cluster, source = hosts[0].cluster, hosts[0]
    cluster.run_for(3.0)
    assert [get_tree_children(host, source) for host in hosts] == [None] * 6
    cluster.run_for(0.1)
    known = [get_tree_children(host, source) or () for host in hosts]
    assert sorted(itertools.chain(*known)) == sorted(host.name for host in hosts[1:])
    # A departing peer does not make the others fall back to flooding.
    hosts[5].stop()
    cluster.run_for(0.2)
    known = [get_tree_children(host, source) or () for host in hosts[:5]]
    assert sorted(itertools.chain(*known)) == sorted(host.name for host in hosts[1:5])
    # An unused tree is evicted.
    cluster.run_for(100.0)
    assert get_tree_children(source, source) is None


def test_link_ends_route_by_announced_cost() -> None:
    """Otherwise frames loop: the ends avoid the link via a third peer, which routes over it."""
    one, other, third = build_mesh(3)
    cluster = one.cluster
    cluster.impair(one, third, delay_s=0.3)
    cluster.impair(other, third, delay_s=0.3)
    exchange_traffic(one, other, for_s=150.0)
    cluster.run_for(60.0)
    cluster.impair(one, other, delay_s=0.02)
    differed = 0
    for _ in range(800):
        cluster.run_for(0.1)
        announced = max(
            get_announced_cost(third, one, other), get_announced_cost(third, other, one)
        )
        differed += one.engine.routes()[other.name].cost != announced
    assert announced > 5 * HOP_COST
    assert differed <= 10, f"for {differed / 10} s"
