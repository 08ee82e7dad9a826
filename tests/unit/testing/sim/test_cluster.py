"""The simulator's hosts, connections and disks, and its failure reports."""

import os
import subprocess
import sys
from collections.abc import Callable

import pytest

from meshnet.crdt import OrSet
from meshnet.errors import LocalProtocolError
from meshnet.events import DialFailed, LinkLost
from meshnet.testing import (
    BrokenInvariantError,
    Cluster,
    Host,
    Scenario,
    TimeStandsStillError,
    Transport,
    settled,
)
from meshnet.testing.sim.connections import DIAL_TIMEOUT_S
from support.matrix import deep_only
from support.samples import BROADCAST, ethernet, mac


def build_pair(**options: float) -> tuple[Cluster, Host, Host]:
    cluster = Cluster(**options)  # type: ignore[arg-type]
    one, other = cluster.add_many(2)
    other.connect(one)
    cluster.run_until(cluster.meshed, within_s=5.0)
    cluster.run_for(1.0)
    return cluster, one, other


def linked(one: Host, other: Host) -> Callable[[], bool]:
    return lambda: other.name in one.engine.routes() and one.name in other.engine.routes()


# Dials.


def wait_for_dial_failure(cluster: Cluster, one: Host) -> tuple[float, str]:
    start = cluster.now
    cluster.run_until(lambda: bool(one.events_of(DialFailed)), within_s=10.0)
    return cluster.now - start, one.events_of(DialFailed)[0].reason


@pytest.mark.parametrize("one_way", [True, False])
@pytest.mark.parametrize("there", [True, False])
def test_dial_over_cut_path_times_out(one_way: bool, there: bool) -> None:
    cluster = Cluster()
    one, other = cluster.add_many(2)
    cluster.cut(*((one, other) if there else (other, one)), one_way=one_way)
    one.connect(other)
    after_s, reason = wait_for_dial_failure(cluster, one)
    assert round(after_s, 2) == DIAL_TIMEOUT_S
    assert "timed out" in reason


def test_dial_is_refused_by_dead_process_and_times_out_on_dead_machine() -> None:
    for silent, expected in ((False, "refused"), (True, "timed out")):
        cluster = Cluster()
        one, other = cluster.add_many(2)
        other.crash(silent=silent)
        one.connect(other)
        after_s, reason = wait_for_dial_failure(cluster, one)
        assert expected in reason
        assert (after_s < 0.1) is not silent


def test_dial_succeeds_if_path_reopens_before_timeout() -> None:
    cluster = Cluster()
    one, other = cluster.add_many(2)
    cluster.cut(one, other)
    one.connect(other)
    cluster.run_for(0.5)
    cluster.mend()
    cluster.run_until(linked(one, other), within_s=1.0)
    assert one.events_of(DialFailed) == []


# Connections.


def test_link_survives_short_cut() -> None:
    cluster, one, other = build_pair()
    cluster.cut(one, other, only=Transport.TCP)
    cluster.run_for(8.0)
    cluster.mend()
    cluster.run_for(30.0)
    assert one.events_of(LinkLost) == other.events_of(LinkLost) == []


def test_reset_closes_link_at_both_ends() -> None:
    cluster, one, other = build_pair()
    cluster.reset(one, other)
    for host in (one, other):
        assert [event.reason for event in host.events_of(LinkLost)] == ["connection reset"]
    cluster.run_until(linked(one, other), within_s=5.0)


def test_process_crash_resets_links_but_machine_crash_does_not() -> None:
    for silent in (False, True):
        cluster, one, other = build_pair()
        other.crash(silent=silent)
        cluster.run_for(1.0)
        assert bool(one.events_of(LinkLost)) is not silent


def test_partition_leaves_other_paths_open() -> None:
    cluster = Cluster()
    hosts = cluster.add_many(3)
    cluster.partition(hosts[:1])
    hosts[1].connect(hosts[0])
    hosts[2].connect(hosts[1])
    cluster.run_for(5.0)
    assert hosts[0].peers == set()
    assert hosts[1].peers == {hosts[2].name}
    cluster.mend(hosts[0], hosts[1])
    cluster.run_until(cluster.meshed, within_s=10.0)


def test_partition_applies_to_hosts_added_later() -> None:
    cluster = Cluster()
    inside, outside = cluster.add_many(2)
    cluster.partition([inside])
    late = cluster.add("late")
    late.connect(inside)
    late.connect(outside)
    cluster.run_for(5.0)
    assert late.peers == {outside.name}
    cluster.mend()
    cluster.run_until(cluster.meshed, within_s=20.0)


def test_fault_requires_two_hosts_or_none() -> None:
    cluster, one, _ = build_pair()
    with pytest.raises(ValueError, match="two hosts, or none"):
        cluster.impair(one, loss=1.0)
    with pytest.raises(ValueError, match="two hosts, or none"):
        cluster.mend(one)
    cluster.impair(loss=1.0)
    cluster.run_until(lambda: not cluster.meshed(), within_s=30.0)


