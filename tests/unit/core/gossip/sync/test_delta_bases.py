"""Tests of `DeltaBases`: stalled neighbours pin only a bounded amount of old versions."""

import pytest

from meshnet.core.gossip.state.codec import pack_announcement, parse_delta
from meshnet.core.gossip.state.fragments import Fragment
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.gossip.sync import applier
from meshnet.wire.messages import MessageType
from support.channels import build_signed_fragment
from support.gossip_net import CHANNELS, GossipNetwork
from support.samples import CAROL

ONE = CHANNELS[0]
MAX_BYTES = 200_000


def version(number: int, tree: MerkleTree) -> Fragment:
    return build_signed_fragment(CAROL, ONE, tree, number)


def build_stalled_star(trees: list[MerkleTree]) -> GossipNetwork:
    """Build a star whose hub has the last version and whose stalled leaves have one each."""
    net = GossipNetwork(1 + len(trees), announces_link=lambda _writer, _peer: False)
    hub, *others = net.nodes
    for number, (other, tree) in enumerate(zip(others, trees, strict=True), 1):
        fragment = version(number, tree)
        net.nodes[hub].publish(ONE, fragment)
        net.link(hub, other)
        net.nodes[hub].receive(
            other, MessageType.DELTA, pack_announcement(ONE, fragment.head), net.now
        )
        net.nodes[hub].set_writable(other, False)
    return net


def list_retained(net: GossipNetwork) -> list[Fragment]:
    hub = next(iter(net.nodes))
    return [known for n in net.nodes[hub].neighbours for known in n.known.values()]


def test_stalled_neighbours_do_not_pin_old_versions_indefinitely(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(applier, "MAX_REPLACED_BYTES", MAX_BYTES)
    trees = [
        MerkleTree.from_entries((b"%d of %d" % (key, number), bytes(1000)) for key in range(50))
        for number in range(20)
    ]
    net = build_stalled_star(trees)
    retained = list_retained(net)
    assert 2 <= len(retained) < 5
    assert sum(fragment.tree.size_bytes for fragment in retained[:-1]) <= MAX_BYTES
    # A neighbour whose base was evicted still receives the newest version.
    net.converge()
    fragments = [net.get_fragment(who, CAROL.name) for who in net.nodes]
    assert {f.tree.digest for f in fragments if f is not None} == {trees[-1].digest}
    assert None not in fragments


def test_versions_are_charged_only_for_unshared_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(applier, "MAX_REPLACED_BYTES", MAX_BYTES)
    trees = [MerkleTree.from_entries((b"%d" % key, bytes(1000)) for key in range(100))]
    for number in range(19):
        trees.append(trees[-1].updated([(b"%d" % number, b"another")]))
    net = build_stalled_star(trees)
    assert len(list_retained(net)) == 20
    net.sent.clear()
    hub, first = list(net.nodes)[:2]
    net.nodes[hub].set_writable(first, True)
    net.collect(hub)
    changes = [
        parse_delta(body).changes for *_, kind, body in net.sent if kind is MessageType.DELTA
    ]
    assert [len(change) for change in changes] == [19]
