"""Tests of `Gossip` with slow, departed, misbehaving and equivocating neighbours."""

from itertools import pairwise

import pytest

from meshnet.core.gossip.state import replica
from meshnet.core.gossip.state.codec import (
    Want,
    pack_announcement,
    pack_nodes,
    pack_want,
    parse_delta,
    parse_want,
)
from meshnet.core.gossip.state.events import Changed, Equivocated, Ignored, WrittenElsewhere
from meshnet.core.gossip.state.fragments import (
    MAX_SEQUENCE,
    Fragment,
    Head,
    parse_head,
    sign_fragment,
)
from meshnet.core.gossip.state.merkle import EMPTY, EMPTY_DIGEST, MerkleTree
from meshnet.core.gossip.sync import exchange, fetcher, tree_fetch
from meshnet.core.gossip.sync.exchange import Gossip
from meshnet.core.gossip.sync.fetch_table import FETCH_TIME_SLICE_S
from meshnet.core.gossip.sync.neighbour import FULL_WALK_INTERVAL, MAX_FETCHES
from meshnet.errors import DropReason
from meshnet.ids import PeerName
from meshnet.wire.cursor import MalformedError
from meshnet.wire.messages import MessageType
from support.gossip_net import CHANNELS, IDENTITIES, GossipNetwork
from support.records import UNKNOWN, announcement, delta, fragment, head_body, signed
from support.samples import CAROL, NETWORK_ID, flip, identity

ONE, TWO = CHANNELS
_WANT = MessageType.WANT
A, B, C = (who.name for who in IDENTITIES[:3])
BIG = MerkleTree.from_entries((b"key %d" % number, bytes(200)) for number in range(2000))


def line(peers: int = 3) -> GossipNetwork:
    """Build a converged line topology."""
    net = GossipNetwork(peers, announces_link=lambda _writer, _peer: False)
    names = list(net.nodes)
    for a, b in pairwise(names):
        net.link(a, b)
    net.run()
    return net


def pair() -> GossipNetwork:
    return line(2)


def kinds(net: GossipNetwork, source: PeerName, to: PeerName) -> list[MessageType]:
    return [kind for a, b, kind, _ in net.sent if (a, b) == (source, to)]


def filter_events(net: GossipNetwork, who: PeerName, kind: type) -> list[object]:
    return [event for event in net.events[who] if isinstance(event, kind)]


def inject(net: GossipNetwork, a: PeerName, b: PeerName, kind: MessageType, body: bytes) -> None:
    """Inject a message from ``a`` to ``b``."""
    net.nodes[b].receive(a, kind, body, net.now)
    net.drain_events(b)


def build_foreign_head(
    tree: MerkleTree, *, sequence: int = 1, size_bytes: int | None = None
) -> Head:
    """Return a head in channel one, signed by Carol, who is not in the mesh."""
    body = head_body(CAROL, tree, sequence=sequence, size_bytes=size_bytes)
    return parse_head(signed(CAROL, body, ONE))


def plant(net: GossipNetwork, who: PeerName, head: Head, tree: MerkleTree) -> None:
    """Store a fragment of another writer directly at ``who``."""
    net.nodes[who].publish(ONE, Fragment(head, tree))
    net.drain_events(who)


# Push.


def test_update_is_pushed_as_a_delta() -> None:
    net = pair()
    net.write(A, ONE, b"key", b"value")
    net.run()
    net.publish(A, BIG)
    net.run()
    net.sent.clear()
    net.write(A, ONE, b"key 7", b"another")
    net.write(A, ONE, b"key 8", None)
    net.run()
    [(_, _, kind, body)] = net.sent
    assert kind is MessageType.DELTA
    assert set(parse_delta(body).changes) == {(b"key 7", b"another"), (b"key 8", None)}
    assert net.nodes[A].replica.index.digest == net.nodes[B].replica.index.digest


def test_fragments_of_unknown_types_are_relayed() -> None:
    net = line()
    net.publish(A, MerkleTree.from_entries([(b"\xff", b"of a later version")]), UNKNOWN)
    net.run()
    stored = net.get_fragment(C, A, UNKNOWN)
    assert stored is not None
    assert dict(stored.tree) == {b"\xff": b"of a later version"}
    net.link(A, C)
    net.publish(A, BIG, UNKNOWN)
    net.run()
    assert {net.nodes[who].replica.index.digest for who in (A, B, C)} == {
        net.nodes[A].replica.index.digest
    }


