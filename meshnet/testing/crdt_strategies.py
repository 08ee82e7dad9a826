"""Hypothesis strategies for any CRDT state that peers can produce. Requires hypothesis.

This includes malicious states: two values under one dot (update ID) or Lamport counter, and
removals of elements never added. The value pools are small, so that generated states overlap.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hypothesis import strategies as st

from meshnet.crdt.base import MAX_COUNTER, Lattice
from meshnet.crdt.counter import Counter
from meshnet.crdt.lww import LwwMap, LwwRegister
from meshnet.crdt.orset import OrMap, OrSet
from meshnet.ids import PeerName

Entries = Mapping[bytes, bytes]
"""A CRDT's encoded entries, by encoded key."""

WRITERS = [PeerName(bytes((number,)) * 16) for number in (1, 2, 3)]
"""The peers that write the generated values."""
TYPES: list[type[Lattice[Any]]] = [LwwRegister, LwwMap, OrSet, OrMap, Counter]
"""The built-in CRDT classes."""

_MAX_VALID_COUNTER = MAX_COUNTER - 1
_U64 = st.sampled_from([*range(1, 9), _MAX_VALID_COUNTER]).map(
    lambda number: number.to_bytes(8, "big")
)
_INCARNATIONS = st.sampled_from([bytes(8), bytes(7) + b"\x05", b"\xff" * 8])
_STRINGS = st.sampled_from([b"\x00", b"\x01a", b"\x02\xc3\xa4"])
_VALUES = st.sampled_from([b"", b"x", b"y"])

_WRITES = st.one_of(
    st.builds(lambda lamport, value: lamport + b"\x01" + value, _U64, _VALUES),
    st.builds(lambda lamport: lamport + b"\x00", _U64),
)
_DOTS = st.builds(lambda incarnation, counter: b"+" + incarnation + counter, _INCARNATIONS, _U64)
_PAIRS = st.builds(lambda lamport, key, value: lamport + key + value, _U64, _STRINGS, _VALUES)
_REMOVED_RANGES = st.builds(
    lambda peer, incarnation, ends: (b"-" + peer + incarnation + min(ends), max(ends)),
    st.sampled_from(WRITERS),
    _INCARNATIONS,
    st.tuples(_U64, _U64),
)


def _pack_totals(totals: tuple[int, int]) -> bytes:
    return b"".join(total.to_bytes(8, "big") for total in totals)


_TOTALS = st.tuples(st.integers(0, 3), st.integers(0, 3)).filter(any)


_RETIRED_RANGES = st.tuples(_U64, _U64).map(lambda ends: (b"*" + min(ends), max(ends)))
_RETIRED_TOTALS = st.builds(
    lambda last, totals: (b"<", last + totals), _U64, _TOTALS.map(_pack_totals)
)


def _dotted(puts: st.SearchStrategy[bytes]) -> st.SearchStrategy[Entries]:
    return st.builds(
        lambda live, removed, retired: live | dict(removed) | dict(retired),
        st.dictionaries(_DOTS, puts, max_size=4),
        st.lists(_REMOVED_RANGES, max_size=3),
        st.lists(_RETIRED_RANGES, max_size=1),
    )


_ENTRIES: dict[type[Lattice[Any]], st.SearchStrategy[Entries]] = {
    LwwRegister: st.dictionaries(st.just(b"value"), _WRITES, max_size=1),
    LwwMap: st.dictionaries(_STRINGS, _WRITES, max_size=3),
    OrSet: _dotted(_STRINGS),
    OrMap: _dotted(_PAIRS),
    Counter: st.builds(
        lambda counted, retired: counted | dict(retired),
        st.dictionaries(_INCARNATIONS, _TOTALS.map(_pack_totals), max_size=2),
        st.lists(_RETIRED_TOTALS, max_size=1),
    ),
}


def parts[L: Lattice[Any]](kind: type[L], writer: PeerName) -> st.SearchStrategy[L]:
    """Generate states of the CRDT ``kind`` that ``writer`` alone can produce."""
    return _ENTRIES[kind].map(lambda entries: kind.from_entries(entries, writer))


def states[L: Lattice[Any]](kind: type[L]) -> st.SearchStrategy[L]:
    """Generate states of the CRDT ``kind`` that merge one state from each test writer."""

    def join(writer_states: tuple[L, ...]) -> L:
        whole = kind()
        for part in writer_states:
            whole.apply(part)
        return whole

    return st.tuples(*(parts(kind, writer) for writer in WRITERS)).map(join)
