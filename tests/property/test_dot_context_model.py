"""Tests the range-encoded `DotContext` against a plain set of dots."""

from hypothesis import given
from hypothesis import strategies as st

from meshnet.crdt.dots import Dot, DotContext, DotRange, Origin
from support.samples import ALICE, BOB

ORIGINS = [Origin(ALICE.name, 0), Origin(ALICE.name, 1), Origin(BOB.name, 0)]
COUNTERS = range(1, 25)
RANGES = st.builds(
    lambda origin, ends: DotRange(origin, min(ends), max(ends)),
    st.sampled_from(ORIGINS),
    st.tuples(st.sampled_from(COUNTERS), st.sampled_from(COUNTERS)),
)


def expand(dot_range: DotRange) -> set[Dot]:
    return {
        Dot(*dot_range.origin, counter) for counter in range(dot_range.first, dot_range.last + 1)
    }


@given(st.lists(RANGES, max_size=12), RANGES)
def test_dot_context_matches_a_set(added: list[DotRange], other: DotRange) -> None:
    context, model = DotContext(), set[Dot]()
    for dot_range in added:
        assert context.add(dot_range) == (not expand(dot_range) <= model)
        model |= expand(dot_range)

    everything = {Dot(*origin, counter) for origin in ORIGINS for counter in COUNTERS}
    assert {dot for dot in everything if dot in context} == model
    ranges = list(context)
    assert set[Dot]().union(*map(expand, ranges)) == model
    assert sum(len(expand(dot_range)) for dot_range in ranges) == len(model), (
        "ranges must be disjoint"
    )
    for dot_range in ranges:
        around = {
            Dot(*dot_range.origin, dot_range.first - 1),
            Dot(*dot_range.origin, dot_range.last + 1),
        }
        assert not around & model, "adjacent ranges must be coalesced"

    assert [context.last(origin) for origin in ORIGINS] == [
        max((dot.counter for dot in model if dot.origin == origin), default=0) for origin in ORIGINS
    ]
    below = [
        dot_range
        for dot_range in ranges
        if dot_range.origin == other.origin and dot_range.first < other.first
    ]
    assert context.last_below(other.origin, other.first) == max(below, default=None)
    for dot_range in below[:1]:
        clone = context.copy()
        clone.discard(dot_range)
        assert set(clone) == set(ranges) - {dot_range}
        clone.add(dot_range)
        assert clone == context
    grown, replaced = context.coalesce(other), set(context.touching(other))
    clone = context.copy()
    clone.add(other)
    assert set(clone) == set(ranges) - replaced | {grown}
    assert set(context) == set(ranges), "changing a copy must not affect the original"


@given(st.lists(RANGES, max_size=12), st.data())
def test_equality_is_independent_of_insertion_order(
    added: list[DotRange], data: st.DataObject
) -> None:
    one, two = DotContext(), DotContext()
    for dot_range in added:
        one.add(dot_range)
    for dot_range in data.draw(st.permutations(added + added)):
        two.add(dot_range)
    assert one == two
