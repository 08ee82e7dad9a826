"""Unreachable peers are listed, removed on lease expiry or on request, and may rejoin later."""

from collections.abc import Callable

import pytest

from meshnet._util.signals import Signal
from meshnet.core.gossip.state.removals import MAX_REMOVALS, pack_removal, sign_removal
from meshnet.core.membership.leases import LEASE_JITTER
from meshnet.core.membership.manager import Membership
from meshnet.core.topology.records import TOPOLOGY
from meshnet.crdt import LwwMap
from meshnet.errors import DropReason, LocalProtocolError
from meshnet.events import PeerDiscovered, PeerRemoved
from meshnet.ids import PeerName, network_id
from meshnet.report import GoneReport
from meshnet.testing import Cluster, Host
from meshnet.wire.messages import MessageType
from support.clusters import form_mesh, have_same_state, remove_peer
from support.matrix import deep_only, seeds
from support.samples import BROADCAST, ethernet, mac

LEASE_S = 600.0


def build_cluster(count: int, seed: int = 1, *, lease_s: float | None = LEASE_S) -> Cluster:
    cluster = Cluster(seed=seed)
    hosts = [cluster.add(f"host{number}", peer_lease_s=lease_s) for number in range(count)]
    form_mesh(hosts, within_s=5.0, settle_s=2.0)
    return cluster


def get_gone_report(at: Host, peer: Host) -> GoneReport | None:
    rows = at.engine.reports.peers(at.cluster.now)
    [row] = [row for row in rows if row["name"] == str(peer.name)]
    return row["gone"]


def has_record(at: Host, peer: Host) -> bool:
    """Return True if ``at`` holds the peer record of ``peer``."""
    rows = at.engine.reports.peers(at.cluster.now)
    return any(row["name"] == str(peer.name) for row in rows)


def is_dialling(at: Host, peer: Host) -> bool:
    targets = at.engine.reports.targets(at.cluster.now)
    return any(row["peer"] == str(peer.name) and not row["given"] for row in targets)


def send_malicious_removal(by: Host, target: PeerName) -> None:
    """Make ``by`` send its neighbours a removal of ``target``, even if that peer is reachable."""
    engine = by.engine
    fragment = engine.gossip.replica.get(TOPOLOGY, target)
    assert fragment is not None
    network = network_id(engine.config.network)
    removal = sign_removal(engine.config.identity, network, TOPOLOGY, fragment.head)
    for peer in sorted(engine.links.by_peer):
        engine.links.send(peer, MessageType.REMOVAL, pack_removal(removal))
    by.drain()


def test_unreachable_peers_are_listed_with_reason_and_duration() -> None:
    cluster = build_cluster(4)
    a, b, stopped, lost = cluster.hosts
    assert get_gone_report(a, lost) is None
    stopped.stop()
    lost.crash(silent=True)
    cluster.run_for(60.0)
    stopped_report, lost_report = get_gone_report(a, stopped), get_gone_report(a, lost)
    assert stopped_report is not None
    assert lost_report is not None
    assert (stopped_report["reason"], lost_report["reason"]) == ("goodbye", "lost")
    assert stopped_report["for_s"] == pytest.approx(60.0, abs=1.0)
    assert 30.0 <= lost_report["for_s"] <= 60.0
    left_s = lost_report["forgotten_in_s"]
    assert left_s is not None
    assert LEASE_S <= left_s + lost_report["for_s"] <= LEASE_S * (1 + LEASE_JITTER)
    # A restarted peer has never seen the lost one, but still knows of the graceful shutdown.
    b.stop()
    b.start()
    cluster.run_for(5.0)
    unseen, still = get_gone_report(b, lost), get_gone_report(b, stopped)
    assert unseen is not None
    assert still is not None
    assert (unseen["reason"], still["reason"]) == ("not_seen", "goodbye")
    lost.start()
    cluster.run_for(5.0)
    assert get_gone_report(a, lost) is None


@pytest.mark.slow
def test_peer_is_durably_removed_everywhere_when_lease_expires() -> None:
    cluster = build_cluster(5)
    *rest, lost = cluster.hosts
    lost.crash(silent=True)
    cluster.run_for(LEASE_S - 1.0)
    assert all(has_record(host, lost) and is_dialling(host, lost) for host in rest)
    cluster.run_for(LEASE_S * LEASE_JITTER + 90.0)
    assert not any(has_record(host, lost) or is_dialling(host, lost) for host in rest)
    assert have_same_state(rest)
    for host in rest:
        [removed] = host.events_of(PeerRemoved)
        assert (removed.peer, removed.nickname) == (lost.name, lost.nickname)
    # One peer issued the removal, or two did so concurrently.
    assert len({host.events_of(PeerRemoved)[0].by for host in rest}) <= 2
    cluster.run_for(40.0)
    for host in rest:
        host.restart()
    cluster.run_until(lambda: all(len(host.peers) == 3 for host in rest), within_s=10.0)
    assert not any(has_record(host, lost) for host in rest)


