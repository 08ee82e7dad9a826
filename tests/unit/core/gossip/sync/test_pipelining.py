"""A large fragment is fetched with pipelined requests, as far as the path has room for them."""

import random
from collections import Counter

import pytest

from meshnet.core.gossip.state.codec import parse_nodes, parse_want
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.gossip.sync import fetcher, tree_fetch
from meshnet.core.gossip.sync.fetch_table import FETCH_TIME_SLICE_S
from meshnet.core.gossip.sync.neighbour import MAX_FETCHES, MAX_PATH_SHARE, MAX_WINDOW, FetchWindow
from meshnet.wire.cursor import MalformedError
from meshnet.wire.messages import MessageType
from support.gossip_net import CHANNELS, IDENTITIES, GossipNetwork
from support.matrix import expand_seed, seeds

A, B, C = (who.name for who in IDENTITIES[:3])
RTT_S = 0.08


def build_tree(count, size_bytes=300):
    return MerkleTree.from_entries((b"%d" % key, bytes(size_bytes)) for key in range(count))


@pytest.fixture(autouse=True)
def small_requests(monkeypatch):
    """Make a small tree take as many requests as a large one."""
    for module in (fetcher, tree_fetch):
        monkeypatch.setattr(module, "MAX_PATHS", 4)


def run_round_trip(net):
    """Let every peer finish its work, and deliver its output half an RTT later; do that twice."""
    for _ in range(2):
        for who, node in net.nodes.items():
            net.collect(who)
            while node.has_more_to_send:
                net.collect(who)
        net.now += RTT_S / 2
        for link in list(net.queues):
            while net.deliver(*link):
                pass


def start_fetch(tree, round_trips=0):
    net = GossipNetwork(3)
    net.publish(A, tree)
    net.link(A, B)
    for _ in range(round_trips):
        run_round_trip(net)
    return net


def list_requested_paths(net):
    wants = [parse_want(body) for *_, kind, body in net.sent if kind is MessageType.WANT]
    return [path for want in wants if want.tree is not None for path in want.paths]


def test_large_fragment_takes_few_round_trips_and_no_node_is_requested_twice():
    net = start_fetch(build_tree(2000))
    [source] = net.nodes[B].neighbours
    for _ in range(16):
        run_round_trip(net)
        assert len(source.pending) + len(source.unread) <= MAX_FETCHES
    assert net.get_fragment(B, A) is not None
    paths = Counter(list_requested_paths(net))
    assert len(paths) > 50 * 4
    assert set(paths.values()) == {1}


def test_nodes_that_did_not_fit_into_a_response_are_requested_again():
    net = start_fetch(build_tree(100, 16_000), round_trips=16)
    assert net.get_fragment(B, A) is not None


def test_forged_node_in_a_pipelined_response_is_detected():
    net = start_fetch(build_tree(2000), round_trips=6)
    while len(net.queues[A, B]) < 4:
        net.deliver(B, A)
        net.collect(A)
        net.collect(B)
    kind, body = net.queues[A, B][2]
    assert parse_nodes(body).tree == (CHANNELS[0], A)
    net.queues[A, B][2] = kind, body[:-1] + bytes([body[-1] ^ 1])
    with pytest.raises(MalformedError, match="digest"):
        net.run()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1))
def test_pipelined_fetch_survives_loss_writes_and_changes_of_its_source(seed, monkeypatch):
    monkeypatch.setattr(FetchWindow, "size", property(lambda _: 8, lambda *_: None), raising=False)
    tree = build_tree(300)
    for rng in map(random.Random, expand_seed(seed, 20)):
        net = GossipNetwork(3)
        net.publish(A, tree)
        net.link(A, C)
        net.run()
        net.link(A, B)
        net.link(B, C)
        for number in range(300):
            link = rng.choice([(A, B), (B, A), (C, B), (B, C), (A, C)])
            net.collect(link[0])
            net.deliver(*link)
            match rng.randrange(40):
                case 0:
                    net.write(A, CHANNELS[0], b"%d" % number, b"new")
                case 1 if net.queues[link]:
                    net.queues[link].pop()
                case 2 | 3:
                    net.now += FETCH_TIME_SLICE_S
                    net.send_digests()
        for _ in range(3):
            net.converge()
        assert net.get_fragment(B, A).head == net.get_fragment(A, A).head


def settle_window(rtt_s, transfer_s, *, is_backlogged=False):
    """Return the window after some rounds on a path that takes ``transfer_s`` per response."""
    window, now = FetchWindow(), 0.0
    window.handle_response(-rtt_s, now, is_backlogged=False)
    for _ in range(20):
        sent_at, now = now, now + rtt_s
        for _ in range(window.size):
            now += transfer_s
            window.handle_response(sent_at, now, is_backlogged=is_backlogged)
    return window


def test_window_leaves_part_of_a_slow_line_to_frames():
    size = settle_window(RTT_S, 0.005).size
    assert 1 < size <= MAX_PATH_SHARE * RTT_S / 0.005


def test_window_opens_behind_a_sender_that_paces_as_bbr_starts():
    """That sender spreads the responses of a round over 1 / 2.89 of it, however many they are."""
    window, now = FetchWindow(), 0.0
    window.handle_response(-RTT_S, now, is_backlogged=False)
    for _ in range(10):
        sent_at, now, count = now, now + RTT_S, window.size
        for _ in range(count):
            now += RTT_S / 2.89 / count
            window.handle_response(sent_at, now, is_backlogged=False)
    assert window.size == MAX_WINDOW


def test_window_stays_closed_on_a_lan():
    assert settle_window(0.0005, 0.001).size == 1


def test_local_processing_does_not_close_the_window_but_a_pause_does():
    window = settle_window(RTT_S, 0.005, is_backlogged=True)
    assert window.size == MAX_WINDOW
    window.handle_request(1000.0)
    assert window.size == 1
