"""Tests of `SyncDebouncer`: when anti-entropy runs immediately and when it is deferred."""

from meshnet.core.gossip.sync.debounce import MAX_DEFER_S, QUIET_PERIOD_S, SyncDebouncer
from meshnet.core.gossip.sync.exchange import Gossip
from meshnet.ids import PeerName
from meshnet.wire.messages import MessageType
from support.gossip_net import CHANNELS, IDENTITIES, GossipNetwork

ONE = CHANNELS[0]
A, B, C = (who.name for who in IDENTITIES[:3])


def test_sync_is_not_deferred_without_recent_updates() -> None:
    assert not SyncDebouncer().defer(A, 5.0)


def test_sync_is_deferred_until_the_quiet_period_ends() -> None:
    debouncer = SyncDebouncer()
    debouncer.record_update(1.0)
    assert debouncer.defer(A, 1.5)
    debouncer.record_update(1.9)
    assert debouncer.next_deadline() == 1.9 + QUIET_PERIOD_S
    assert debouncer.pop_due(1.0 + QUIET_PERIOD_S) == []
    assert debouncer.pop_due(1.9 + QUIET_PERIOD_S) == [A]
    assert debouncer.next_deadline() is None


def test_continuous_updates_defer_sync_only_up_to_the_maximum() -> None:
    debouncer = SyncDebouncer()
    debouncer.record_update(0.0)
    assert debouncer.defer(A, 0.0)
    now = 0.0
    while not debouncer.pop_due(now):
        now += QUIET_PERIOD_S / 2
        debouncer.record_update(now)
        assert debouncer.defer(A, now) or now >= MAX_DEFER_S
    assert MAX_DEFER_S <= now <= MAX_DEFER_S + QUIET_PERIOD_S


def test_deferred_sync_of_a_removed_neighbour_is_cancelled() -> None:
    debouncer = SyncDebouncer()
    debouncer.record_update(0.0)
    assert debouncer.defer(A, 0.0)
    debouncer.forget(A)
    assert debouncer.next_deadline() is None


def _build_busy_peer(*, was_reachable: bool) -> Gossip:
    """Return peer B, which has just received an update and a differing digest from C."""
    net = GossipNetwork(3)
    net.link(A, B)
    net.run()
    net.write(A, ONE, b"key", b"value")
    while net.get_fragment(B, A) is None:
        net.step()
    node = net.nodes[B]
    node.neighbour_up(C, was_reachable=was_reachable)
    list(node.messages_to_send())
    node.receive(C, MessageType.DIGEST, b"another".ljust(32), net.now)
    return node


def _sends_request(node: Gossip, peer: PeerName) -> bool:
    return any(to == peer and kind is MessageType.WANT for to, kind, _ in node.messages_to_send())


def test_previously_reachable_neighbour_is_synced_after_the_quiet_period() -> None:
    """The sync must start without further input, since the neighbour lacks nothing itself."""
    node = _build_busy_peer(was_reachable=True)
    assert not _sends_request(node, C)
    requested = False
    while not requested:
        deadline = node.next_deadline()
        assert deadline is not None
        assert deadline <= QUIET_PERIOD_S
        node.handle_timer(deadline)
        requested = _sends_request(node, C)


def test_previously_unreachable_neighbour_is_synced_immediately() -> None:
    assert _sends_request(_build_busy_peer(was_reachable=False), C)


def test_overloaded_peer_starts_one_deferred_sync_per_response_time() -> None:
    debouncer = SyncDebouncer(lambda _now: 5.0)
    debouncer.record_update(0.0)
    assert all(debouncer.defer(peer, 2.0) for peer in (A, B, C))
    assert [debouncer.pop_due(at) for at in (4.0, 5.0, 9.0, 10.0, 15.0)] == [[], [A], [], [B], [C]]
