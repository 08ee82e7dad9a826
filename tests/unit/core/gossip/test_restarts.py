"""Tests that restarts and removals leave only bounded state at a neighbour."""

import pytest

from meshnet.core.gossip.state.events import Changed, Synced
from meshnet.core.gossip.state.fragments import SEQUENCES_PER_START
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.gossip.sync import remover
from meshnet.core.gossip.sync.exchange import Gossip
from meshnet.ids import ChannelId, PeerName
from support.gossip_net import CHANNELS, IDENTITIES
from support.object_counts import count_reachable_objects
from support.samples import NETWORK_ID

ONE = CHANNELS[0]
RESTARTS = 1000


def start_peer(number: int, peer: int = 0) -> Gossip:
    return Gossip(
        IDENTITIES[peer],
        NETWORK_ID,
        incarnation=1,
        first_sequence=number * SEQUENCES_PER_START,
        announces_link=lambda _writer, _peer: False,
        is_alive=lambda _peer: True,
    )


def exchange(one: Gossip, one_name: PeerName, other: Gossip, other_name: PeerName) -> None:
    """Exchange messages until both peers are idle."""
    while True:
        outputs = one.messages_to_send(), other.messages_to_send()
        if not any(outputs):
            return
        for to, kind, body in outputs[0]:
            assert to == other_name
            other.receive(one_name, kind, body, 0.0)
        for _, kind, body in outputs[1]:
            one.receive(other_name, kind, body, 0.0)


@pytest.mark.slow
def test_thousand_restarts_do_not_leak_state() -> None:
    a, b = (who.name for who in IDENTITIES[:2])
    stable = start_peer(1, peer=1)
    object_counts: list[int] = []
    for number in range(1, RESTARTS + 1):
        restarted = start_peer(number)
        stable.neighbour_up(a)
        restarted.neighbour_up(b)
        restarted.publish(
            ONE, restarted.sign(ONE, MerkleTree.from_entries([(b"life", b"%8d" % number)]))
        )
        exchange(restarted, a, stable, b)
        while (event := stable.next_event()) is not None:
            assert isinstance(event, Changed | Synced)
        fragment = stable.replica.get(ONE, a)
        assert fragment is not None
        assert fragment.head.sequence // SEQUENCES_PER_START == number
        stable.neighbour_down(a)
        if number in (10, RESTARTS // 2, RESTARTS):
            object_counts.append(
                count_reachable_objects(
                    (
                        stable.replica,
                        stable._context.superseded,
                        stable._context.fetches._active,
                        stable._neighbours,
                        stable._context.rejected,
                        stable._signer._included_sequence,
                    )
                )
            )
    assert max(object_counts) - min(object_counts) <= 0.05 * min(object_counts), object_counts


def test_removal_queue_of_a_slow_neighbour_is_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Removals that were evicted from the store could not be sent anyway."""
    monkeypatch.setattr(remover, "MAX_REMOVALS", 3)
    a, b = (who.name for who in IDENTITIES[:2])
    gossip = start_peer(1)
    gossip.neighbour_up(b)
    gossip.set_writable(b, False)
    for number in range(8):
        channel = ChannelId(f"channel {number}", "any")
        gossip.publish(channel, gossip.sign(channel, MerkleTree.from_entries([(b"key", b"value")])))
        gossip.remove(channel, a, 0.0)
    [neighbour] = gossip.neighbours
    assert [channel.name for channel, _ in neighbour.ordered_removals] == [
        f"channel {n}" for n in (5, 6, 7)
    ]
