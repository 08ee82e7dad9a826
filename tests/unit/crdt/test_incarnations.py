"""Tests of the ordering and retirement of incarnations."""

from meshnet.crdt.dots import Origin
from meshnet.crdt.incarnations import RETAINED_INCARNATIONS, IncarnationIndex
from support.samples import ALICE, BOB


def test_later_incarnation_sorts_higher_regardless_of_random_bits() -> None:
    early, late = (Origin.of_start(ALICE.name, ms, life) for ms, life in ((5, 2**64 - 1), (6, 0)))
    assert early < late
    assert early != Origin.of_start(ALICE.name, 5, 0)


def test_all_but_the_latest_incarnations_of_a_peer_are_retirable() -> None:
    index = IncarnationIndex()
    numbers = range(1, RETAINED_INCARNATIONS + 4)
    for number in (*numbers, 1):
        index.add(Origin(ALICE.name, number))
    index.add(Origin(BOB.name, 1))
    current = Origin(ALICE.name, numbers[-1])
    assert index.find_retirable(current) == [Origin(ALICE.name, 1), Origin(ALICE.name, 2)]
    clone = index.copy()
    clone.remove(Origin(ALICE.name, 1))
    assert clone.find_retirable(current) == [Origin(ALICE.name, 2)]
    assert len(index.find_retirable(current)) == 2
    assert index.find_retirable(Origin(BOB.name, 9)) == []