def test_small_fragments_are_pushed_and_large_ones_announced() -> None:
    for tree, expected in ((MerkleTree.from_entries([(b"key", b"value")]), 1), (BIG, 3)):
        net = pair()
        net.publish(A, tree)
        net.run()
        assert len({kind for *_, kind, _ in net.sent[-100:]} - {MessageType.DIGEST}) == expected
        stored = net.get_fragment(B, A)
        assert stored is not None
        assert stored.tree.digest == tree.digest


def test_update_is_not_sent_back_or_to_its_writer() -> None:
    net = line()
    net.sent.clear()
    net.write(A, ONE, b"key", b"value")
    net.run()
    assert [(a, b) for a, b, *_ in net.sent] == [(A, B), (B, C)]


def test_output_per_iteration_is_bounded() -> None:
    net = pair()
    net.publish(A, BIG)
    for number in range(20):
        who = identity(1000 + number)
        tree = MerkleTree.from_entries([(b"key", bytes(16_000))])
        signed_by = sign_fragment(who, NETWORK_ID, ONE, tree, incarnation=1, sequence=1)
        net.nodes[A].publish(ONE, signed_by)
    net.collect(A)
    assert net.sent_bytes < 2 * exchange.SEND_BUDGET_BYTES
    assert net.nodes[A].has_more_to_send
    net.run()
    assert not net.nodes[A].has_more_to_send
    assert net.nodes[B].replica.fragments == 21


def test_unwritable_neighbour_is_sent_nothing() -> None:
    net = pair()
    net.nodes[A].set_writable(B, False)
    net.write(A, ONE, b"key", b"value")
    net.send_digests()
    assert not net.nodes[A].has_more_to_send
    assert net.nodes[A].messages_to_send() == []
    net.nodes[A].set_writable(B, True)
    assert net.nodes[A].has_more_to_send


def test_non_neighbours_are_ignored() -> None:
    net = GossipNetwork(2)
    inject(net, A, B, MessageType.DELTA, b"\xff")
    net.nodes[A].set_writable(B, True)
    net.nodes[A].send_digest(B)
    net.nodes[A].neighbour_down(B)
    assert net.nodes[A].messages_to_send() == []


# Fetching.


def outstanding(net: GossipNetwork, client: PeerName, server: PeerName) -> int:
    """Count the unanswered requests from ``client`` to ``server``."""
    wants = kinds(net, client, server).count(MessageType.WANT)
    responses = [
        body
        for a, b, kind, body in net.sent
        if (a, b) == (server, client)
        and (
            kind is MessageType.NODES
            or (kind is MessageType.DELTA and parse_delta(body).is_response)
        )
    ]
    return wants - len(responses)


@pytest.mark.slow
def test_changing_fragment_is_fetched_with_one_request_in_flight() -> None:
    net = pair()
    net.publish(A, BIG)
    net.sent.clear()
    for number in range(300):
        if net.step() and number < 100:
            # B lacks the base of this delta, so it must fetch this version too.
            net.write(A, ONE, b"key %d" % number, b"another")
        assert outstanding(net, B, A) <= 1
    stored, written = net.get_fragment(B, A), net.get_fragment(A, A)
    assert stored is not None
    assert written is not None
    assert stored.head == written.head
    responses = [parse_delta(body) for *_, kind, body in net.sent if kind is MessageType.DELTA]
    assert any(parsed.is_response for parsed in responses)
    assert not filter_events(net, B, Ignored)


def test_source_that_responds_with_an_older_head_is_abandoned() -> None:
    net = pair()
    head = build_foreign_head(BIG, sequence=2)
    inject(net, A, B, MessageType.DELTA, announcement(head.raw, ONE))
    net.collect(B)
    inject(
        net,
        A,
        B,
        MessageType.DELTA,
        pack_announcement(ONE, build_foreign_head(EMPTY), is_response=True),
    )
    # The source's version is older than the announced one, but still new to B.
    net.queues[B, A].clear()
    net.collect(B)
    stored = net.get_fragment(B, CAROL.name)
    assert stored is None or stored.head.sequence == 1
    assert not net.nodes[B].has_more_to_send


