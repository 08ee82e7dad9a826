"""MAC address announcements between complete engines."""

import pytest

from meshnet.core.gossip.state.replica import Replica
from meshnet.core.membership.mac_table import MAX_MACS_PER_PEER, PUBLISH_INTERVAL_S
from meshnet.core.switch.mac_owners import MACS
from meshnet.core.switch.quarantine import QUARANTINE_S
from meshnet.core.switch.switch import MAC_AGE_S, SWEEP_INTERVAL_S
from meshnet.errors import DropReason
from meshnet.events import LoopSuspected
from meshnet.ids import PeerName
from meshnet.testing import Cluster, Host
from support.samples import BROADCAST, ethernet, mac

ONE, OTHER = mac(1), mac(2)
PROPAGATION_S = 0.1


def mesh(count: int = 3) -> tuple[Cluster, list[Host]]:
    cluster = Cluster()
    hosts = cluster.add_many(count)
    for host in hosts[1:]:
        host.connect(hosts[0])
    cluster.run_until(cluster.meshed, within_s=10)
    cluster.run_for(1.0)
    return cluster, hosts


def get_owner(address: bytes, host: Host) -> PeerName | str | None:
    """Return the owner of ``address`` as seen by ``host``, or "unowned"."""
    owners = host.engine.data_path.switch.owners
    return owners.get(address, "unowned")


def get_replica(host: Host) -> Replica:
    return host.engine.gossip.replica


def count_drops(host: Host) -> int:
    return host.engine.counters.drops[DropReason.SOURCE_GUARD]


def test_mac_is_known_mesh_wide_soon_after_its_first_frame() -> None:
    cluster, (a, b, c) = mesh()
    # The frame goes to one peer only, but the third peer learns the address too.
    b.send(ethernet(BROADCAST, OTHER))
    cluster.run_for(PROPAGATION_S)
    a.send(ethernet(OTHER, ONE))
    cluster.run_for(PROPAGATION_S)
    assert [get_owner(ONE, host) for host in (a, b, c)] == [None, a.name, a.name]
    c.send(ethernet(ONE, mac(3)))
    cluster.run_for(0.01)
    assert ethernet(ONE, mac(3)) in a.frames
    assert ethernet(ONE, mac(3)) not in b.frames


def test_moving_mac_is_tracked_without_frame_loss() -> None:
    cluster, hosts = mesh()
    for turn in range(12):
        here, (one, other) = hosts[turn % 3], (h for h in hosts if h is not hosts[turn % 3])
        for host in hosts:
            host.frames.clear()
        frame = ethernet(BROADCAST, ONE, str(turn).encode())
        here.send(frame)
        cluster.run_for(2.0)
        assert (one.frames.count(frame), other.frames.count(frame)) == (1, 1)
        one.send(ethernet(ONE, OTHER))
        cluster.run_for(0.1)
        assert here.frames.count(ethernet(ONE, OTHER)) == 1
        assert ethernet(ONE, OTHER) not in other.frames
        assert [get_owner(ONE, host) for host in (here, one, other)] == [None, here.name, here.name]
    assert sum(map(count_drops, hosts)) == 0
    assert sum(len(f.tree) for f in get_replica(hosts[0]).channel(MACS).values()) <= 1 + len(hosts)


def test_frames_with_a_spoofed_source_mac_are_dropped() -> None:
    cluster, (a, b, c) = mesh()
    a.send(ethernet(BROADCAST, ONE))
    cluster.run_for(1.0)
    # A compromised peer injects frames, bypassing its own switch.
    forged = ethernet(BROADCAST, ONE, b"forged")
    path = b.engine.data_path
    path.transmitter.send_frame(
        [path.sessions.by_peer[peer.name] for peer in (a, c)], forged, cluster.now
    )
    b.drain()
    cluster.run_for(QUARANTINE_S + 0.5)
    assert forged not in a.frames + c.frames
    assert (count_drops(a), count_drops(c)) == (1, 1)
    assert get_owner(ONE, c) == a.name


