"""Tests that arbitrary input never makes an engine raise or disrupts valid traffic."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.wire.datagram import HEADER, DatagramType, PartType, pack_part
from meshnet.wire.messages import GOSSIP_MESSAGES, MessageType
from support.records import build_entries, fragment
from support.samples import ALICE, BOB, BROADCAST, CAROL, endpoint, ethernet, mac
from support.scripted_peer import ScriptedPeer, create_engine

KINDS = st.sampled_from(DatagramType) | st.integers(0, 255)
INDEXES = st.sampled_from([0, 1, 0x600D]) | st.integers(0, 2**32 - 1)
HEADERS = st.builds(
    lambda kind, index, counter: HEADER.pack(kind, 0, 0, index, counter),
    KINDS,
    INDEXES,
    st.integers(0, 2**64 - 1),
)
DATAGRAMS = st.one_of(
    st.binary(max_size=60),
    st.builds(lambda head, body: head + body, HEADERS, st.binary(max_size=200)),
)
FRAME = ethernet(BROADCAST, mac(1))


def create_linked_peer() -> ScriptedPeer:
    return ScriptedPeer(create_engine()).dial()


@pytest.mark.slow
@given(st.lists(DATAGRAMS, max_size=20))
def test_arbitrary_datagrams_are_counted_as_drops(datagrams: list[bytes]) -> None:
    peer = create_linked_peer()
    session = peer.open_session()
    peer.frames.clear()
    for datagram in datagrams:
        peer.send_datagram(datagram, endpoint(66))
    assert sum(peer.drops.values()) == len(datagrams)
    peer.send_datagram(session.seal(pack_part(PartType.FRAME, FRAME)))
    assert peer.frames == [FRAME]
    assert peer.established()


@given(st.lists(st.binary(max_size=300), max_size=10))
def test_arbitrary_sealed_payloads_leave_the_session_usable(payloads: list[bytes]) -> None:
    peer = create_linked_peer()
    session = peer.open_session()
    for payload in payloads:
        peer.send_datagram(session.seal(payload))
    peer.frames.clear()
    peer.send_datagram(session.seal(pack_part(PartType.FRAME, FRAME)))
    assert peer.frames == [FRAME]


@given(st.lists(st.binary(max_size=100) | st.just(FRAME), max_size=10))
def test_arbitrary_local_frames_do_not_block_valid_ones(frames: list[bytes]) -> None:
    peer = create_linked_peer()
    peer.open_session()
    peer.engine.receive_frames(frames, peer.now)
    peer.drain()
    forwarded = peer.engine.counters.frames_sent
    assert forwarded + sum(peer.drops.values()) <= len(frames)
    assert forwarded >= frames.count(FRAME)


@given(st.lists(st.binary(max_size=200), max_size=5))
def test_arbitrary_bytes_on_a_new_link_do_not_affect_other_links(chunks: list[bytes]) -> None:
    peer = create_linked_peer()
    peer.engine.link_opened(99, endpoint(9), None, peer.now)
    for chunk in chunks:
        peer.engine.receive_link_bytes(99, chunk, peer.now)
        peer.drain()
    peer.send_message(MessageType.PING, b"12345678")
    assert peer.messages(MessageType.PONG) == [b"12345678"]


@given(st.lists(st.binary(min_size=1, max_size=200), max_size=5))
def test_arbitrary_link_records_do_not_affect_other_links(records: list[bytes]) -> None:
    peer = create_linked_peer()
    other = peer.add_peer(CAROL, at=endpoint(3)).dial()
    for record in records:
        if peer.established():
            peer.send_record(record)
    other.send_message(MessageType.PING, b"12345678")
    assert other.messages(MessageType.PONG) == [b"12345678"]


@pytest.mark.slow
@given(
    st.sampled_from([ALICE, BOB, CAROL]),
    st.integers(0, 2**64 - 2),
    st.binary(max_size=60),
    st.dictionaries(st.binary(max_size=20), st.binary(max_size=60), max_size=5),
)
def test_arbitrary_signed_fragments_do_not_close_the_link(
    writer: object, sequence: int, trailing: bytes, entries: dict[bytes, bytes]
) -> None:
    peer = create_linked_peer()
    identity = {id(each): each for each in (ALICE, BOB, CAROL)}[id(writer)]
    for number, content in enumerate((build_entries(trailing=trailing), entries)):
        peer.send_message(
            MessageType.DELTA,
            fragment(identity, content, sequence=min(sequence + number, 2**64 - 2)),
        )
    assert peer.established()
    peer.wait(30.0)


@given(st.lists(st.tuples(st.sampled_from(sorted(GOSSIP_MESSAGES)), st.binary(max_size=200))))
def test_arbitrary_gossip_does_not_affect_other_links(
    messages: list[tuple[MessageType, bytes]],
) -> None:
    peer = create_linked_peer()
    other = peer.add_peer(CAROL, at=endpoint(3)).dial()
    for kind, body in messages:
        if peer.established():
            peer.send_message(kind, body)
    other.send_message(MessageType.PING, b"12345678")
    assert other.messages(MessageType.PONG) == [b"12345678"]