def test_source_that_dropped_the_fragment_is_abandoned_without_error() -> None:
    net = line()
    head = build_foreign_head(BIG)
    plant(net, A, head, BIG)
    net.collect(A)
    net.deliver(A, B)
    net.remove(A, ONE, CAROL.name)
    net.run()
    assert net.get_fragment(B, CAROL.name) is None
    assert MessageType.NODES in kinds(net, A, B)
    # Another neighbour that has the fragment is tried immediately.
    net = line()
    for who in (A, C):
        plant(net, who, head, BIG)
        net.collect(who)
        net.deliver(who, B)
    net.remove(A, ONE, CAROL.name)
    net.run()
    assert net.get_fragment(B, CAROL.name) is not None


def test_fetch_fails_over_when_the_source_link_closes() -> None:
    net = line()
    head = build_foreign_head(BIG)
    for who in (A, C):
        plant(net, who, head, BIG)
        net.collect(who)
        net.deliver(who, B)
    net.collect(B)
    assert [kinds(net, B, who).count(MessageType.WANT) for who in (A, C)] == [1, 0]
    net.unlink(A, B)
    net.run()
    stored = net.get_fragment(B, CAROL.name)
    assert stored is not None
    assert stored.tree.digest == BIG.digest


def test_slow_source_is_replaced_only_after_its_time_slice() -> None:
    net = line()
    head = build_foreign_head(BIG)
    for who in (A, C):
        plant(net, who, head, BIG)
    net.collect(A)
    net.collect(C)
    net.deliver(A, B)
    net.deliver(C, B)
    net.collect(B)
    net.queues[A, B].clear()
    net.now = FETCH_TIME_SLICE_S - 0.1
    inject(net, C, B, MessageType.DELTA, announcement(head.raw, ONE))
    net.collect(B)
    assert MessageType.WANT not in kinds(net, B, C)
    net.now = FETCH_TIME_SLICE_S + 0.1
    inject(net, C, B, MessageType.DELTA, announcement(head.raw, ONE))
    net.collect(B)
    assert MessageType.WANT in kinds(net, B, C), "the slow source is still linked"
    net.run()
    assert net.get_fragment(B, CAROL.name) is not None


def test_unresponsive_source_is_replaced_in_an_idle_mesh() -> None:
    """The other source is known only from anti-entropy, which repeats the same result."""
    net = line()
    head = build_foreign_head(BIG)
    inject(net, A, B, MessageType.DELTA, announcement(head.raw, ONE))
    plant(net, C, head, BIG)
    for _ in range(5):
        net.now += 10.0
        for a, b in ((B, C), (C, B)):
            net.nodes[a].send_digest(b)
        for _ in range(300):
            for who in (B, C):
                net.nodes[who].handle_timer(net.now)
                net.collect(who)
            net.queues[B, A].clear()  # A never responds.
            net.deliver(B, C)
            net.deliver(C, B)
    assert net.get_fragment(B, CAROL.name) is not None


def test_trickling_source_cannot_withhold_a_fragment() -> None:
    net = line()
    head = build_foreign_head(BIG)
    plant(net, C, head, BIG)
    net.queues[C, B].clear()
    inject(net, A, B, MessageType.DELTA, announcement(head.raw, ONE))
    for second in range(1, 10):
        net.collect(B)
        for want in [parse_want(body) for kind, body in net.queues[B, A] if kind == _WANT]:
            path = want.paths[0]
            nodes = pack_nodes(want.tree, want.root, [(path, BIG.node_at(path))])
            inject(net, A, B, MessageType.NODES, nodes)
        net.queues[B, A].clear()
        net.now = float(second)
        inject(net, A, B, MessageType.DELTA, announcement(head.raw, ONE))
    inject(net, C, B, MessageType.DELTA, announcement(head.raw, ONE))
    net.collect(B)
    assert _WANT in kinds(net, B, C)
    net.run()
    assert net.get_fragment(B, CAROL.name) is not None


