"""Checks of the algebraic laws that every CRDT must satisfy, for testing custom types.

Each check raises AssertionError with the violated law and a counterexample. Generate two to four
states at a time with hypothesis, as `meshnet.testing.crdt_strategies` does::

    @given(st.lists(my_states, min_size=1, max_size=3))
    def test_laws(states):
        check_lattice_laws(states)
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from meshnet.crdt.base import MAX_COUNTER, MAX_ENTRY_KEY_BYTES, KeyedLattice, Lattice
from meshnet.crdt.dots import Origin
from meshnet.ids import PeerName
from meshnet.wire.cursor import MalformedError

_MAX_STATES = 4
_OVERSIZED_ENTRY = (b"\xff" * (MAX_ENTRY_KEY_BYTES + 1), b"")


def check_lattice_laws[L: Lattice[Any]](states: Sequence[L]) -> None:
    """Check the join-semilattice laws on one to four states or deltas of one CRDT.

    Joins must be commutative, associative, idempotent and monotone, and the in-place `apply` must
    give the same result as `merge`.
    """
    assert 0 < len(states) <= _MAX_STATES, f"expected 1 to {_MAX_STATES} states"
    before = copy.deepcopy(list(states))
    for state in states:
        _check_equality(state)
    for a, b in itertools.product(states, repeat=2):
        _check_arguments(a, b)
    for state in states:
        _check_identity_and_idempotence(state)
    for a, b in itertools.product(states, repeat=2):
        _check_pair(a, b)
    for a, b, c in itertools.product(states, repeat=3):
        left, right = a.merge(b).merge(c), a.merge(b.merge(c))
        assert left == right, f"not associative: ({a} v {b}) v {c} = {left}, but {right}"
    _check_any_order(states)
    _check_unchanged(states, before)


def check_fragment_laws[L: Lattice[Any]](
    writer: PeerName,
    fragment: L,
    delta: L,
    others: L,
    bad_entries: Iterable[tuple[bytes, bytes | None]] = (_OVERSIZED_ENTRY,),
) -> None:
    """Check that a CRDT correctly encodes, publishes and compacts one writer's entries.

    ``fragment`` is the state of ``writer``, ``delta`` its next update, and ``others`` the join of
    all other writers. Entries must round-trip, and decode independently of each other. The entries
    changed by `publish` and `settle` must suffice to update a replica, and `settle` and `retire`
    must have no visible effect. ``bad_entries`` must be rejected without affecting valid entries.
    """
    before = copy.deepcopy([fragment, delta, others])
    for state in (fragment, delta):
        _check_entries(writer, state)
        for key, value in bad_entries:
            _check_bad_entry(writer, state, key, value)
    whole = others.merge(fragment)
    part = type(others).from_entries(whole.to_entries(writer), writer)
    assert whole.merge(part) == whole, f"entries add information: {part} is not part of {whole}"
    _check_publish(writer, fragment, delta, whole)
    _check_settle(writer, fragment, whole, fragment)
    _check_settle(writer, fragment, whole, _take_first_half(fragment, writer))
    _check_retire(writer, whole)
    _check_unchanged([fragment, delta, others], before)


def _check_equality(state: Lattice[Any]) -> None:
    clone = copy.deepcopy(state)
    assert state == clone, f"equality is not structural: {state} differs from its deep copy"
    assert state != object(), f"equal to an unrelated object: {state}"
    assert state.copy() == state, f"copy differs: {state.copy()} of {state}"


def _check_arguments[L: Lattice[Any]](a: L, b: L) -> None:
    # Use deepcopy, so that a faulty `copy` method cannot hide a mutated argument.
    before = copy.deepcopy([a, b])
    a.merge(b)
    _check_unchanged([a, b], before)
    joined = a.copy()
    joined.apply(b)
    _check_unchanged([a, b], before)
    # Mutating the joined state must not affect the arguments through aliasing.
    joined.apply(b.merge(a))
    _check_unchanged([a, b], before)


def _check_identity_and_idempotence(state: Lattice[Any]) -> None:
    bottom = type(state)()
    assert state.merge(state) == state, f"not idempotent: {state} v itself = {state.merge(state)}"
    assert state.merge(bottom) == state, f"bottom is not a right identity for {state}"
    assert bottom.merge(state) == state, f"bottom is not a left identity for {state}"
    again = state.copy()
    assert again.apply(again) == [], f"applying {state} to itself reported changes"
    assert again == state, f"not idempotent: applying {state} to itself gave {again}"


def _check_pair[L: Lattice[Any]](a: L, b: L) -> None:
    joined = a.merge(b)
    assert joined == b.merge(a), f"not commutative: {a} v {b} = {joined}, but {b.merge(a)}"
    for part in (a, b):
        assert joined.merge(part) == joined, f"not monotone: {a} v {b} = {joined} lacks {part}"
    assert (a == b) == (b == a), f"equality is not symmetric: {a}, {b}"

    applied = a.copy()
    changes = applied.apply(b)
    assert applied == joined, f"apply differs from merge: {a} v {b} = {applied}, not {joined}"
    assert not changes or applied != a, f"changes reported for an unchanged state: {changes}"
    seen = applied.changes_since(a)
    assert sorted(map(repr, seen)) == sorted(map(repr, changes)), (
        f"changes_since differs from apply: {seen}, not {changes}"
    )
    if isinstance(applied, KeyedLattice):
        before: Any = a
        for change in changes:
            key = applied.key_of(change)
            assert applied.change_at(key, before) == change, f"change_at({key!r}) is not {change}"
    assert applied.changes_since(joined) == [], f"spurious changes: {applied.changes_since(joined)}"
    _check_parts(a, b, joined)
    assert applied.apply(b) == [], f"changes reported twice: {b} on {applied}"
    assert applied == joined, f"not idempotent: {b} applied twice gave {applied}, not {joined}"


def _check_parts[L: Lattice[Any]](state: L, delta: L, joined: L) -> None:
    """Check that applying a CRDT delta incrementally terminates, and gives the same state."""
    growing = state.copy()
    while (part := growing.part_of(delta, 1)) is not delta:
        assert delta.merge(part) == delta, f"{part} is not part of {delta}"
        before = growing.copy()
        growing.apply(part)
        assert growing != before, f"part_of makes no progress: {part} of {delta}"
    growing.apply(delta)
    assert growing == joined, f"applying {delta} in parts gave {growing}, not {joined}"


def _check_any_order[L: Lattice[Any]](states: Sequence[L]) -> None:
    """Check CRDT convergence when deltas are reordered, duplicated or replaced by full state."""
    end = _join(states)
    for order in itertools.permutations(states):
        replica = type(end)()
        for delta in (*order, order[0]):
            seen = replica.copy()
            replica.apply(delta)
            assert replica.merge(seen) == replica, f"apply is not monotone: {seen} to {replica}"
        assert replica == end, f"order-dependent: {order} gave {replica}, not {end}"
        late = order[0].copy()
        late.apply(end)
        assert late == end, f"the full state does not repair lost deltas: {late}, not {end}"


def _check_unchanged[L: Lattice[Any]](states: Sequence[L], before: Sequence[L]) -> None:
    for state, was in zip(states, before, strict=True):
        assert state == was, f"an argument was mutated: {was} became {state}"


def _check_entries[L: Lattice[Any]](writer: PeerName, state: L) -> None:
    kind = type(state)
    entries = state.to_entries(writer)
    decoded = kind.from_entries(entries, writer)
    assert decoded == state, f"entries do not round-trip: {entries} are {decoded}, not {state}"
    assert decoded.to_entries(writer) == entries, (
        f"equal states encode differently: {decoded}, {state}"
    )
    pieces = [kind.from_entries({key: value}, writer) for key, value in entries.items()]
    for piece, entry in zip(pieces, entries.items(), strict=True):
        assert piece.to_entries(writer) == dict([entry]), f"not canonical: {entry} is {piece}"
    for order in (pieces, pieces[::-1]):
        joined = _join([kind(), *order])
        assert joined == state, f"entries are not independent: {joined}, not {state}"


def _check_bad_entry[L: Lattice[Any]](
    writer: PeerName, state: L, key: bytes, value: bytes | None
) -> None:
    """Check that an invalid CRDT entry is reported, and hides no valid entry in any position."""
    kind = type(state)
    good, bad = state.to_entries(writer), {key: value}
    good.pop(key, None)
    expected = kind.from_entries(good, writer)
    for entries in (bad | good, good | bad):
        errors: dict[bytes, MalformedError] = {}
        read = kind.from_entries(entries, writer, errors.__setitem__)
        assert list(errors) == [key], f"an invalid entry was accepted: {key!r}: {value!r}"
        assert read == expected, f"an invalid entry hides valid ones: {read}, not {expected}"
    try:
        kind.from_entries(bad, writer)
    except MalformedError:
        return
    raise AssertionError(f"an invalid entry was accepted: {key!r}: {value!r}")


def _check_publish[L: Lattice[Any]](writer: PeerName, fragment: L, delta: L, whole: L) -> None:
    own, stored = fragment.copy(), _StoredEntries(fragment.to_entries(writer))
    changed = own.publish(delta, writer)
    stored.write(changed)
    assert own == fragment.merge(delta), f"publish differs from merge: {own}, {fragment} v {delta}"
    assert stored.entries == own.to_entries(writer), f"publish wrote {changed} for {own}"
    assert own.publish(delta, writer) == {}, f"publish is not idempotent: {delta}"

    replica = whole.copy()
    replica.apply(type(own).from_entries(changed, writer))
    known = whole.merge(delta)
    assert replica == known, f"the changed entries are incomplete: {replica}, not {known}"
    assert whole.merge(own) == known, f"the fragment is incomplete: {whole.merge(own)}, not {known}"


def _take_first_half[L: Lattice[Any]](fragment: L, writer: PeerName) -> L:
    entries = sorted(fragment.to_entries(writer).items())
    return type(fragment).from_entries(dict(entries[: len(entries) // 2]), writer)


def _check_settle[L: Lattice[Any]](writer: PeerName, fragment: L, whole: L, about: L) -> None:
    own, stored = fragment.copy(), _StoredEntries(fragment.to_entries(writer))
    replica, witness = whole.copy(), copy.deepcopy(whole)
    changed = own.settle(whole, writer, about)
    stored.write(changed)
    assert whole == witness, f"settle mutated the joined state: {witness} became {whole}"
    assert stored.entries == own.to_entries(writer), f"settle wrote {changed} for {own}"
    assert len(stored.entries) <= len(fragment.to_entries(writer)), f"settle added: {changed}"
    assert own.settle(whole, writer, about) == {}, f"settle is not idempotent: {own}"
    assert whole.merge(own) == whole, f"settle added information: {own}"
    changes = replica.apply(type(own).from_entries(changed, writer))
    assert (changes, replica) == ([], whole), f"settle has a visible effect: {changes}, {replica}"


def _check_retire[L: Lattice[Any]](writer: PeerName, whole: L) -> None:
    """Check that condensing a CRDT writer's old incarnations is invisible and idempotent."""
    origin, replica = Origin(writer, MAX_COUNTER), whole.copy()
    delta = whole.retire(origin)
    decoded = type(whole).from_entries(delta.to_entries(writer), writer)
    assert decoded == delta, f"retire affects other writers: {delta} decodes as {decoded}"
    changes = replica.apply(delta)
    assert changes == [], f"retiring {delta} has a visible effect: {changes}"
    again = replica.merge(replica.retire(origin))
    assert again == replica, f"retire is not idempotent: {replica}, then {again}"


class _StoredEntries:
    """The raw entries of one writer's CRDT state, as held by a peer that stores or relays them."""

    def __init__(self, entries: dict[bytes, bytes]) -> None:
        self.entries = entries

    def write(self, changed: Mapping[bytes, bytes | None]) -> None:
        for key, value in changed.items():
            assert self.entries.get(key) != value, f"an unchanged entry was written: {key!r}"
            if value is None:
                del self.entries[key]
            else:
                self.entries[key] = value


def _join[L: Lattice[Any]](states: Sequence[L]) -> L:
    whole = type(states[0])()
    for state in states:
        whole.apply(state)
    return whole
