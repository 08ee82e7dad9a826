"""Peers keep the original of a cloned identity while it answers, and still accept its restarts."""

import pytest

from meshnet.core.engine.diagnostics import find_troubles
from meshnet.core.engine.link_handler import CHALLENGE_TIMEOUT_S
from meshnet.core.engine.symptoms import Symptoms
from meshnet.core.topology.records import TOPOLOGY
from meshnet.events import LinkLost, SessionLost
from meshnet.testing import Cluster, Host
from support.clusters import form_mesh


def form_chain(cluster: Cluster) -> list[Host]:
    """Return the original, its neighbour, and a host that has only a route to the original."""
    hosts = [cluster.add(name, discovery=False) for name in ("original", "near", "far")]
    hosts[0].connect(hosts[1])
    hosts[2].connect(hosts[1])
    cluster.run_for(5)
    return hosts


def add_clone(original: Host) -> Host:
    incarnation = original.engine.config.incarnation + 9
    clone = original.cluster.add(original.nickname, incarnation=incarnation, generation=9)
    assert clone.name == original.name
    return clone


def list_conflicts(host: Host) -> list[str]:
    symptoms, now = Symptoms(), host.cluster.now
    for event in host.events:
        symptoms.record(event, now)
    troubles = find_troubles(host.engine.parts, symptoms, now)
    return [each.about for each in troubles if each.id == "identity-conflict"]


def assert_kept(original: Host, *peers: Host) -> None:
    assert not original.engine.local_state.superseded_counts
    for peer in peers:
        assert peer.engine.parts.records[original.name].life == original.engine.config.life
        fragment = peer.engine.gossip.replica.get(TOPOLOGY, original.name)
        assert fragment.head.incarnation == original.engine.config.incarnation


@pytest.mark.parametrize("is_dialled", [False, True], ids=["dials", "is dialled"])
@pytest.mark.parametrize("contact", [1, 2], ids=["neighbour", "other peer"])
def test_restarting_clone_never_disturbs_the_original(contact: int, is_dialled: bool) -> None:
    cluster = Cluster()
    original, *peers = hosts = form_chain(cluster)
    clone = add_clone(original)
    for _ in range(3):
        clone.restart()
        if is_dialled:
            hosts[contact].connect(clone)
        else:
            clone.connect(hosts[contact])
        cluster.run_for(4)
        assert list_conflicts(clone) == list_conflicts(hosts[contact]) == [str(original.name)]
    assert_kept(original, *peers)
    assert not any(host.events_of(SessionLost) or host.events_of(LinkLost) for host in hosts)


def test_restarted_peer_keeps_the_original_although_the_clone_connects_first() -> None:
    cluster = Cluster()
    original, near, far = form_chain(cluster)
    cluster.run_for(70)  # Peer records are stored lazily.
    original.pause_for(0.5)
    near.restart()
    add_clone(original).connect(near)
    near.connect(original)
    cluster.run_for(10)
    assert_kept(original, near, far)


def test_known_clone_is_accepted_after_a_failure_but_not_during_a_stall() -> None:
    cluster = Cluster()
    original, near, far = form_chain(cluster)
    cluster.run_for(60)
    clone = add_clone(original)
    clone.connect(near)
    cluster.run_for(1)
    original.pause_for(CHALLENGE_TIMEOUT_S + 0.3)
    clone.connect(near)
    cluster.run_for(5)
    assert_kept(original, near, far)
    original.crash(silent=True)
    cluster.run_until(lambda: far.name in clone.reached, within_s=60)
    assert not list_conflicts(clone)


@pytest.mark.parametrize("contact", [1, 2], ids=["neighbour", "other peer"])
def test_restore_on_new_hardware_waits_for_one_challenge(contact: int) -> None:
    cluster = Cluster()
    original, *_ = hosts = form_chain(cluster)
    original.crash(silent=True)
    restored = add_clone(original)
    restored.connect(hosts[contact])
    cluster.run_until(lambda: bool(restored.peers), within_s=CHALLENGE_TIMEOUT_S + 0.5)
    assert not list_conflicts(hosts[contact])


@pytest.mark.parametrize("silent", [False, True], ids=["crash", "power loss"])
def test_reboot_does_not_wait_for_the_timeout(silent: bool) -> None:
    cluster = Cluster()
    *peers, host = form_mesh(cluster.add_many(3), within_s=10)
    cluster.run_for(2)
    host.crash(silent=silent)
    host.start()
    cluster.run_until(lambda: bool(host.peers), within_s=0.5)
    cluster.run_for(5)
    assert not any(map(list_conflicts, peers))


@pytest.mark.slow
def test_peer_without_a_session_challenges_on_demand() -> None:
    cluster = Cluster(config={"degree": 4})
    *peers, original = form_mesh(cluster.add_many(9), within_s=60, every_s=0.5)
    cluster.run_for(31)
    assert any(peer.engine.parts.sessions.get_state(original.name) is None for peer in peers)
    clone = add_clone(original)
    for peer in peers:
        clone.connect(peer)
    cluster.run_for(5)
    assert clone.engine.links.is_clone
    assert_kept(original, *peers)


def test_restarted_peer_is_no_clone_while_its_record_is_delayed(monkeypatch) -> None:
    cluster = Cluster()
    original, _, far = form_chain(cluster)
    monkeypatch.setattr(far.engine.gossip, "receive", lambda *_: None)
    original.restart()
    cluster.run_for(2)
    original.connect(far)
    cluster.run_for(5)
    assert not list_conflicts(far)
    assert original.name in far.engine.links.by_peer
