"""Fault schedules are reproducible, print as code, and end cleanly; the checks detect errors."""

from collections import Counter

import pytest
from attrs import evolve
from hypothesis import given, settings
from hypothesis import strategies as st

from meshnet.core.switch.switch import Switch, Verdict
from meshnet.crdt import OrSet
from meshnet.testing import (
    BurstLoss,
    Cluster,
    Fault,
    FaultKind,
    Scenario,
    SeededRng,
    draw_faults,
    end_faults,
    schedule,
    settled,
)
from meshnet.testing.sim.convergence import CHANNEL, list_convergence_problems
from meshnet.testing.sim.scenario import check_frames
from meshnet.testing.strategies import fault_schedules
from support.matrix import deep_only
from support.samples import ethernet, mac

EXAMPLES = [
    Fault(FaultKind.IMPAIR, 1.0, 8.0, (0, 1), {"loss": 0.5}),
    Fault(FaultKind.IMPAIR, 1.0, 8.0, (), {"burst_loss": BurstLoss(0.1, 0.1)}),
    Fault(FaultKind.CUT, 1.0, 8.0, (0, 1)),
    Fault(FaultKind.CUT_ONE_WAY, 1.0, 8.0, (0, 1)),
    Fault(FaultKind.CUT_UDP, 1.0, 8.0, (0, 1)),
    Fault(FaultKind.PARTITION, 1.0, 8.0, (0, 1)),
    Fault(FaultKind.RESET, 1.0, 0.0, (0, 1)),
    Fault(FaultKind.CRASH, 1.0, 8.0, (0,)),
    Fault(FaultKind.CRASH_SILENTLY, 1.0, 8.0, (0,)),
    Fault(FaultKind.RESTART, 1.0, 0.0, (0,)),
    Fault(FaultKind.LOSE_DISK, 1.0, 0.0, (0,)),
    Fault(FaultKind.SET_BACK, 1.0, 0.0, (0,)),
    Fault(FaultKind.LEAVE, 1.0, 8.0, (0,)),
    Fault(FaultKind.JOIN, 1.0, 0.0, (0,)),
]


@pytest.mark.parametrize("fault", EXAMPLES, ids=lambda fault: fault.kind.value)
def test_fault_repr_is_valid_python(fault: Fault) -> None:
    assert eval(repr(fault)) == fault


def build_cluster(count: int, seed: int = 1) -> Cluster:
    cluster = Cluster(seed=seed)
    hosts = cluster.add_many(count)
    for host in hosts[1:]:
        host.connect(hosts[0])
    cluster.run_until(lambda: settled(cluster), within_s=10.0, every_s=0.1)
    return cluster


def test_examples_cover_every_fault_kind() -> None:
    assert {fault.kind for fault in EXAMPLES} == set(FaultKind)


@pytest.mark.slow
@pytest.mark.parametrize("fault", EXAMPLES, ids=lambda fault: fault.kind.value)
def test_each_fault_has_an_effect_and_mesh_recovers(fault: Fault) -> None:
    quiet, cluster = build_cluster(3), build_cluster(3)
    schedule(cluster, [fault])
    for one in (quiet, cluster):
        for _ in range(15):
            # Most faults would go unnoticed in an idle mesh.
            one.hosts[1].send(ethernet(mac(99), mac(98)))
            one.run_for(1.0)
    assert quiet.trace.digest != cluster.trace.digest, "the fault had no effect"
    cluster.run_until(lambda: settled(cluster), within_s=60.0, every_s=0.1)
    check_frames(cluster, SeededRng(1))


@pytest.mark.parametrize("fault", EXAMPLES, ids=lambda fault: fault.kind.value)
def test_zero_duration_fault_ends_immediately(fault: Fault) -> None:
    cluster = build_cluster(3)
    schedule(cluster, [evolve(fault, for_s=0.0)])
    cluster.run_for(fault.at_s)
    assert all(host.up for host in cluster.hosts)
    paths = [
        cluster.network.way(one.address, other.address)
        for one in cluster.hosts
        for other in cluster.hosts
        if one is not other
    ]
    assert not any(path.cut for path in paths)
    assert {(path.conditions.loss, path.conditions.burst_loss) for path in paths} == {(0.0, None)}