def test_complete_delta_is_applied_during_a_fetch() -> None:
    net = line()
    tree = MerkleTree.from_entries([(b"k", b"v")])
    head = build_foreign_head(tree)
    inject(net, A, B, MessageType.DELTA, announcement(head.raw, ONE))
    net.collect(B)
    net.queues[B, A].clear()  # A never responds.
    inject(net, C, B, MessageType.DELTA, delta(head.raw, {b"k": b"v"}, ONE))
    assert net.get_fragment(B, CAROL.name) is not None


def test_newer_head_does_not_rescan_buffered_nodes_inline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tree_fetch, "SCAN_BATCH_NODES", 4)
    net = pair()
    head = build_foreign_head(BIG)
    plant(net, A, head, BIG)
    scanned: list[str] = []
    require = tree_fetch.Fetch._require

    def counted(self: tree_fetch.Fetch, path: str, digest: bytes) -> None:
        scanned.append(path)
        require(self, path, digest)

    monkeypatch.setattr(tree_fetch.Fetch, "_require", counted)
    for _ in range(50):
        net.step()
    received = len(net.nodes[B]._context.fetches._active[ONE, CAROL.name].fetch._nodes)
    assert received > 100
    scanned.clear()
    for sequence in range(2, 12):
        superseding = pack_announcement(
            ONE, build_foreign_head(BIG, sequence=sequence), is_response=True
        )
        inject(net, A, B, MessageType.DELTA, superseding)
    assert len(scanned) == 10, "a writer can sign heads faster than a full rescan takes"
    # The rescan runs in batches, and the missing nodes are requested.
    plant(net, A, build_foreign_head(BIG, sequence=11), BIG)
    net.sent.clear()
    net.run()
    stored = net.get_fragment(B, CAROL.name)
    assert stored is not None
    assert stored.head.sequence == 11
    requests = [parse_want(body) for a, _, kind, body in net.sent if (a, kind) == (B, _WANT)]
    assert sum(len(want.paths) for want in requests) > 0


def test_late_response_from_a_replaced_source_is_ignored() -> None:
    net = line()
    head = build_foreign_head(BIG)
    plant(net, A, head, BIG)
    plant(net, C, head, BIG)
    for who in (A, C):
        net.collect(who)
        net.deliver(who, B)
    net.collect(B)
    net.now = FETCH_TIME_SLICE_S + 1
    inject(net, C, B, MessageType.DELTA, announcement(head.raw, ONE))
    net.run()
    stored = net.get_fragment(B, CAROL.name)
    assert stored is not None
    assert len(filter_events(net, B, Changed)) == 1


def test_newer_delta_cancels_the_fetch() -> None:
    net = line()
    head = build_foreign_head(BIG)
    plant(net, A, head, BIG)
    net.collect(A)
    net.deliver(A, B)
    newer = build_foreign_head(MerkleTree.from_entries([(b"k", b"v")]), sequence=2)
    inject(net, C, B, MessageType.DELTA, delta(newer.raw, {b"k": b"v"}, ONE))
    net.sent.clear()
    net.run()
    stored = net.get_fragment(B, CAROL.name)
    assert stored is not None
    assert stored.head == newer
    assert MessageType.WANT not in kinds(net, B, A), "the fetched version is outdated"


@pytest.mark.slow
def test_number_of_concurrent_fetches_is_limited() -> None:
    net = GossipNetwork(2)
    for number in range(3 * MAX_FETCHES):
        who = identity(2000 + number)
        big = MerkleTree.from_entries([(b"%d" % n, bytes(1000)) for n in range(20)])
        net.nodes[A].publish(
            ONE, sign_fragment(who, NETWORK_ID, ONE, big, incarnation=1, sequence=1)
        )
    net.link(A, B)
    while net.step():
        assert outstanding(net, B, A) <= MAX_FETCHES + 1
    assert net.nodes[B].replica.index.digest == net.nodes[A].replica.index.digest


# Rejected content.


