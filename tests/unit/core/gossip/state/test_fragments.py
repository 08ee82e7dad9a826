"""Tests of signed heads: parsing, verification and ordering."""

import itertools

import pytest

from meshnet.core.gossip.state.fragments import (
    HEAD_BYTES,
    MAX_CHANNEL_NAME_BYTES,
    MAX_FRAGMENT_BYTES,
    MAX_SEQUENCE,
    MAX_TYPE_NAME_BYTES,
    Fragment,
    Head,
    build_fragment,
    pack_channel,
    parse_head,
    read_channel,
    sign_fragment,
    verify_head,
)
from meshnet.core.gossip.state.merkle import EMPTY, MerkleTree
from meshnet.errors import AuthenticationError
from meshnet.ids import ChannelId
from meshnet.wire.crypto import SIGNATURE_BYTES
from meshnet.wire.cursor import Cursor, MalformedError
from support.records import TOPOLOGY, head_body, signed
from support.samples import ALICE, BOB, NETWORK_ID, flip

TREE = MerkleTree.from_entries([(b"key", b"value"), (b"other", b"")])


def fragment(tree: MerkleTree = TREE, *, sequence: int = 5, incarnation: int = 9) -> Fragment:
    return sign_fragment(
        ALICE, NETWORK_ID, TOPOLOGY, tree, incarnation=incarnation, sequence=sequence
    )


def is_valid(raw: bytes, channel: ChannelId = TOPOLOGY, network: bytes = NETWORK_ID) -> bool:
    try:
        verify_head(parse_head(raw), network, channel)
    except MalformedError, AuthenticationError:
        return False
    return True


def test_signed_head_round_trips() -> None:
    head = fragment().head
    assert parse_head(head.raw) == head
    assert is_valid(head.raw)
    assert (head.writer, head.public_key) == (ALICE.name, ALICE.public_key)
    assert (head.incarnation, head.sequence) == (9, 5)
    assert (head.root, head.size_bytes) == (TREE.digest, TREE.size_bytes)


def test_manually_built_head_matches_the_signed_one() -> None:
    body = head_body(ALICE, TREE, sequence=5, incarnation=9)
    assert signed(ALICE, body) == fragment().head.raw


def test_any_flipped_bit_invalidates_a_head() -> None:
    raw = fragment().head.raw
    assert not any(is_valid(flip(raw, bit)) for bit in range(8 * len(raw)))


def test_head_of_wrong_length_is_malformed() -> None:
    raw = fragment().head.raw
    assert len(raw) == HEAD_BYTES
    for invalid in (*(raw[:size] for size in range(len(raw))), raw + b"\0"):
        with pytest.raises(MalformedError):
            parse_head(invalid)


def test_head_is_bound_to_its_network_channel_and_type() -> None:
    raw = fragment().head.raw
    name, kind = TOPOLOGY
    assert not is_valid(raw, network=b"another!")
    assert not is_valid(raw, ChannelId("another", kind))
    assert not is_valid(raw, ChannelId(name, "another"))
    # The boundary between name and type is signed too.
    assert not is_valid(raw, ChannelId(name + kind[0], kind[1:]))


def test_head_signed_by_another_key_is_rejected() -> None:
    assert not is_valid(signed(BOB, head_body(ALICE, TREE, sequence=5)))


def test_writer_name_is_derived_from_the_key() -> None:
    assert parse_head(signed(BOB, head_body(BOB, TREE, sequence=5))).writer == BOB.name


def test_maximum_u64_sequence_is_rejected() -> None:
    assert is_valid(signed(ALICE, head_body(ALICE, TREE, sequence=MAX_SEQUENCE)))
    with pytest.raises(MalformedError, match="sequence"):
        parse_head(signed(ALICE, head_body(ALICE, TREE, sequence=MAX_SEQUENCE + 1)))


def test_fragment_size_is_limited() -> None:
    for size_bytes in (MAX_FRAGMENT_BYTES, MAX_FRAGMENT_BYTES + 1):
        raw = signed(ALICE, head_body(ALICE, TREE, sequence=1, size_bytes=size_bytes))
        assert is_valid(raw) == (size_bytes == MAX_FRAGMENT_BYTES)


def test_head_and_entries_must_match() -> None:
    head = fragment().head
    assert build_fragment(head, TREE) == fragment()
    assert build_fragment(head, EMPTY) is None
    body = head_body(ALICE, TREE, sequence=1, size_bytes=TREE.size_bytes - 1)
    assert build_fragment(parse_head(signed(ALICE, body)), TREE) is None


def test_empty_fragment_is_valid() -> None:
    empty = fragment(EMPTY)
    assert (empty.head.size_bytes, empty.head.root) == (0, bytes(32))
    assert build_fragment(empty.head, EMPTY) == empty


@pytest.mark.parametrize(
    "channel",
    [
        ChannelId("n" * (MAX_CHANNEL_NAME_BYTES + 1), "type"),
        ChannelId("name", "t" * (MAX_TYPE_NAME_BYTES + 1)),
        ChannelId("name\n", "type"),
        ChannelId("name", "\x1b"),
    ],
)
def test_channel_names_must_be_short_and_printable(channel: ChannelId) -> None:
    with pytest.raises(ValueError, match=rf"{MAX_CHANNEL_NAME_BYTES}|{MAX_TYPE_NAME_BYTES}"):
        pack_channel(channel)
    name, kind = (text.encode() for text in channel)
    with pytest.raises(MalformedError):
        read_channel(Cursor(bytes((len(name),)) + name + bytes((len(kind),)) + kind))


# Order.


def in_order(*versions: Fragment) -> list[Head]:
    return sorted((version.head for version in versions), key=lambda head: head.order)


def test_heads_are_ordered_by_sequence_then_incarnation() -> None:
    versions = (
        fragment(sequence=1, incarnation=9),
        fragment(sequence=2, incarnation=1),
        fragment(sequence=2, incarnation=2),
    )
    for shuffled in itertools.permutations(versions):
        assert in_order(*shuffled) == [version.head for version in versions]


def test_equal_sequences_are_ordered_by_root_and_contradict() -> None:
    first, second = fragment().head, fragment(EMPTY).head
    assert (first.order > second.order) == (first.root > second.root)
    assert first.contradicts(second)
    assert second.contradicts(first)


@pytest.mark.parametrize(
    "other",
    [fragment(), fragment(EMPTY, sequence=6), fragment(EMPTY, incarnation=8)],
    ids=["identical", "different sequence", "different incarnation"],
)
def test_different_sequence_or_equal_content_is_no_contradiction(other: Fragment) -> None:
    assert not fragment().head.contradicts(other.head)


def test_heads_differing_in_signature_are_ordered_and_do_not_contradict() -> None:
    head = fragment().head
    resigned = parse_head(head.raw[:-SIGNATURE_BYTES] + bytes(SIGNATURE_BYTES))
    assert head.order > resigned.order
    assert not head.contradicts(resigned)