def test_unconverged_mesh_is_reported() -> None:
    cluster = Cluster()
    one, other = cluster.add_many(2)
    assert list_convergence_problems(cluster)[0] == "host1 has no session with host2"
    assert not settled(cluster)
    other.connect(one)
    cluster.run_until(lambda: settled(cluster), within_s=5.0)
    assert list_convergence_problems(cluster) == []
    other.crash(silent=True)
    assert settled(cluster) is False, "a session with the dead peer remains"


def test_divergent_state_and_wrong_routes_are_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = build_cluster(3)
    one, other, third = cluster.hosts
    cluster.cut(one, other)
    cluster.cut(one, third)
    one.update(one.channel(CHANNEL, OrSet), OrSet.add, "mine")
    cluster.run_for(1.0)
    problems = "\n".join(list_convergence_problems(cluster))
    assert "host2 and host1 hold different fragments" in problems
    assert "host2 and host1 have different values" in problems
    cluster.mend()
    cluster.run_until(lambda: settled(cluster), within_s=60.0, every_s=0.1)
    correct = one.engine.routes()
    suboptimal = {**correct, other.name: correct[other.name]._replace(cost=50, via=third.name)}
    monkeypatch.setattr(one.engine, "routes", lambda: suboptimal)
    problems = "\n".join(list_convergence_problems(cluster))
    assert "host1 has suboptimal routes" in problems
    assert "host1 has an asymmetric route to host2: Route(cost=50" in problems
    looping = {
        **third.engine.routes(),
        other.name: correct[other.name]._replace(via=one.name),
    }
    monkeypatch.setattr(third.engine, "routes", lambda: looping)
    assert "host1 has a routing loop to host2" in "\n".join(list_convergence_problems(cluster))


def test_flooded_unicast_frame_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = build_cluster(3)
    check_frames(cluster, SeededRng(1))
    monkeypatch.setattr(Switch, "lookup", lambda self, mac, now: Verdict.FLOOD)
    with pytest.raises(AssertionError, match="unicast frame reached"):
        check_frames(cluster, SeededRng(2))


def test_lost_acknowledged_write_is_reported() -> None:
    scenario = Scenario(1, peers=3, faults=0)
    scenario.run()
    host = scenario.cluster.hosts[0]
    scenario._written.append((host.name, host.channel(CHANNEL, OrSet), 0, "missing element"))
    with pytest.raises(AssertionError, match="missing element"):
        scenario._check_durability()


def test_drawn_faults_depend_on_seed_but_not_on_count() -> None:
    def draw(count: int, seed: int = 1) -> list[Fault]:
        return draw_faults(SeededRng(seed), hosts=12, count=count, duration_s=20.0, joins=2)

    assert draw(10) == draw(10)
    assert draw(10) != draw(10, seed=2)
    assert all(fault in draw(11) for fault in draw(10))
    assert [fault.at_s for fault in draw(10)] == sorted(fault.at_s for fault in draw(10))
    kinds = Counter(fault.kind for fault in draw(500))
    assert set(kinds) == set(FaultKind)
    assert kinds[FaultKind.JOIN] == 2


def test_end_faults_starts_hosts_and_clears_network() -> None:
    cluster = build_cluster(3)
    hosts = cluster.hosts
    hosts[0].crash(silent=True)
    hosts[1].stop()
    cluster.cut(hosts[0], hosts[1])
    cluster.impair(loss=0.9)
    end_faults(cluster)
    assert all(host.up for host in hosts)
    path = cluster.network.way(hosts[0].address, hosts[1].address)
    assert path.cut == set()
    assert path.conditions.loss == 0.0


@deep_only
@pytest.mark.slow
@given(fault_schedules(hosts=4, duration_s=8.0), st.integers(1, 3))
@settings(max_examples=15)
def test_mesh_converges_after_any_fault_schedule(faults: list[Fault], seed: int) -> None:
    cluster = Cluster(seed=seed)
    hosts = cluster.add_many(4)
    for host in hosts[1:]:
        host.connect(hosts[0])
    schedule(cluster, faults)
    cluster.run_for(8.0)
    end_faults(cluster)
    cluster.run_until(lambda: settled(cluster), within_s=60.0, every_s=0.25)
