"""Tests of `Plumtree`: eager push, lazy announcements, grafting, pruning and batching."""

from collections import Counter
from itertools import combinations, pairwise

import pytest

from meshnet.core.gossip.state.codec import (
    MAX_SHORT_IDS,
    Feed,
    Have,
    compute_short_id,
    pack_delta,
    pack_feed,
    pack_have,
    parse_feed,
    parse_have,
)
from meshnet.core.gossip.state.merkle import EMPTY
from meshnet.core.gossip.sync import exchange, plumtree
from meshnet.core.gossip.sync.plumtree import (
    GRAFT_TIMEOUT_S,
    MAX_BATCH_DELAY_S,
    MAX_MISSING,
    MIN_BATCH_DELAY_S,
    MIN_EAGER,
    MIN_EAGER_WHILE_BATCHING,
    UpdateBatcher,
)
from meshnet.ids import PeerName
from meshnet.wire.cursor import MalformedError
from meshnet.wire.messages import MessageType
from support.gossip_net import CHANNELS, IDENTITIES, GossipNetwork

ONE, OTHER = CHANNELS[:2]
A, B, C, D = (who.name for who in IDENTITIES[:4])
WRITERS = [PeerName(number.to_bytes(2, "big") * 8) for number in range(2000)]
_DELTA, _HAVE, _FEED = MessageType.DELTA, MessageType.HAVE, MessageType.FEED


def line(*names: PeerName) -> GossipNetwork:
    """Build a converged line of peers, each of which has written one key."""
    net = GossipNetwork(len(names))
    for one, other in pairwise(names):
        net.link(one, other)
    for name in names:
        net.write(name, ONE, b"key", b"first")
    net.run()
    net.sent.clear()
    return net


def inject(net: GossipNetwork, a: PeerName, b: PeerName, kind: MessageType, body: bytes) -> None:
    net.nodes[b].receive(a, kind, body, net.now)
    net.drain_events(b)


def value(net: GossipNetwork, who: PeerName, writer: PeerName) -> bytes | None:
    stored = net.get_fragment(who, writer)
    return stored.tree.get(b"key") if stored is not None else None


def list_links(net: GossipNetwork, kind: MessageType) -> list[tuple[PeerName, PeerName]]:
    return [(a, b) for a, b, what, _ in net.sent if what is kind]


def test_lazy_neighbour_gets_an_announcement_and_grafts() -> None:
    net = line(A, B, C)
    inject(net, C, B, _FEED, pack_feed(Feed(False, ())))
    start = net.now
    net.write(A, ONE, b"key", b"second")
    while net.step():
        pass
    assert value(net, C, A) == b"first"
    net.run()
    assert value(net, C, A) == b"second"
    assert list_links(net, _HAVE) == [(B, C)]
    assert list_links(net, _FEED) == [(C, B)]
    assert net.now - start <= plumtree.MAX_ANNOUNCE_DELAY_S + GRAFT_TIMEOUT_S
    # The link is now eager again.
    net.write(A, ONE, b"key", b"third")
    while net.step():
        pass
    assert value(net, C, A) == b"third"


def test_backup_announcement_covers_an_undetected_link_failure() -> None:
    names = [who.name for who in IDENTITIES[:6]]
    net = line(*names)
    for one, other in combinations(names, 2):
        net.link(one, other)
    net.run()
    net.sent.clear()
    start = net.now
    net.write(A, ONE, b"key", b"second")
    net.collect(A)
    net.queues[A, D].clear()
    while value(net, D, A) != b"second":
        assert net.step() or net.advance_time()
    assert net.now - start <= plumtree.MAX_ANNOUNCE_DELAY_S + GRAFT_TIMEOUT_S
    recipients = [to for _, to in list_links(net, _HAVE)]
    assert len(recipients) == len(set(recipients)), "each peer gets at most one announcement"


def test_writers_neighbour_is_not_pushed_a_duplicate() -> None:
    net = GossipNetwork(3, announces_link=lambda writer, peer: (writer, peer) == (A, C))
    for one, other in ((A, B), (B, C), (A, C)):
        net.link(one, other)
    net.run()
    net.sent.clear()
    net.write(A, ONE, b"key", b"value")
    net.run()
    # C does not know that A updates B directly, so it sends one duplicate.
    assert {(a, b) for a, b, *_ in net.sent} == {(A, B), (A, C), (C, B)}


