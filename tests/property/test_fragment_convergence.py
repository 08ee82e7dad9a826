"""Tests that peers converge on the same fragments regardless of order and duplication."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.core.gossip.state.fragments import pack_channel
from meshnet.core.gossip.sync.exchange import Gossip
from meshnet.ids import PeerName
from meshnet.wire.identity import Identity
from meshnet.wire.messages import MessageType
from support.records import TOPOLOGY, UNKNOWN, fragment, parse_delta_head
from support.samples import ALICE, BOB, CAROL, NETWORK_ID, identity

READER, SENDER = identity(8), identity(9)
CHANNELS = [TOPOLOGY, UNKNOWN]
FRAGMENTS = st.builds(
    lambda who, incarnation, sequence, entries, channel: fragment(
        who, entries, incarnation=incarnation, sequence=sequence, channel=channel
    ),
    st.sampled_from([ALICE, BOB, CAROL]),
    st.integers(0, 1),
    st.integers(0, 3),
    st.dictionaries(st.sampled_from([b"a", b"b"]), st.sampled_from([b"", b"x"])),
    st.sampled_from(CHANNELS),
)


def create_gossip(who: Identity) -> Gossip:
    return Gossip(
        who,
        NETWORK_ID,
        incarnation=1,
        first_sequence=0,
        announces_link=lambda _writer, _peer: False,
        is_alive=lambda _peer: True,
    )


def create_reader(bodies: list[bytes]) -> Gossip:
    reader = create_gossip(READER)
    reader.neighbour_up(SENDER.name)
    for body in bodies:
        reader.receive(SENDER.name, MessageType.DELTA, body, 0.0)
    return reader


@pytest.mark.slow
@given(st.data(), st.lists(FRAGMENTS, max_size=12))
def test_state_is_independent_of_order_and_duplication(
    data: st.DataObject, bodies: list[bytes]
) -> None:
    shuffled = data.draw(st.permutations(bodies))
    repeated = data.draw(st.permutations(bodies + shuffled))
    digests = {create_reader(each).replica.index.digest for each in (bodies, shuffled, repeated)}
    assert len(digests) == 1


@pytest.mark.slow
@given(st.lists(FRAGMENTS, max_size=12), st.lists(FRAGMENTS, max_size=12))
def test_propagating_only_new_fragments_loses_nothing(
    here: list[bytes], there: list[bytes]
) -> None:
    relay, far = create_reader(here), create_gossip(identity(7))
    relay.neighbour_up(far_name := identity(7).name)
    far.neighbour_up(READER.name)
    exchange_all(relay, READER.name, far, far_name)
    for body in there:
        relay.receive(SENDER.name, MessageType.DELTA, body, 0.0)
        exchange_all(relay, READER.name, far, far_name)
    assert far.replica.index.digest == relay.replica.index.digest
    assert relay.replica.index.digest == create_reader(here + there).replica.index.digest


def exchange_all(one: Gossip, one_name: PeerName, other: Gossip, other_name: PeerName) -> None:
    """Exchange messages between two peers until neither has any to send."""
    progressed = True
    while progressed:
        progressed = False
        for sender, name, receiver, to in (
            (one, one_name, other, other_name),
            (other, other_name, one, one_name),
        ):
            for peer, kind, body in sender.messages_to_send():
                if peer == to:
                    receiver.receive(name, kind, body, 0.0)
                    progressed = True


@given(st.lists(FRAGMENTS, max_size=12))
def test_greatest_head_in_the_total_order_wins(bodies: list[bytes]) -> None:
    replica = create_reader(bodies).replica
    for channel in CHANNELS:
        heads = [
            parse_delta_head(body, channel)
            for body in bodies
            if body.startswith(pack_channel(channel))
        ]
        for writer, stored in replica.channel(channel).items():
            assert stored.head.order == max(head.order for head in heads if head.writer == writer)
        assert replica.channel(channel).keys() == {head.writer for head in heads}