def test_lease_expires_across_frequent_restarts() -> None:
    cluster = build_cluster(3)
    *rest, lost = cluster.hosts
    lost.crash(silent=True)
    for _ in range(4):
        cluster.run_for(LEASE_S / 5)
        for host in rest:
            host.stop()
        cluster.run_for(1.0)
        for host in rest:
            host.start()
    cluster.run_for(LEASE_S / 10)
    assert all(has_record(host, lost) for host in rest)
    cluster.run_for(LEASE_S / 5 + 60.0)
    assert not any(has_record(host, lost) for host in rest)


@pytest.mark.slow
def test_peer_is_never_removed_without_lease() -> None:
    cluster = build_cluster(3, lease_s=None)
    a, b, lost = cluster.hosts
    lost.crash(silent=True)
    cluster.run_for(5 * LEASE_S)
    left = get_gone_report(a, lost)
    assert left is not None
    assert left["forgotten_in_s"] is None
    assert has_record(b, lost)


def test_removal_propagates_immediately_and_keeps_user_data() -> None:
    cluster = build_cluster(6)
    a, *rest, lost = cluster.hosts
    names = lost.channel("names", LwwMap)
    lost.update(names, LwwMap.put, "www", b"10.32.0.5")
    cluster.run_for(1.0)
    lost.crash()
    cluster.run_for(10.0)
    assert remove_peer(a, lost.name) > 0
    cluster.run_for(1.0)
    assert not any(has_record(host, lost) or is_dialling(host, lost) for host in (a, *rest))
    assert a.channel("names", LwwMap).value.get("www") == b"10.32.0.5"
    assert remove_peer(a, lost.name) == 0, "a repeated removal must find no entries"
    opened = rest[0].channel("names", LwwMap)
    assert remove_peer(a, lost.name, data=True) == 1
    cluster.run_for(15.0)
    assert opened.value.get("www") is None
    assert have_same_state([a, *rest])


def test_killed_idle_peer_is_removable_within_a_second() -> None:
    """This also holds for a sole neighbour, whose failure no other peer can report."""
    cluster = build_cluster(3)
    hub, one, other = cluster.hosts
    cluster.cut(one, other)
    cluster.run_for(30.0)
    hub.crash()
    cluster.run_for(1.2)
    for host in (one, other):
        assert get_gone_report(host, hub) is not None
        assert hub.name not in host.peers
    assert remove_peer(one, hub.name) > 0


def test_reachable_peer_cannot_be_removed() -> None:
    cluster = build_cluster(3)
    a, b, c = cluster.hosts
    # This includes a peer that is reachable only through a relay.
    cluster.cut(a, c)
    cluster.run_until(lambda: c.name not in a.engine.links.by_peer, within_s=60.0)
    cluster.run_for(1.0)
    for name in (b.name, c.name, a.name):
        with pytest.raises(LocalProtocolError, match="still reachable"):
            remove_peer(a, name)


@pytest.mark.slow
def test_partitioned_peers_apply_removal_after_healing() -> None:
    cluster = build_cluster(5)
    a, b, c, d, lost = cluster.hosts
    lost.crash(silent=True)
    cluster.run_for(60.0)
    cluster.partition([c, d])
    cluster.run_for(60.0)
    remove_peer(a, lost.name)
    cluster.run_for(5.0)
    assert not has_record(b, lost)
    assert has_record(c, lost)
    cluster.mend()
    cluster.run_until(
        lambda: all(len(host.peers) == 3 for host in (a, b, c, d)), within_s=30.0, every_s=0.1
    )
    cluster.run_for(30.0)
    assert not any(has_record(host, lost) for host in (a, b, c, d))
    assert have_same_state([a, b, c, d])


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1))
def test_concurrent_removals_across_partition_converge(seed: int) -> None:
    cluster = build_cluster(6, seed)
    a, b, c, d, one, other = cluster.hosts
    one.crash(silent=True)
    other.crash(silent=True)
    cluster.run_for(60.0)
    cluster.partition([c, d])
    cluster.run_for(60.0)
    remove_peer(a, one.name)
    remove_peer(b, one.name)
    remove_peer(c, one.name)
    remove_peer(d, other.name)
    cluster.mend()
    cluster.run_for(60.0)
    assert not any(has_record(host, lost) for host in (a, b, c, d) for lost in (one, other))
    assert have_same_state([a, b, c, d])


