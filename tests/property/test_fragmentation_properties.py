"""Tests that fragments reassemble in any order and that malicious ones use bounded memory."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.wire.ciphers import LARGEST_TAG_BYTES
from meshnet.wire.cursor import MalformedError
from meshnet.wire.datagram import HEADER_BYTES, PartType, parse_parts
from meshnet.wire.fragmentation import (
    FRAGMENT_HEADER,
    MAX_FRAGMENTS,
    MAX_INCOMPLETE,
    OVERHEAD_BYTES,
    REASSEMBLY_TIMEOUT_S,
    FragmentReassembler,
    fragment_plaintext,
)
from meshnet.wire.path_mtu import MIN_DATAGRAM_BYTES


def build_fragments(plaintext: bytes, number: int, max_bytes: int) -> list[bytes]:
    parts = list(fragment_plaintext(plaintext, number, max_bytes))
    assert all(len(part) <= max_bytes for part in parts)
    found = [parse_parts(part) for part in parts]
    assert all(kind == PartType.PIECE for [(kind, _)] in found)
    return [body for [(_, body)] in found]


@given(
    st.lists(st.binary(min_size=1, max_size=3000), min_size=1, max_size=MAX_INCOMPLETE),
    st.integers(OVERHEAD_BYTES + 1, 1400),
    st.randoms(use_true_random=False),
)
def test_fragments_reassemble_in_any_order(
    texts: list[bytes], max_bytes: int, rng: random.Random
) -> None:
    max_bytes = max(max_bytes, OVERHEAD_BYTES + max(map(len, texts)) // 20 + 1)
    fragments = [
        body
        for n, plaintext in enumerate(texts)
        for body in build_fragments(plaintext, n, max_bytes)
    ]
    rng.shuffle(fragments)
    reassembler = FragmentReassembler()
    found = [
        plaintext
        for fragment in fragments
        if (plaintext := reassembler.add(fragment, 0.0)) is not None
    ]
    assert sorted(found) == sorted(texts)
    assert reassembler.discarded == 0


@given(st.lists(st.binary(max_size=40), max_size=300))
def test_arbitrary_fragments_are_malformed_or_use_bounded_memory(fragments: list[bytes]) -> None:
    reassembler = FragmentReassembler()
    for fragment in fragments:
        try:
            plaintext = reassembler.add(fragment, 0.0)
        except MalformedError:
            continue
        assert plaintext is None or len(plaintext) == FRAGMENT_HEADER.unpack_from(fragment)[2]
    assert len(reassembler._incomplete) <= MAX_INCOMPLETE


def test_evicted_incomplete_plaintexts_are_counted() -> None:
    reassembler = FragmentReassembler()
    for number in range(MAX_INCOMPLETE + 5):
        assert reassembler.add(build_fragments(bytes(100), number, 60)[0], 0.0) is None
    assert reassembler.discarded == 5


def test_reused_number_does_not_mix_plaintexts() -> None:
    reassembler = FragmentReassembler()
    old, new = (build_fragments(letter * 20, 3, OVERHEAD_BYTES + 10) for letter in (b"o", b"n"))
    assert reassembler.add(old[0], 0.0) is None
    assert reassembler.add(new[1], REASSEMBLY_TIMEOUT_S) is None
    assert reassembler.add(new[0], REASSEMBLY_TIMEOUT_S) == b"n" * 20
    assert reassembler.discarded == 1


def test_fragment_limit_fits_the_largest_plaintext_and_is_enforced() -> None:
    largest = build_fragments(
        bytes(65535), 1, MIN_DATAGRAM_BYTES[False] - HEADER_BYTES - LARGEST_TAG_BYTES
    )
    assert len(largest) < MAX_FRAGMENTS
    fragments = build_fragments(bytes(MAX_FRAGMENTS + 1), 1, OVERHEAD_BYTES + 1)
    reassembler = FragmentReassembler()
    for fragment in fragments[:-1]:
        assert reassembler.add(fragment, 0.0) is None
    with pytest.raises(MalformedError):
        reassembler.add(fragments[-1], 0.0)
