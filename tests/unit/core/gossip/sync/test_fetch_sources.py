"""Tests of source rotation: neighbours that falsely offer a fragment cannot withhold it."""

from itertools import groupby

import pytest

from meshnet.core.gossip.state.codec import (
    Want,
    pack_announcement,
    pack_nodes,
    parse_want,
)
from meshnet.core.gossip.state.fragments import Fragment
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.gossip.sync import fetch_table
from meshnet.core.gossip.sync.fetch_table import FETCH_TIME_SLICE_S
from meshnet.ids import PeerName
from meshnet.wire.messages import MessageType
from support.channels import build_signed_fragment
from support.gossip_net import CHANNELS, IDENTITIES, GossipNetwork
from support.samples import CAROL, identity

ONE = CHANNELS[0]
BIG = MerkleTree.from_entries((b"key %d" % number, bytes(200)) for number in range(2000))
FRAGMENT = build_signed_fragment(CAROL, ONE, BIG)
HUB, HONEST, *LIARS = (who.name for who in IDENTITIES[:4])


def star() -> GossipNetwork:
    """Build a star in which only the hub's honest neighbour has Carol's fragment."""
    net = GossipNetwork(4, announces_link=lambda _writer, _peer: False)
    for other in (HONEST, *LIARS):
        net.link(HUB, other)
    net.run()
    net.nodes[HONEST].publish(ONE, FRAGMENT)
    net.nodes[HONEST].messages_to_send()  # Drop the announcements.
    return net


def announce(net: GossipNetwork, who: PeerName, fragment: Fragment = FRAGMENT) -> None:
    body = pack_announcement(ONE, fragment.head)
    net.nodes[HUB].receive(who, MessageType.DELTA, body, net.now)


def drain_requests(net: GossipNetwork, who: PeerName) -> list[Want]:
    """Intercept and return the hub's requests to ``who`` for Carol's fragment."""
    while net.nodes[HUB].has_more_to_send:
        net.collect(HUB)
    queue = net.queues[HUB, who]
    wants = [parse_want(body) for kind, body in queue if kind is MessageType.WANT]
    queue.clear()
    return [want for want in wants if want.tree is not None]


def respond(net: GossipNetwork, who: PeerName, want: Want, tree: MerkleTree = BIG) -> None:
    nodes = pack_nodes(want.tree, want.root, [(path, tree.node_at(path)) for path in want.paths])
    net.nodes[HUB].receive(who, MessageType.NODES, nodes, net.now)


def test_alternating_unresponsive_sources_cannot_withhold_a_fragment() -> None:
    net = star()
    for turn in range(4):
        net.now = turn * FETCH_TIME_SLICE_S
        announce(net, LIARS[turn % 2])
        if drain_requests(net, HONEST):
            break
        net.now += 2
        announce(net, HONEST)
    assert turn <= 2


def test_responsive_source_is_not_replaced_by_an_unresponsive_one() -> None:
    net = star()
    announce(net, LIARS[0])
    assert drain_requests(net, LIARS[0])
    announce(net, HONEST)
    for turn in range(1, 6):
        net.now = turn * FETCH_TIME_SLICE_S
        announce(net, LIARS[0])
        assert not drain_requests(net, LIARS[0])
        [want] = drain_requests(net, HONEST)
        respond(net, HONEST, want)


def test_time_slices_of_responsive_sources_grow() -> None:
    net, sources = star(), []
    for second in range(50):
        net.now = float(second)
        for who in (LIARS[0], HONEST):
            announce(net, who)
        for who in (LIARS[0], HONEST):
            for want in drain_requests(net, who):
                sources.append(who)
                respond(net, who, Want(want.tree, want.root, want.paths[:1]))
    turns = [len(list(turn)) for _, turn in groupby(sources)]
    assert [turn // 5 for turn in turns[:6]] == [1, 1, 1, 1, 2, 2]


def test_announcing_each_version_first_cannot_withhold_a_fragment() -> None:
    net, tree = star(), BIG
    written = {}
    for second in range(60):
        net.now = float(second)
        tree = tree.updated([(b"key %d" % second, b"another")])
        written[tree.digest] = tree
        newest = build_signed_fragment(CAROL, ONE, tree, 2 + second)
        announce(net, LIARS[second % 2], newest)
        drain_requests(net, LIARS[second % 2])
        announce(net, HONEST, newest)
        for _ in range(5):
            for want in drain_requests(net, HONEST):
                respond(net, HONEST, want, written[want.root])
    stored = net.get_fragment(HUB, CAROL.name)
    assert stored is not None
    assert stored.head.sequence > 50


@pytest.mark.parametrize("is_lost", [False, True])
def test_next_source_resumes_from_the_buffered_nodes(is_lost: bool) -> None:
    net = star()
    announce(net, LIARS[0])
    [want] = drain_requests(net, LIARS[0])
    respond(net, LIARS[0], want)
    announce(net, HONEST)
    [want] = drain_requests(net, LIARS[0])
    if is_lost:
        net.unlink(HUB, LIARS[0])
    else:
        empty = pack_nodes(want.tree, want.root, ())
        net.nodes[HUB].receive(LIARS[0], MessageType.NODES, empty, net.now)
    assert net.nodes[HUB]._context.fetches.buffered_bytes > 0
    assert drain_requests(net, HONEST) == [want]
    respond(net, HONEST, want)
    net.run()
    assert net.get_fragment(HUB, CAROL.name) is not None


def test_number_of_queued_offers_is_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fetch_table, "MAX_OFFERS", 3)
    net = star()
    for number in range(10):
        for who in (LIARS[0], HONEST):
            announce(net, who, build_signed_fragment(identity(number + 100), ONE, BIG))
    [honest] = [n for n in net.nodes[HUB].neighbours if n.peer == HONEST]
    assert len(honest.offers) == 3
    net.unlink(HUB, LIARS[0])
    assert not honest.offers


def test_late_response_after_writer_retraction_is_no_violation() -> None:
    net = star()
    announce(net, HONEST)
    [want] = drain_requests(net, HONEST)
    respond(net, HONEST, want)
    [late] = drain_requests(net, HONEST)
    other = MerkleTree.from_entries((b"other %d" % number, bytes(200)) for number in range(2000))
    newer = build_signed_fragment(CAROL, ONE, other, 2)
    net.now = FETCH_TIME_SLICE_S
    announce(net, LIARS[0], newer)
    assert drain_requests(net, LIARS[0])
    superseding = pack_announcement(ONE, newer.head, is_response=True)
    net.nodes[HUB].receive(LIARS[0], MessageType.DELTA, superseding, net.now)
    [want] = drain_requests(net, LIARS[0])
    respond(net, LIARS[0], want, other)
    net.now *= 2
    announce(net, HONEST)
    respond(net, HONEST, late)
    [want] = drain_requests(net, HONEST)
    assert want.root == BIG.digest
