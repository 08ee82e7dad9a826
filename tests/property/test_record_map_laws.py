"""`RecordMap` obeys the laws of a CRDT, and never hides a key while fragments are in transit."""

from functools import reduce
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.crdt.dots import Origin
from meshnet.crdt.record_map import RecordMap
from meshnet.testing import check_fragment_laws, check_lattice_laws
from support.samples import ALICE, BOB, CAROL

WRITERS = (ALICE.name, BOB.name, CAROL.name)

names = st.sampled_from(["a", "b", "c"])
writers = st.sampled_from(WRITERS)
puts = st.dictionaries(names, st.binary(max_size=2), max_size=2)
steps = st.tuples(writers, st.sets(writers), puts, st.sets(names))


def join(states) -> RecordMap:
    return reduce(RecordMap.merge, states, RecordMap())


def run(history) -> dict[bytes, list[RecordMap]]:
    """Return all versions of each writer's fragment. A writer sees only some other fragments."""
    versions = {writer: [RecordMap()] for writer in WRITERS}
    for writer, seen, put, remove in history:
        value = join(versions[each][-1] for each in {writer, *seen})
        delta = value.write(Origin(writer, 7), put, remove)
        expected = {k: v for k, v in value.records.items() if k not in remove} | put
        assert value.merge(delta).records == expected
        versions[writer].append(versions[writer][-1].merge(delta))
    return versions


@pytest.mark.slow
@given(st.lists(steps, max_size=8), puts, st.sets(names))
def test_lattice_and_fragment_laws(history, put, remove) -> None:
    alice, bob, carol = (versions[-1] for versions in run(history).values())
    delta = join([alice, bob]).write(Origin(ALICE.name, 7), put, remove)
    check_lattice_laws([alice, bob, carol, delta])
    check_fragment_laws(ALICE.name, alice, delta, join([bob, carol]))


@given(st.lists(st.tuples(writers, st.sets(writers), puts, st.just(())), max_size=7))
def test_edits_hide_no_key_whichever_fragment_versions_have_arrived(history) -> None:
    for fragments in product(*run(history).values()):
        assert join(fragments).records.keys() == {k for each in fragments for k in each.records}


@given(st.lists(steps, max_size=6), st.integers(1, 3))
def test_an_edit_wins_over_a_concurrent_removal(history, edits_before_removal) -> None:
    shared = join(versions[-1] for versions in run(history).values())
    edited, removed = shared.merge(shared.write(Origin(ALICE.name, 7), {"a": b"edit"}, ())), shared
    for put in [{"a": b"doomed"}] * edits_before_removal + [{}]:
        removed = removed.merge(removed.write(Origin(BOB.name, 99), put, ["a"]))
    assert "a" not in removed.records
    assert edited.merge(removed).records["a"] == b"edit"


def test_a_write_after_restoring_a_backup_wins_over_the_lost_writes() -> None:
    lost = RecordMap()
    for put in {"a": b"1"}, {"a": b"2"}, {}:
        lost.apply(lost.write(Origin(ALICE.name, 1 << 20), put, ["a"]))
    restored = RecordMap().write(Origin(ALICE.name, 2 << 20), {"a": b"3"}, ())
    assert lost.merge(restored).records == {"a": b"3"}