def test_forged_head_is_attributed_to_its_sender_and_not_relayed() -> None:
    net = line()
    forged = flip(build_foreign_head(EMPTY).raw, 8 * 147)
    net.sent.clear()
    inject(net, A, B, MessageType.DELTA, delta(forged, {}, ONE))
    net.run()
    [ignored] = filter_events(net, B, Ignored)
    assert isinstance(ignored, Ignored)
    assert (ignored.sender, ignored.reason) == (A, DropReason.BAD_FRAGMENT)
    assert net.sent == []


def test_invalid_fragment_is_rejected_once_and_not_fetched_again() -> None:
    net = line()
    small = MerkleTree.from_entries([(b"k", b"v")])
    head = build_foreign_head(small, size_bytes=small.size_bytes + 1)
    body = delta(head.raw, {b"k": b"v"}, ONE)
    inject(net, A, B, MessageType.DELTA, body)
    net.collect(B)
    [want] = [parse_want(body) for _, to, kind, body in net.sent[-1:] if kind is MessageType.WANT]
    nodes = pack_nodes((ONE, CAROL.name), want.root, [("", small.root)])
    net.queues[B, A].clear()
    inject(net, A, B, MessageType.NODES, nodes)
    [ignored] = filter_events(net, B, Ignored)
    assert isinstance(ignored, Ignored)
    assert ignored.reason is DropReason.BAD_FRAGMENT
    assert CAROL.name.short in ignored.text
    net.sent.clear()
    for sender in (A, C):
        inject(net, sender, B, MessageType.DELTA, body)
        inject(net, sender, B, MessageType.DELTA, announcement(head.raw, ONE))
    net.run()
    assert net.sent == []
    assert len(filter_events(net, B, Ignored)) == 1
    # A later, valid version is accepted.
    inject(
        net,
        A,
        B,
        MessageType.DELTA,
        delta(build_foreign_head(small, sequence=2).raw, {b"k": b"v"}, ONE),
    )
    assert net.get_fragment(B, CAROL.name) is not None


def test_cache_of_rejected_heads_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetcher, "MAX_REJECTED_HEADS", 2)
    net = pair()
    for sequence in (1, 2, 3, 1):
        head = build_foreign_head(EMPTY, sequence=sequence, size_bytes=1)
        inject(net, A, B, MessageType.DELTA, announcement(head.raw, ONE))
    assert len(filter_events(net, B, Ignored)) == 4
    head = build_foreign_head(EMPTY, sequence=3, size_bytes=1)
    inject(net, A, B, MessageType.DELTA, announcement(head.raw, ONE))
    assert len(filter_events(net, B, Ignored)) == 4


def test_fragment_beyond_the_replica_limit_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica, "MAX_FRAGMENTS", 1)
    net = line()
    for who in (CAROL, identity(42)):
        inject(net, A, B, MessageType.DELTA, fragment(who, {b"k": b"v"}, sequence=1, channel=ONE))
    [ignored] = filter_events(net, B, Ignored)
    assert isinstance(ignored, Ignored)
    assert ignored.reason is DropReason.STATE_FULL
    assert ONE.name in ignored.text
    net.converge()
    assert net.get_fragment(C, CAROL.name) is not None
    assert net.get_fragment(C, identity(42).name) is None


def test_full_replicas_do_not_repeat_full_index_walks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(replica, "MAX_FRAGMENTS", 100)
    net = pair()
    writers = [identity(3000 + number) for number in range(200)]
    for number, who in enumerate(writers):
        tree = MerkleTree.from_entries([(b"key", b"value")])
        written = sign_fragment(who, NETWORK_ID, ONE, tree, incarnation=1, sequence=1)
        net.nodes[A if number < 100 else B].publish(ONE, written)
    net.converge()

    def measure_sync_bytes() -> int:
        before = net.sent_bytes
        net.converge()
        return net.sent_bytes - before

    costs = [measure_sync_bytes() for _ in range(FULL_WALK_INTERVAL)]
    assert sum(costs) < 3 * max(costs)
    # Freed capacity is filled with a previously rejected fragment.
    net.nodes[A].remove(ONE, writers[0].name, net.now)
    net.converge()
    assert net.nodes[A].replica.fragments == 100