def test_crashed_host_rejects_operations() -> None:
    cluster, one, other = build_pair()
    opened = other.channel("things", OrSet)
    frame = ethernet(BROADCAST, mac(1))
    for silent in (False, True):
        other.crash(silent=silent)
        before = len(cluster.trace)
        for act in (
            lambda: other.send(frame),
            lambda: other.update(opened, OrSet.add, "late"),
            other.stop,
        ):
            with pytest.raises(LocalProtocolError, match="host2 is down"):
                act()
        assert len(cluster.trace) == before
        assert other.reachable is not silent
    assert settled(cluster) is False, "a session with the dead peer remains"
    one.crash()
    assert settled(cluster), "a cluster without running hosts is trivially converged"


def test_target_added_while_down_is_dialled_after_start() -> None:
    cluster = Cluster()
    one, other = cluster.add_many(2)
    other.crash()
    other.connect(one)
    cluster.run_for(5.0)
    assert one.peers == set()
    other.start()
    cluster.run_until(cluster.meshed, within_s=5.0)


# Disks.


def test_host_that_loses_its_disk_becomes_a_new_peer() -> None:
    cluster, one, other = build_pair()
    before = other.name
    other.lose_disk()
    assert other.name != before
    cluster.run_until(cluster.meshed, within_s=20.0)
    assert one.peers == {other.name}


def test_restart_increments_generation_and_keeps_name() -> None:
    cluster, _, other = build_pair()
    name, generation = other.name, other.engine.config.generation
    other.restart()
    assert (other.name, other.engine.config.generation) == (name, generation + 1)
    cluster.run_until(cluster.meshed, within_s=5.0)


# Determinism.

_DIGEST = "from meshnet.testing import Scenario; print(Scenario({seed}, peers=5).run().digest)"


def compute_digest_in_subprocess(seed: int, hashes: int) -> str:
    """Return the scenario's digest from a subprocess, whose hash seed changes set order."""
    environment = os.environ | {
        "PYTHONHASHSEED": str(hashes),
        "PYTHONPATH": os.pathsep.join(sys.path),
    }
    done = subprocess.run(
        [sys.executable, "-c", _DIGEST.format(seed=seed)],
        capture_output=True,
        text=True,
        check=True,
        env=environment,
    )
    return done.stdout.strip()


@deep_only
@pytest.mark.slow
def test_scenario_is_deterministic_across_processes() -> None:
    scenario = Scenario(4, peers=5)
    digest = scenario.run().digest
    assert scenario.cluster.trace.faults
    assert {compute_digest_in_subprocess(4, 1), compute_digest_in_subprocess(4, 2)} == {digest}
    assert Scenario(5, peers=5).run().digest != digest


# Failures.


def capture_failure(cluster: Cluster) -> str:
    with pytest.raises(AssertionError) as caught:
        cluster.run_until(lambda: False, within_s=0.5)
    return "\n".join([str(caught.value), *caught.value.__notes__])


def test_failure_shows_state_packets_and_replay_command() -> None:
    cluster, one, other = build_pair(seed=7)
    one.send(ethernet(BROADCAST, mac(1)))
    report = capture_failure(cluster)
    assert "within 0.5 s" in report
    assert "seed 7 " in report
    # The replay command names this test.
    assert "replay: pytest '" in report
    assert "::test_failure_shows_state_packets_and_replay_command'" in report
    assert f"{one.nickname}: established {other.nickname}" in report
    assert f"{one.nickname} > {other.nickname}  udp DATA index " in report
    assert len(report.splitlines()) < 60


def test_replay_command_outside_pytest_is_the_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTEST_CURRENT_TEST")
    assert "replay: Cluster(seed=9)" in capture_failure(Cluster(seed=9))
    assert "replay: run it again" in capture_failure(Cluster(replay="run it again"))


def test_engine_exception_is_annotated_with_packets() -> None:
    cluster, _, other = build_pair()

    def broken(now: float) -> None:
        raise RuntimeError("a bug")

    other.engine.handle_timer = broken  # type: ignore[method-assign]
    with pytest.raises(RuntimeError, match="a bug") as caught:
        cluster.run_for(60.0)
    assert "last packets" in caught.value.__notes__[0]


def test_livelocked_engine_is_detected() -> None:
    cluster, _, other = build_pair()
    other.engine.handle_timer = lambda now: None  # type: ignore[method-assign]
    with pytest.raises(TimeStandsStillError, match=other.nickname):
        cluster.run_for(60.0)


def test_engine_that_reuses_nonces_is_detected() -> None:
    _, one, _ = build_pair()
    for state in one.engine.parts.sessions:
        assert state.current is not None
        state.current.send_counter = 0
    with pytest.raises(BrokenInvariantError, match="twice"):
        one.send(ethernet(BROADCAST, mac(1)))


def test_engine_that_reuses_ephemeral_keys_is_detected() -> None:
    cluster = Cluster()
    one, other = cluster.add_many(2)
    one.engine.links._rng = lambda size_bytes: b"\x05" * size_bytes
    one.connect(other)
    cluster.run_for(0.5)
    cluster.reset(one, other)
    with pytest.raises(BrokenInvariantError, match="ephemeral"):
        cluster.run_for(5.0)
