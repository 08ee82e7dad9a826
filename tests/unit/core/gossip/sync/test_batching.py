"""Tests of `UpdateBatcher`: updates are relayed immediately, or batched at high rates."""

from __future__ import annotations

from meshnet.core.gossip.sync.batching import MAX_BATCH_DELAY_S, MIN_BATCH_DELAY_S, UpdateBatcher
from meshnet.ids import PeerName
from support.gossip_net import CHANNELS, IDENTITIES, GossipNetwork

ONE, OTHER = CHANNELS[:2]
A, B, C = (who.name for who in IDENTITIES[:3])
WRITERS = [PeerName(number.to_bytes(2, "big") * 8) for number in range(2000)]


def busy(now: float, count: int = len(WRITERS)) -> UpdateBatcher:
    """Return a batcher that has just relayed updates from ``count`` writers."""
    batcher = UpdateBatcher()
    for writer in WRITERS[:count]:
        batcher.add((ONE, writer), now)
    batcher.pop_due(now + MAX_BATCH_DELAY_S)
    return batcher


def test_occasional_update_is_not_delayed() -> None:
    batcher = UpdateBatcher()
    for second in range(10):
        now = second / 10
        batcher.add((ONE, A), now)
        assert batcher.next_deadline() == now
        assert list(batcher.pop_due(now)) == [(ONE, A)]
        assert batcher.next_deadline() is None


def test_delay_grows_with_the_update_rate_within_limits() -> None:
    delays = [busy(5.0, count).get_batch_delay_s(ONE, 5.0) for count in (10, 200, 600, 2000)]
    assert delays[0] == 0.0
    assert MIN_BATCH_DELAY_S < delays[1] < delays[2] < delays[3] == MAX_BATCH_DELAY_S


def test_updates_during_the_delay_are_batched_and_deduplicated() -> None:
    batcher = busy(5.0)
    batcher.add((ONE, A), 6.0)
    due_at = batcher.next_deadline()
    assert due_at is not None
    assert due_at > 6.0 + MIN_BATCH_DELAY_S
    batcher.add((ONE, B), 6.01)
    batcher.add((ONE, A), 6.02)
    assert batcher.next_deadline() == due_at, "further updates must not extend the delay"
    assert not batcher.pop_due(due_at - 0.001)
    assert list(batcher.pop_due(due_at)) == [(ONE, A), (ONE, B)]


def test_delay_decays_to_zero() -> None:
    assert busy(5.0).get_batch_delay_s(ONE, 8.0) == 0.0


def test_busy_channel_does_not_delay_other_channels() -> None:
    batcher = busy(5.0)
    assert batcher.get_batch_delay_s(ONE, 5.0) == MAX_BATCH_DELAY_S
    batcher.add((OTHER, A), 5.0)
    assert batcher.pop_due(5.0) == [(OTHER, A)]


def test_only_the_last_version_in_a_batch_is_relayed() -> None:
    net = GossipNetwork(3)
    net.link(A, B)
    net.link(B, C)
    net.write(A, ONE, b"key", b"first")
    net.run()
    net.nodes[B]._plumtree.batcher = busy(net.now)
    net.sent.clear()
    for value in (b"second", b"third"):
        net.write(A, ONE, b"key", value)
        while net.step():
            pass
    stored = net.get_fragment(C, A)
    assert stored is not None
    assert stored.tree.get(b"key") == b"first"
    net.run()
    stored = net.get_fragment(C, A)
    assert stored is not None
    assert stored.tree.get(b"key") == b"third"
    assert [message[:2] for message in net.sent] == [(A, B), (A, B), (B, C)]


def test_overloaded_peer_batches_at_a_rate_at_which_an_idle_one_does_not() -> None:
    idle, overloaded = UpdateBatcher(), UpdateBatcher(lambda _now: 1.0)
    for writer in WRITERS[:10]:
        for batcher in (idle, overloaded):
            batcher.add((ONE, writer), 5.0)
    assert overloaded.is_batching(5.0)
    assert not idle.is_batching(5.0)