def test_idle_mac_ages_out() -> None:
    cluster, (a, b, _) = mesh()
    a.send(ethernet(BROADCAST, ONE))
    cluster.run_for(1.0)
    assert get_owner(ONE, b) == a.name
    cluster.run_for(MAC_AGE_S + 2 * SWEEP_INTERVAL_S)
    assert [get_owner(ONE, host) for host in (a, b)] == ["unowned", "unowned"]
    assert len(get_replica(b).channel(MACS)[a.name].tree) == 0


def test_macs_of_an_unreachable_peer_are_unowned_until_seen_again() -> None:
    cluster, (a, b, c) = mesh()
    a.send(ethernet(BROADCAST, ONE))
    cluster.run_for(1.0)
    a.crash(silent=True)
    cluster.run_until(lambda: get_owner(ONE, b) == get_owner(ONE, c) == "unowned", within_s=30)
    a.start()
    cluster.run_until(cluster.meshed, within_s=10)
    cluster.run_for(2.0)
    assert get_owner(ONE, b) == "unowned", "the new incarnation has not seen it yet"
    a.send(ethernet(BROADCAST, ONE))
    cluster.run_for(PROPAGATION_S)
    assert get_owner(ONE, b) == a.name


def test_mac_of_a_dead_host_is_taken_over_immediately() -> None:
    cluster, (a, b, c) = mesh()
    a.send(ethernet(BROADCAST, ONE))
    cluster.run_for(1.0)
    a.crash(silent=True)
    b.send(ethernet(BROADCAST, ONE))
    cluster.run_for(PROPAGATION_S)
    assert get_owner(ONE, c) == b.name
    assert c.frames[-1] == ethernet(BROADCAST, ONE)


def test_host_reclaims_its_own_mac_from_another_peer() -> None:
    cluster, (a, b, c) = mesh()
    a.engine.data_path.switch.host_mac = ONE  # Its frames are offloaded, so the node sees none.
    a.engine.data_path.switch.learn_locations({ONE: None}, cluster.now)
    cluster.run_for(1.0)
    b.send(ethernet(BROADCAST, ONE))
    cluster.run_for(2 * PUBLISH_INTERVAL_S + PROPAGATION_S)
    assert [get_owner(ONE, host) for host in (a, b, c)] == [None, a.name, a.name]
    cluster.run_for(MAC_AGE_S + 2 * SWEEP_INTERVAL_S)
    assert get_owner(ONE, c) == a.name


def test_duplicate_host_mac_flaps_at_a_bounded_rate() -> None:
    cluster, hosts = mesh()
    a, b, c = hosts
    for host in (a, b):
        host.engine.data_path.switch.host_mac = ONE
        host.engine.data_path.switch.learn_locations({ONE: None}, cluster.now)
    cluster.run_for(10.0)
    changes = c.engine.data_path.switch.owners.version
    cluster.run_for(10.0)
    assert c.engine.data_path.switch.owners.version - changes <= 25
    assert [event for host in (a, b) for event in host.events if isinstance(event, LoopSuspected)]


@pytest.mark.slow
def test_announcements_of_spoofed_macs_are_bounded() -> None:
    cluster, (a, b, _) = mesh()
    for number in range(0, 3 * MAX_MACS_PER_PEER, 1000):
        a.send(*(ethernet(OTHER, mac(1000 + number + n)) for n in range(1000)))
        cluster.run_for(PUBLISH_INTERVAL_S)
    cluster.run_for(10.0)
    assert len(get_replica(b).channel(MACS)[a.name].tree) == MAX_MACS_PER_PEER
    assert len(a.engine.data_path.switch.unannounced) == 0
    # Addresses beyond the limit are learned from frames.
    late = mac(900)
    a.send(ethernet(BROADCAST, late))
    cluster.run_for(1.0)
    b.send(ethernet(late, OTHER))
    cluster.run_for(0.1)
    assert ethernet(late, OTHER) in a.frames