def test_announcements_cannot_start_more_fetches_than_fit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(replica, "MAX_FRAGMENTS", 10)
    net = pair()
    for number in range(30):
        body = head_body(identity(3000 + number), BIG, sequence=1)
        raw = signed(identity(3000 + number), body, ONE)
        inject(net, A, B, MessageType.DELTA, announcement(raw, ONE))
    full = filter_events(net, B, Ignored)
    assert len(full) == 20
    net.collect(B)
    assert kinds(net, B, A).count(MessageType.WANT) == 10


@pytest.mark.slow
def test_memory_of_incomplete_fetches_is_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(replica, "MAX_TOTAL_BYTES", BIG.size_bytes)
    net = pair()
    trees = {who.name: BIG.updated([(b"by", who.name)]) for who in map(identity, range(3000, 3010))}
    for number, tree in zip(range(3000, 3010), trees.values(), strict=True):
        # The head understates the size, which only shows once all nodes have arrived.
        body = head_body(identity(number), tree, sequence=1, size_bytes=BIG.size_bytes - 1000)
        inject(net, A, B, MessageType.DELTA, announcement(signed(identity(number), body, ONE), ONE))
    for _ in range(1000):
        net.collect(B)
        while net.queues[B, A]:
            kind, body = net.queues[B, A].popleft()
            want = parse_want(body)
            assert kind is MessageType.WANT
            assert want.tree is not None
            tree = trees[want.tree[1]]
            # Never deliver the last node.
            nodes = [(path, tree.node_at(path)) for path in want.paths if path[:2] != "ff"]
            if nodes:
                inject(net, A, B, MessageType.NODES, pack_nodes(want.tree, want.root, nodes[:1]))
        if not net.nodes[B].has_more_to_send:
            break
    full = [ignored for ignored in filter_events(net, B, Ignored) if isinstance(ignored, Ignored)]
    assert {ignored.reason for ignored in full} == {DropReason.STATE_FULL}
    assert net.nodes[B]._context.fetches.buffered_bytes <= 1.5 * BIG.size_bytes
    net.unlink(A, B)
    assert net.nodes[B]._context.fetches.buffered_bytes == 0


# Protocol violations by the neighbour.


def test_forged_nodes_are_a_protocol_violation() -> None:
    net = pair()
    inject(net, A, B, MessageType.DELTA, announcement(build_foreign_head(BIG).raw, ONE))
    net.collect(B)
    forged = pack_nodes(
        (ONE, CAROL.name), BIG.digest, [("", MerkleTree.from_entries([(b"x", b"")]).root)]
    )
    with pytest.raises(MalformedError, match="digest"):
        inject(net, A, B, MessageType.NODES, forged)


@pytest.mark.parametrize("size", [0, 31, 33])
def test_digest_of_wrong_length_is_malformed(size: int) -> None:
    with pytest.raises(MalformedError, match="digest"):
        inject(pair(), A, B, MessageType.DIGEST, bytes(size))


def test_large_unsolicited_response_is_not_stored() -> None:
    net = pair()
    head = build_foreign_head(BIG)
    inject(net, A, B, MessageType.DELTA, pack_announcement(ONE, head))
    unsolicited = pack_nodes(
        (ONE, CAROL.name), head.root, [(f"{n:02x}", BIG.node_at(f"{n:02x}")) for n in range(60)]
    )
    inject(net, A, B, MessageType.NODES, unsolicited)
    assert not net.nodes[B]._neighbours[A].unread
    net.collect(B)
    assert kinds(net, B, A)[-1] is _WANT, "the fetch must proceed normally"


def test_too_many_outstanding_requests_are_a_protocol_violation() -> None:
    net = pair()
    want = pack_want(Want(None, EMPTY_DIGEST, ("",)))
    for _ in range(2 * MAX_FETCHES + 1):
        inject(net, A, B, MessageType.WANT, want)
    with pytest.raises(MalformedError, match="requests"):
        inject(net, A, B, MessageType.WANT, want)
    net.collect(B)
    inject(net, A, B, MessageType.WANT, want)


def start_index_walk(net: GossipNetwork) -> None:
    """Make B request the root of A's index, and drop the request."""
    inject(net, A, B, MessageType.DIGEST, bytes(range(32)))
    net.collect(B)
    net.queues[B, A].clear()