def rejoin_by_restart(lost: Host) -> None:
    lost.start()


def rejoin_by_healing_partition(lost: Host) -> None:
    lost.cluster.mend()


@pytest.mark.slow
@pytest.mark.parametrize("back", [rejoin_by_restart, rejoin_by_healing_partition])
def test_removed_peer_rejoins_with_all_its_data(
    back: Callable[[Host], None],
) -> None:
    cluster = build_cluster(4)
    a, b, c, lost = cluster.hosts
    names = lost.channel("names", LwwMap)
    lost.update(names, LwwMap.put, "www", b"10.32.0.5")
    cluster.run_for(1.0)
    if back is rejoin_by_restart:
        lost.crash(silent=True)
    else:
        cluster.partition([lost])
    cluster.run_for(60.0)
    assert remove_peer(a, lost.name, data=True) > 1
    cluster.run_for(1.0)
    back(lost)
    cluster.run_until(cluster.meshed, within_s=10.0)
    cluster.run_for(15.0)
    assert all(get_gone_report(host, lost) is None for host in (a, b, c))
    assert have_same_state(cluster.hosts)
    for host in cluster.hosts:
        opened = host.channel("names", LwwMap)
        assert opened.value.get("www") == b"10.32.0.5"


def test_peer_that_returns_during_its_removal_is_kept() -> None:
    cluster = build_cluster(6)
    a, *_, lost = cluster.hosts
    lost.crash(silent=True)
    cluster.run_for(60.0)
    lost.start()
    remove_peer(a, lost.name)
    cluster.run_until(cluster.meshed, within_s=10.0)
    cluster.run_for(15.0)
    assert all(get_gone_report(host, lost) is None for host in cluster.hosts if host is not lost)
    assert have_same_state(cluster.hosts)


def test_old_identity_of_wiped_host_can_be_removed() -> None:
    cluster = build_cluster(3)
    a, b, c = cluster.hosts
    old = c.name
    c.lose_disk()
    cluster.run_until(cluster.meshed, within_s=10.0)
    cluster.run_for(5.0)
    assert c.name != old
    assert remove_peer(a, old) > 0
    cluster.run_for(2.0)
    assert have_same_state([a, b, c])
    assert all(len(host.engine.reports.peers(cluster.now)) == 3 for host in (a, b, c))


def test_malicious_removal_of_reachable_peer_is_dropped() -> None:
    cluster = build_cluster(5)
    a, *rest, victim = cluster.hosts
    before = victim.engine.gossip.replica.get(TOPOLOGY, victim.name)
    for _ in range(20):
        send_malicious_removal(a, victim.name)
        cluster.run_for(0.1)
    cluster.run_for(15.0)
    assert all(get_gone_report(host, victim) is None for host in rest)
    assert victim.engine.gossip.replica.get(TOPOLOGY, victim.name) is before, "no republication"
    assert cluster.meshed()
    assert have_same_state(cluster.hosts)
    for host in rest:
        assert host.engine.counters.drops[DropReason.NOT_GONE] == 20
        assert not host.events_of(PeerRemoved)


def test_removal_flood_removes_each_peer_once_with_bounded_state() -> None:
    cluster = build_cluster(6)
    a, b, c, *lost = cluster.hosts
    for host in lost:
        host.crash(silent=True)
    cluster.run_for(60.0)
    for _ in range(30):
        for host in lost:
            send_malicious_removal(a, host.name)
    cluster.run_for(30.0)
    for host in (b, c):
        assert len(host.events_of(PeerRemoved)) == len(lost)
        assert len(host.engine.gossip.removals) == len(lost) < MAX_REMOVALS
        assert {event.by for event in host.events_of(PeerRemoved)} == {a.name}
    assert have_same_state([a, b, c])


def test_peer_that_leaves_permanently_is_removed_immediately() -> None:
    cluster = build_cluster(4)
    a, b, c, leaving = cluster.hosts
    leaving.engine.leave(cluster.now)
    leaving.drain()
    leaving.crash()
    cluster.run_for(1.0)
    assert not any(has_record(host, leaving) or is_dialling(host, leaving) for host in (a, b, c))
    assert all(host.events_of(PeerRemoved)[0].by == leaving.name for host in (a, b, c))
    assert have_same_state([a, b, c])
    # The peer is accepted again even with its state restored from a backup.
    leaving.set_back()
    cluster.run_until(cluster.meshed, within_s=20.0)
    cluster.run_for(15.0)
    assert have_same_state(cluster.hosts)
    assert all(leaving.name in {e.peer for e in host.events_of(PeerDiscovered)} for host in (a, b))


