"""Edge cases of `DotContext`. tests/property/test_dot_context_model.py covers the rest."""

from meshnet.crdt.dots import Dot, DotContext, DotRange, Origin
from support.samples import ALICE

ORIGIN = Origin(ALICE.name, 7)


def test_adjacent_and_bridging_ranges_are_coalesced() -> None:
    context = DotContext()
    for first, last in [(1, 3), (7, 9), (4, 4), (5, 6)]:
        assert context.add(DotRange(ORIGIN, first, last))
    assert list(context) == [DotRange(ORIGIN, 1, 9)]
    assert not context.add(DotRange(ORIGIN, 2, 9))


def test_maximal_range_is_stored_compactly() -> None:
    context = DotContext()
    context.add(DotRange(ORIGIN, 1, 2**64 - 2))
    assert Dot(*ORIGIN, 2**63) in context
    assert Dot(ALICE.name, 8, 1) not in context


def test_repr_is_compact() -> None:
    context = DotContext()
    context.add(DotRange(ORIGIN, 1, 3))
    assert repr(context) == f"DotContext({ALICE.name.short}/7:1-3)"
