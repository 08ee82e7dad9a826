"""Tests of `SortedList`: ordering under random updates, and bounded chunk size."""

import random
from bisect import bisect_left, bisect_right

from meshnet.crdt.sorted_list import CHUNK_ITEMS, SortedList


def test_behaviour_matches_a_plain_sorted_list() -> None:
    rng = random.Random(1)
    ordered: SortedList[int] = SortedList()
    model: list[int] = []
    for growing in (0.7, 0.3, 0.55, 0.0):
        for _ in range(8 * CHUNK_ITEMS):
            if rng.random() < growing:
                item = rng.randrange(2**40)
                ordered.add(item)
                model.append(item)
            elif model:
                item = model.pop(rng.randrange(len(model)))
                ordered.remove(item)
            assert bool(ordered) == bool(model)
            assert not model or rng.random() < 0.9 or ordered.last == max(model)
        model.sort()
        assert list(ordered) == model
        for limit in (1, 3, CHUNK_ITEMS, 3 * CHUNK_ITEMS):
            assert ordered.highest(limit) == model[-limit:]
        for count in (0, 16, len(model) - 1, len(model)):
            if 0 <= count < CHUNK_ITEMS // 2:
                assert ordered.exceeds(count) == (len(model) > count)
        for _ in range(50):
            first = rng.choice([*model, rng.randrange(2**40)])
            last = rng.choice([*model, rng.randrange(2**40), first])
            expected = model[bisect_left(model, first) : bisect_right(model, last)]
            below = bisect_left(model, first)
            assert ordered.last_below(first) == (model[below - 1] if below else None)
            assert ordered.between(first, last) == expected
            limit = rng.choice([0, 1, CHUNK_ITEMS, 3 * CHUNK_ITEMS])
            assert ordered.between(first, last, limit) == expected[:limit]
    assert model == []


def test_bulk_insertions_and_removals_match_a_set():
    rng, ordered, model = random.Random(1), SortedList(), set()
    for _ in range(200):
        first = rng.randrange(20_000)
        last = first + rng.choice([0, 10, 3 * CHUNK_ITEMS])
        if rng.random() < 0.7:
            items = sorted(set(range(first, last + 1, rng.choice([1, 7]))) - model)
            ordered.update(items)
            model.update(items)
        else:
            expected = sorted(model.intersection(range(first, last + 1)))
            assert ordered.pop_between(first, last) == expected
            model.difference_update(expected)
        assert bool(ordered) == bool(model)
    assert list(ordered.copy()) == list(ordered) == sorted(model)


def test_copy_is_independent() -> None:
    ordered = SortedList(1, 2, 3)
    clone = ordered.copy()
    clone.add(4)
    clone.remove(1)
    assert (list(ordered), list(clone)) == ([1, 2, 3], [2, 3, 4])


def test_chunk_size_is_bounded_for_any_insertion_order() -> None:
    for items in (range(5000), range(5000, 0, -1)):
        ordered: SortedList[int] = SortedList()
        for item in items:
            ordered.add(item)
        assert max(map(len, ordered._chunks)) <= CHUNK_ITEMS
        assert list(ordered) == sorted(items)
