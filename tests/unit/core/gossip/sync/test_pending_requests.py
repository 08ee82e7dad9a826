"""Tests of `PendingRequests`: lost requests are retransmitted, slow ones are not."""

import pytest

from meshnet.core.gossip.state.codec import Entries, Nodes, parse_want
from meshnet.core.gossip.state.merkle import EMPTY_DIGEST, MerkleTree
from meshnet.core.gossip.sync.neighbour import PendingRequests
from meshnet.ids import PeerName
from meshnet.wire.messages import MessageType
from support.gossip_net import CHANNELS, IDENTITIES, GossipNetwork

ONE = CHANNELS[0]
A, B = (who.name for who in IDENTITIES[:2])
BIG = MerkleTree.from_entries((b"key %d" % number, bytes(200)) for number in range(2000))


def build_probe_response(requests: PendingRequests) -> Nodes:
    return Nodes(None, EMPTY_DIGEST, ((requests.build_probe().paths[0], Entries(())),))


def test_request_still_pending_after_the_probe_response_is_lost() -> None:
    requests = PendingRequests()
    for tree in (None, (ONE, A), (ONE, B)):
        requests.add(tree, 0.0)
    response = build_probe_response(requests)
    requests.complete(None, 0.0)
    requests.complete((ONE, B), 0.0)
    requests.add((ONE, B), 0.0)
    assert requests.pop_lost(response) == [(ONE, A)]
    assert (ONE, A) not in requests
    assert (ONE, B) in requests, "this request was sent after the probe"


def test_unsolicited_probe_response_is_ignored() -> None:
    """Otherwise a neighbour could trigger endless retransmissions for a few bytes each."""
    requests = PendingRequests()
    requests.add(None, 0.0)
    response = build_probe_response(requests)
    assert requests.pop_lost(response) == [None]
    requests.add(None, 0.0)
    assert requests.pop_lost(response) == []
    [(path, wire_node)] = response.nodes
    unsolicited = Nodes(None, EMPTY_DIGEST, ((f"{int(path, 16) + 1:064x}", wire_node),))
    assert requests.pop_lost(unsolicited) is None
    assert None in requests


def pair() -> GossipNetwork:
    net = GossipNetwork(2)
    net.link(A, B)
    net.run()
    return net


def lose(net: GossipNetwork, a: PeerName, b: PeerName, lost: MessageType) -> None:
    """Run until ``a`` sends ``b`` a message of the type ``lost``, and drop it."""
    for _ in range(100):
        net.collect(a)
        net.collect(b)
        if any(kind is lost for kind, _ in net.queues[a, b]):
            net.queues[a, b].clear()
            return
        net.deliver(a, b)
        net.deliver(b, a)
    raise AssertionError(f"no {lost.name} was sent")


def are_equal(net: GossipNetwork) -> bool:
    return net.nodes[A].replica.index.digest == net.nodes[B].replica.index.digest


@pytest.mark.parametrize("lost", [MessageType.WANT, MessageType.NODES])
@pytest.mark.parametrize(
    "tree", [BIG, MerkleTree.from_entries([(b"key", b"value")])], ids=["big", "small"]
)
def test_anti_entropy_recovers_from_a_lost_request_or_response(
    tree: MerkleTree, lost: MessageType
) -> None:
    net = pair()
    net.publish(A, tree)
    net.collect(A)
    net.queues[A, B].clear()
    net.send_digests()
    sender, receiver = (B, A) if lost is MessageType.WANT else (A, B)
    lose(net, sender, receiver, lost)
    net.run()
    assert not are_equal(net)
    net.converge()
    assert are_equal(net)


def collect_requests(digests_meanwhile: int) -> list[bytes]:
    """Return B's fragment requests when A's responses are delayed behind some digests."""
    net = pair()
    net.publish(A, BIG)
    net.collect(A)
    net.deliver(A, B)
    net.collect(B)
    assert [kind for kind, _ in net.queues[B, A]] == [MessageType.WANT]
    for _ in range(digests_meanwhile):
        net.nodes[A].send_digest(B)
        net.collect(A)
        net.deliver(A, B)
        net.collect(B)
    net.run()
    assert are_equal(net)
    wants = [body for *_, kind, body in net.sent if kind is MessageType.WANT]
    return [body for body in wants if parse_want(body).tree is not None]


def test_slow_request_is_not_retransmitted() -> None:
    assert collect_requests(digests_meanwhile=5) == collect_requests(digests_meanwhile=0)


def test_no_probe_is_sent_without_pending_requests() -> None:
    net = pair()
    net.converge()
    net.sent.clear()
    net.converge()
    assert {kind for *_, kind, _ in net.sent} == {MessageType.DIGEST}