@pytest.mark.slow
def test_peer_is_kept_if_lease_expiry_is_disabled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Membership, "expire_leases", lambda self, now: None)
    cluster = build_cluster(3)
    a, _, lost = cluster.hosts
    lost.crash(silent=True)
    cluster.run_for(2 * LEASE_S)
    assert has_record(a, lost)


@pytest.mark.slow
def test_lease_expiry_waits_for_removal_hook() -> None:
    cluster = build_cluster(4)
    *rest, lost = cluster.hosts
    expired: dict[PeerName, list[PeerName]] = {host.name: [] for host in rest}
    for host in rest:
        host.engine.membership.on_lease_expired = Signal([expired[host.name].append])
    lost.crash(silent=True)
    cluster.run_for(LEASE_S * (1 + LEASE_JITTER) + 150.0)
    assert all(has_record(host, lost) for host in rest)
    for hook_calls in expired.values():
        assert set(hook_calls) == {lost.name}
        assert len(hook_calls) > 1, "the hook must be retried until the peer is removed"
    # All hosts remove the peer concurrently.
    for host in rest:
        assert host.engine.entries_to_remove(lost.name) == remove_peer(host, lost.name) > 0
    cluster.run_for(2.0)
    assert not any(has_record(host, lost) for host in rest)
    assert [len(host.events_of(PeerRemoved)) for host in rest] == [1, 1, 1]
    assert have_same_state(rest)


def test_removal_from_one_channel_propagates_and_spares_others() -> None:
    cluster = build_cluster(4)
    *rest, lost = cluster.hosts
    for host in cluster.hosts:
        for name in ("names", "notes"):
            channel = host.channel(name, LwwMap)
            host.update(channel, LwwMap.put, host.nickname, b"here")
    cluster.run_for(2.0)
    a, *others = rest
    names = a.channel("names", LwwMap)
    with pytest.raises(LocalProtocolError, match="still reachable"):
        a.engine.let_go(names, lost.name, cluster.now)
    lost.crash(silent=True)
    cluster.run_for(60.0)
    assert remove_peer(a, lost.name) > 0
    assert a.engine.let_go(names, lost.name, cluster.now) == 1
    a.drain()
    assert a.engine.let_go(names, lost.name, cluster.now) == 0
    cluster.run_for(15.0)
    for host in rest:
        assert lost.nickname not in host.channel("names", LwwMap).value
        assert lost.nickname in host.channel("notes", LwwMap).value
    assert have_same_state(rest)
    for host in others:
        host.restart()
    cluster.run_for(15.0)
    assert not any(lost.nickname in host.channel("names", LwwMap).value for host in rest)


def leave_permanently(_: Host, leaving: Host) -> None:
    leaving.engine.leave(leaving.cluster.now)
    leaving.drain()
    leaving.crash()


def remove_with_data(at: Host, lost: Host) -> None:
    lost.crash()
    at.cluster.run_for(30.0)
    remove_peer(at, lost.name, data=True)


def wait_for_lease_expiry(at: Host, lost: Host) -> None:
    lost.crash(silent=True)
    at.cluster.run_for(LEASE_S * (1 + LEASE_JITTER) + 90.0)


@pytest.mark.slow
@deep_only(cases=["wait_for_lease_expiry"])
@pytest.mark.parametrize("forget", [leave_permanently, remove_with_data, wait_for_lease_expiry])
def test_peer_removed_event_is_emitted_once(forget: Callable[[Host, Host], None]) -> None:
    cluster = build_cluster(5)
    a, b, partitioned, down, lost = cluster.hosts
    lost.send(ethernet(BROADCAST, mac(5)))
    lost.update(lost.channel("names", LwwMap), LwwMap.put, "www", b"10.32.0.5")
    cluster.run_for(40.0)
    cluster.partition([partitioned])
    down.stop()
    forget(a, lost)
    cluster.run_for(60.0)
    cluster.mend()
    down.start()
    cluster.run_until(
        lambda: all(len(host.peers) == 3 for host in cluster.hosts if host.up), within_s=60.0
    )
    cluster.run_for(60.0)
    for host in (a, b, partitioned, down):
        removed = [event for event in host.events_of(PeerRemoved) if event.channel == TOPOLOGY]
        nicknames = [event.nickname for event in removed if event.peer == lost.name]
        assert nicknames == [lost.nickname]