def test_anti_entropy_repairs_a_push_that_the_writer_omitted() -> None:
    net = GossipNetwork(3, announces_link=lambda _writer, _peer: True)
    net.link(A, B)
    net.link(B, C)
    net.run()
    net.write(A, ONE, b"key", b"value")
    while net.step():
        pass
    for neighbour in net.nodes[B].neighbours:
        neighbour.push.unannounced.clear()  # Simulate the loss of the announcement too.
    net.run()
    assert net.get_fragment(C, A) is None
    net.send_digests()
    net.run()
    assert net.get_fragment(C, A) is not None


def test_backup_announcements_bypass_the_writers_stalled_links() -> None:
    net = GossipNetwork(6)
    writer, other, *unlinked = net.nodes
    for peer in (other, *unlinked):
        net.link(writer, peer)
        net.link(other, peer)
    net.run()
    for peer in unlinked:
        net.nodes[writer].set_writable(peer, False)  # As during TCP retransmission backoff.
    net.write(writer, ONE, b"key", b"value")
    net.run()
    assert all(net.get_fragment(peer, writer) is not None for peer in unlinked)


def test_each_peer_sends_one_backup_announcement_in_a_full_mesh() -> None:
    net = GossipNetwork(6)
    for one, peer in combinations(net.nodes, 2):
        net.link(one, peer)
    net.run()
    net.sent.clear()
    net.write(A, ONE, b"key", b"value")
    net.run()
    counts = Counter(a for a, _, kind, _ in net.sent if kind is _HAVE)
    assert max(counts.values()) == 1
    assert A not in counts


def test_many_updates_produce_one_announcement_of_the_last() -> None:
    net = line(A, B, C)
    inject(net, C, B, _FEED, pack_feed(Feed(False, ())))
    for number in range(20):
        net.write(A, ONE, b"key", b"%d" % number)
        while net.step():
            pass
    net.advance_time()
    net.collect(B)
    [body] = [body for a, _, kind, body in net.sent if (a, kind) == (B, _HAVE)]
    stored = net.get_fragment(A, A)
    assert stored is not None
    assert parse_have(body) == Have(((compute_short_id(ONE, A), stored.head.sequence),))


def test_update_received_meanwhile_is_neither_announced_nor_requested() -> None:
    """D receives the update from C, so its lazy link to B needs no request."""
    net = line(A, B, C, D)
    net.link(B, D)
    net.run()
    inject(net, D, B, _FEED, pack_feed(Feed(False, ())))
    inject(net, B, D, _FEED, pack_feed(Feed(False, ())))
    net.sent.clear()
    net.write(A, ONE, b"key", b"second")
    net.run()
    assert value(net, D, A) == b"second"
    assert len(list_links(net, _HAVE)) == 1, "only one end of the link announces"
    assert not list_links(net, _FEED)


@pytest.mark.slow
def test_duplicate_links_are_pruned_down_to_a_minimum() -> None:
    net = GossipNetwork(len(IDENTITIES))
    names = list(net.nodes)
    for number, name in enumerate(names):
        for step in range(1, 8):
            net.link(name, names[(number + step) % len(names)])
    for times in range(30):
        net.write(names[times % len(names)], ONE, b"key", b"%d" % times)
        net.run()
    eager = Counter(
        sum(neighbour.push.eager for neighbour in node._neighbours.values())
        for node in net.nodes.values()
    )
    assert max(eager) < 14, f"of 14 links: {eager}"
    net.sent.clear()
    net.write(names[0], ONE, b"key", b"last")
    net.run()
    assert all(value(net, name, names[0]) == b"last" for name in names)
    duplicates = [
        link for link in list_links(net, _DELTA) if link[1] not in net.nodes[names[0]]._neighbours
    ]
    assert len(duplicates) <= (MIN_EAGER + 2) * len(names)