def test_unrequested_or_empty_index_response_is_malformed() -> None:
    net = pair()
    start_index_walk(net)
    with pytest.raises(MalformedError, match="unrequested"):
        inject(net, A, B, MessageType.NODES, pack_nodes(None, EMPTY_DIGEST, [("0", None)]))
    net = pair()
    start_index_walk(net)
    with pytest.raises(MalformedError, match="without nodes"):
        inject(net, A, B, MessageType.NODES, pack_nodes(None, EMPTY_DIGEST, ()))
    net = pair()
    inject(net, A, B, MessageType.NODES, pack_nodes(None, EMPTY_DIGEST, [("0", None)]))
    assert not net.nodes[B].has_more_to_send, "no request was outstanding"


@pytest.mark.parametrize(("children", "reason", "levels"), [(1, "depth", 65), (16, "too many", 10)])
def test_unbounded_index_is_rejected_early(children: int, reason: str, levels: int) -> None:
    net = pair()
    start_index_walk(net)
    bitmap = ((1 << children) - 1).to_bytes(2, "big")
    inner = b"\1" + bitmap + b"".join(bytes((n + 1,)) * 32 for n in range(children))
    sent_nodes = [1]

    def respond(paths: tuple[str, ...]) -> tuple[str, ...]:
        """Respond with an inner node for each path, and return the paths requested next."""
        nodes = b"".join(
            bytes((len(path),)) + bytes.fromhex(path + "0" * (len(path) % 2)) + inner
            for path in paths
        )
        sent_nodes.append(len(paths))
        inject(net, A, B, MessageType.NODES, bytes(33) + bytes((len(paths),)) + nodes)
        while not net.queues[B, A]:
            net.collect(B)
            net.drain_events(B)
        return parse_want(net.queues[B, A].pop()[1]).paths

    def respond_forever() -> None:
        paths: tuple[str, ...] = ("",)
        while True:
            paths = respond(paths)

    with pytest.raises(MalformedError, match=reason):
        respond_forever()
    assert sum(sent_nodes) < levels * 64


# Anti-entropy.


def test_index_walk_descends_only_into_differences() -> None:
    net = GossipNetwork(2)
    for number in range(300):
        who = identity(4000 + number)
        each = sign_fragment(who, NETWORK_ID, ONE, EMPTY, incarnation=1, sequence=1)
        for node in net.nodes.values():
            node.publish(ONE, each)
    plant(net, A, build_foreign_head(EMPTY), EMPTY)
    net.link(A, B)
    net.run()
    assert net.get_fragment(B, CAROL.name) is not None
    assert net.sent_bytes < 10_000


def test_anti_entropy_is_bidirectional() -> None:
    net = GossipNetwork(2)
    plant(net, A, build_foreign_head(EMPTY), EMPTY)
    other = sign_fragment(identity(42), NETWORK_ID, TWO, BIG, incarnation=1, sequence=1)
    net.nodes[B].publish(TWO, other)
    net.link(A, B)
    net.run()
    assert net.nodes[A].replica.index.digest == net.nodes[B].replica.index.digest
    assert net.nodes[A].replica.fragments == 2


# One key on two nodes.


def contradicting() -> tuple[Fragment, Fragment]:
    """Return two fragments by Carol with the same sequence, of which the second wins."""
    trees = [MerkleTree.from_entries([(b"key", value)]) for value in (b"1", b"2")]
    lesser, greater = sorted(trees, key=lambda tree: tree.digest)
    return Fragment(build_foreign_head(lesser), lesser), Fragment(
        build_foreign_head(greater), greater
    )


@pytest.mark.parametrize("turned", [False, True])
def test_equivocation_converges_on_one_winner_and_is_reported(
    turned: bool,
) -> None:
    net = line(4)
    lesser, greater = contradicting()
    at = list(net.nodes)
    first, last = (at[-1], at[0]) if turned else (at[0], at[-1])
    plant(net, first, *(lesser.head, lesser.tree))
    plant(net, last, *(greater.head, greater.tree))
    net.run()
    for name in at:
        stored = net.get_fragment(name, CAROL.name)
        assert stored is not None
        assert stored.head == greater.head
    reporters = {name for name in at if Equivocated(ONE, CAROL.name) in net.events[name]}
    assert reporters, "a peer that saw both heads must report it"


