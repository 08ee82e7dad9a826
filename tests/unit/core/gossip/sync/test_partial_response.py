"""Tests of `PartialResponse`: large responses are processed in batches and fully validated."""

import pytest

from meshnet.core.gossip.state import codec
from meshnet.core.gossip.state.codec import Entries, Nodes, WireNode, pack_nodes, parse_want
from meshnet.core.gossip.state.fragments import Fragment, sign_fragment
from meshnet.core.gossip.state.merkle import EMPTY, MerkleTree
from meshnet.core.gossip.sync import exchange, sender
from meshnet.core.gossip.sync.neighbour import BATCH_ENTRIES, PartialResponse
from meshnet.core.gossip.sync.tree_fetch import Fetch
from meshnet.errors import CloseCode
from meshnet.ids import ChannelId
from meshnet.wire.messages import MessageType
from support.gossip_net import CHANNELS, GossipNetwork
from support.records import announcement
from support.samples import CAROL, NETWORK_ID
from support.scripted_peer import ScriptedPeer, create_engine

ONE = CHANNELS[0]
LARGE = MerkleTree.from_entries((b"key %d" % number, b"value") for number in range(2000))


def carol(tree: MerkleTree) -> Fragment:
    return sign_fragment(CAROL, NETWORK_ID, ONE, tree, incarnation=1, sequence=1)


def nodes(counts: list[int], *, heads: bool = False) -> PartialResponse:
    wire_nodes = (
        (f"{number:02x}", Entries(((b"k", b"v"),) * n)) for number, n in enumerate(counts)
    )
    return PartialResponse(
        Nodes(None if heads else (ONE, CAROL.name), bytes(32), tuple(wire_nodes))
    )


def sizes(response: PartialResponse) -> list[int]:
    """Drain a response and return the number of entries in each batch."""
    batch_sizes: list[int] = []
    while response.remaining:
        batch: list[tuple[str, WireNode]] = response.pop_batch()
        batch_sizes.append(
            sum(len(wire_node.entries) for _, wire_node in batch if isinstance(wire_node, Entries))
        )
    return batch_sizes


def test_large_response_is_split_into_batches_without_loss() -> None:
    response = nodes([20] * 30)
    assert response.is_large
    taken = sizes(response)
    assert sum(taken) == 600
    assert max(taken) <= BATCH_ENTRIES


def test_node_larger_than_a_batch_forms_its_own_batch() -> None:
    assert sizes(nodes([1, BATCH_ENTRIES + 1, 1])) == [1, BATCH_ENTRIES + 1, 1]


def test_small_response_is_one_batch() -> None:
    response = nodes([20, 20])
    assert not response.is_large
    assert sizes(response) == [40]


def test_index_heads_cost_more_than_entries() -> None:
    assert nodes([2, 2, 2], heads=True).is_large
    assert len(sizes(nodes([2] * 12, heads=True))) > 5


def test_fetch_receives_nodes_in_bounded_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    batch_sizes: list[int] = []
    add_nodes = Fetch.add_nodes

    def counted(self: Fetch, wire_nodes: list[tuple[str, WireNode]]) -> None:
        batch_sizes.append(
            sum(len(one.entries) for _, one in wire_nodes if isinstance(one, Entries))
        )
        add_nodes(self, wire_nodes)

    monkeypatch.setattr(Fetch, "add_nodes", counted)
    net = GossipNetwork(2)
    a, b = net.nodes
    net.nodes[a].publish(ONE, carol(LARGE))
    net.link(a, b)
    net.run()
    stored = net.nodes[b].replica.get(ONE, CAROL.name)
    assert stored is not None
    assert dict(stored.tree) == dict(LARGE)
    assert sum(batch_sizes) == len(LARGE)
    assert max(batch_sizes) <= BATCH_ENTRIES


def test_forged_node_at_the_end_of_a_large_response_closes_the_link() -> None:
    who = ScriptedPeer(create_engine())
    who.dial()
    who.send_message(MessageType.DELTA, announcement(carol(LARGE).head.raw, ONE))
    answered, forged = 0, False
    for _ in range(100):
        wants = [parse_want(body) for body in who.messages(MessageType.WANT)]
        wants = [want for want in wants if want.tree == (ONE, CAROL.name)]
        if len(wants) > answered and not forged:
            answered, want = len(wants), wants[-1]
            reply_nodes = [(path, LARGE.node_at(path)) for path in want.paths]
            if forged := len(reply_nodes) > 30:
                reply_nodes[-1] = (reply_nodes[-1][0], EMPTY.updated([(b"another", b"")]).root)
            who.send_message(MessageType.NODES, pack_nodes(want.tree, want.root, reply_nodes))
            assert who.established(), "the forged node has not been processed yet"
        who.now += 0.001
        who.engine.handle_timer(who.now)
        who.drain()
    assert forged
    assert not who.established()
    assert who.end.close_code is CloseCode.PROTOCOL_ERROR


def test_output_per_iteration_is_bounded_with_many_neighbours(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    net = GossipNetwork(12, announces_link=lambda _writer, _peer: False)
    first, *others = net.nodes
    for other in others:
        net.link(first, other)
    net.run()
    change = MerkleTree.from_entries((b"key %d" % number, bytes(100)) for number in range(80))
    packed: list[MerkleTree] = []
    pack_delta = codec.pack_delta

    def counted(channel: ChannelId, fragment: Fragment, base: MerkleTree) -> bytes:
        packed.append(base)
        return pack_delta(channel, fragment, base)

    monkeypatch.setattr(sender, "pack_delta", counted)
    node = net.nodes[first]
    node.publish(ONE, carol(change))
    recipients: list[object] = []
    turns = 0
    while turn := node.messages_to_send():
        assert sum(len(body) for _, _, body in turn[:-1]) < exchange.SEND_BUDGET_BYTES
        recipients += [peer for peer, kind, _ in turn if kind is MessageType.DELTA]
        turns += 1
    assert sorted(map(str, recipients)) == sorted(map(str, others)), "one delta per neighbour"
    assert turns >= 5
    assert packed == [EMPTY], "the delta is encoded once for all neighbours with that base"