def test_eager_links_shrink_during_batching_and_recover_afterwards(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    net = GossipNetwork(len(IDENTITIES))
    names = list(net.nodes)
    for number, name in enumerate(names):
        for step in range(1, 6):
            net.link(name, names[(number + step) % len(names)])
    net.run()

    def eager(name: PeerName) -> int:
        return sum(neighbour.push.eager for neighbour in net.nodes[name]._neighbours.values())

    monkeypatch.setattr(UpdateBatcher, "is_batching", lambda _news, _now: True)
    for times in range(20):
        net.write(names[times % len(names)], ONE, b"key", b"%d" % times)
        net.run()
    assert min(map(eager, names)) <= MIN_EAGER_WHILE_BATCHING
    assert all(value(net, name, names[19]) == b"19" for name in names)
    monkeypatch.undo()
    net.now += 10.0
    for _ in range(3):
        net.send_digests()
        net.run()
    assert min(map(eager, names)) >= MIN_EAGER


def test_duplicate_delta_is_not_parsed(monkeypatch: pytest.MonkeyPatch) -> None:
    net = line(A, B, C)
    net.write(A, ONE, b"key", b"value")
    net.run()
    fragment = net.nodes[A].replica.get(ONE, A)
    assert fragment is not None
    assert net.nodes[B].replica.get(ONE, A) is not None
    monkeypatch.delattr(exchange, "parse_delta")
    inject(net, C, B, _DELTA, pack_delta(ONE, fragment, EMPTY))


def test_writers_neighbour_does_not_prune_on_duplicates() -> None:
    net = GossipNetwork(8)
    names = list(net.nodes)
    for number, name in enumerate(names):
        for other in names[number + 1 :]:
            net.link(name, other)
    for times in range(10):
        net.write(names[0], ONE, b"key", b"%d" % times)
        net.run()
    assert not list_links(net, _FEED)


def test_announcers_of_a_missing_fragment_are_tried_one_at_a_time() -> None:
    net = line(A, B, C)
    announcement = pack_have(Have(((b"nowhere!", 5),)))
    inject(net, A, B, _HAVE, announcement)
    inject(net, C, B, _HAVE, announcement)
    net.advance_time()
    net.collect(B)
    assert len(list_links(net, _FEED)) == 1
    net.advance_time()
    net.collect(B)
    assert sorted(list_links(net, _FEED)) == sorted([(B, A), (B, C)])
    net.run()
    assert len(list_links(net, _FEED)) == 2, "no neighbour gets a second request"


def test_number_of_stored_announcements_is_bounded() -> None:
    net = line(A, B)
    for batch in range(3 * MAX_MISSING // MAX_SHORT_IDS):
        short_ids = [
            (b"%8d" % (batch * MAX_SHORT_IDS + n), 2**64 - 1) for n in range(MAX_SHORT_IDS)
        ]
        inject(net, A, B, _HAVE, pack_have(Have(tuple(short_ids))))
    assert len(net.nodes[B]._neighbours[A].push.missing) == MAX_MISSING
    net.run()
    feeds = [parse_feed(body) for *_, kind, body in net.sent if kind is _FEED]
    assert sum(len(feed.short_ids) for feed in feeds) == MAX_MISSING
    assert max(len(feed.short_ids) for feed in feeds) == MAX_SHORT_IDS
    assert not net.nodes[B]._neighbours[A].push.missing


def test_request_for_unknown_or_already_known_fragment_is_ignored() -> None:
    net = line(A, B)
    wanted = (b"nowhere!", compute_short_id(ONE, B), compute_short_id(ONE, A))
    for _ in range(10):
        inject(net, A, B, _FEED, pack_feed(Feed(True, wanted)))
    net.run()
    assert not net.sent


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (_HAVE, b""),
        (_HAVE, bytes(15)),
        (_HAVE, bytes(16 * (MAX_SHORT_IDS + 1))),
        (_FEED, b""),
        (_FEED, b"\x02"),
        (_FEED, b"\x01" + bytes(7)),
        (_FEED, b"\x01" + bytes(8 * (MAX_SHORT_IDS + 1))),
    ],
)
def test_malformed_have_or_feed_is_rejected(kind: MessageType, body: bytes) -> None:
    net = line(A, B)
    with pytest.raises(MalformedError):
        net.nodes[B].receive(A, kind, body, net.now)


def test_announcements_from_a_stalled_neighbour_use_bounded_memory() -> None:
    net = line(A, B)
    node = net.nodes[B]
    node.set_writable(A, False)
    neighbour = node._neighbours[A]
    for number in range(40):
        for turn in range(8):
            short_ids = tuple(
                ((number * 8 + turn) * MAX_SHORT_IDS + n).to_bytes(8, "big")
                for n in range(MAX_SHORT_IDS)
            )
            have = Have(tuple((short_id, 1) for short_id in short_ids))
            node.receive(A, _HAVE, pack_have(have), net.now)
        net.now += 2 * GRAFT_TIMEOUT_S
        node.handle_timer(net.now)
        assert len(neighbour.push.missing) + len(neighbour.push.to_want) <= MAX_MISSING
    assert len(neighbour.push.to_want) == MAX_MISSING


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