def test_neighbour_with_the_losing_version_is_sent_the_winner() -> None:
    net = pair()
    lesser, greater = contradicting()
    plant(net, B, greater.head, greater.tree)
    inject(net, A, B, MessageType.DELTA, delta(lesser.head.raw, dict(lesser.tree), ONE))
    assert net.events[B][-1] == Equivocated(ONE, CAROL.name)
    net.run()
    stored = net.get_fragment(A, CAROL.name)
    assert stored is not None
    assert stored.head == greater.head


def test_forged_equivocation_is_not_reported() -> None:
    net = pair()
    lesser, greater = contradicting()
    plant(net, B, greater.head, greater.tree)
    forged = flip(lesser.head.raw, 8 * 147)
    inject(net, A, B, MessageType.DELTA, delta(forged, dict(lesser.tree), ONE))
    assert not filter_events(net, B, Equivocated)
    assert len(filter_events(net, B, Ignored)) == 1


def test_newer_local_fragment_is_reported_and_not_stored() -> None:
    net = pair()
    net.write(B, ONE, b"key", b"value")
    net.run()
    elsewhere = sign_fragment(IDENTITIES[1], NETWORK_ID, ONE, EMPTY, incarnation=1, sequence=900)
    inject(net, A, B, MessageType.DELTA, delta(elsewhere.head.raw, {}, ONE))
    [event] = filter_events(net, B, WrittenElsewhere)
    assert event == WrittenElsewhere(ONE, Fragment(elsewhere.head, EMPTY))
    stored = net.get_fragment(B, B)
    assert stored is not None
    assert dict(stored.tree) == {b"key": b"value"}
    # The next local write supersedes it.
    net.write(B, ONE, b"key", b"again")
    net.run()
    stored = net.get_fragment(A, B)
    assert stored is not None
    assert stored.head.sequence > elsewhere.head.sequence
    assert dict(stored.tree) == {b"key": b"again"}


def test_first_write_supersedes_fragment_of_an_earlier_incarnation() -> None:
    net = pair()
    elsewhere = sign_fragment(IDENTITIES[1], NETWORK_ID, ONE, BIG, incarnation=7, sequence=900)
    plant(net, A, elsewhere.head, BIG)
    net.converge()
    assert filter_events(net, B, WrittenElsewhere)
    net.write(B, ONE, b"key", b"value")
    net.converge()
    stored = net.get_fragment(A, B)
    assert stored is not None
    assert stored.head.sequence > elsewhere.head.sequence


def test_older_local_fragment_is_ignored() -> None:
    net = pair()
    older = sign_fragment(IDENTITIES[1], NETWORK_ID, ONE, EMPTY, incarnation=1, sequence=1)
    for value in (b"1", b"2"):
        net.write(B, ONE, b"key", value)
    net.run()
    inject(net, A, B, MessageType.DELTA, delta(older.head.raw, {}, ONE))
    assert not filter_events(net, B, WrittenElsewhere)


def test_sequence_saturates_at_the_maximum() -> None:
    node = Gossip(
        IDENTITIES[0],
        NETWORK_ID,
        incarnation=1,
        first_sequence=0,
        announces_link=lambda _writer, _peer: False,
        is_alive=lambda _peer: True,
    )
    node._signer.advance_sequence(ONE, MAX_SEQUENCE)
    for _ in range(2):
        assert node.sign(ONE, EMPTY).head.sequence == MAX_SEQUENCE


def test_sequences_increase_within_and_across_restarts() -> None:
    for first in (0, 2**40):
        node = Gossip(
            IDENTITIES[0],
            NETWORK_ID,
            incarnation=1,
            first_sequence=first,
            announces_link=lambda _writer, _peer: False,
            is_alive=lambda _peer: True,
        )
        assert [node.sign(ONE, EMPTY).head.sequence for _ in range(2)] == [first + 1, first + 2]
        assert node.sign(TWO, EMPTY).head.sequence == first + 1, "sequences are per channel"
