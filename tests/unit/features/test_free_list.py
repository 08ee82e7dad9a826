"""`FreeList` reuses addresses as late as possible, and its memory does not grow with churn."""

import tracemalloc

import pytest

from meshnet.features.ipam.free_list import REUSE_DELAY_S, FreeList

MAX_RELEASED = 8


@pytest.fixture(autouse=True)
def _small_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshnet.features.ipam.free_list.MAX_RELEASED", MAX_RELEASED)


def build_free_list(size: int) -> FreeList:
    free_list = FreeList(size // 2)
    free_list.add(0, size - 1)
    return free_list


def churn(free_list: FreeList, count: int, interval_s: float = REUSE_DELAY_S) -> list[int]:
    """Allocate and release ``count`` offsets, one at a time, and return them in that order."""
    offsets = []
    for number in range(count):
        offset = free_list.take(0, 2**20, number * interval_s)
        assert offset is not None
        free_list.release(offset, number * interval_s)
        offsets.append(offset)
    return offsets


def test_memory_does_not_grow_with_the_number_of_released_addresses() -> None:
    free_list, count = build_free_list(2**20), 2000
    tracemalloc.start()
    try:
        churn(free_list, count)
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    traces = snapshot.filter_traces([tracemalloc.Filter(True, "*/features/ipam/*")]).traces
    assert sum(trace.size for trace in traces) < 8 * count


@pytest.mark.parametrize("interval_s", [0.0, REUSE_DELAY_S])
def test_every_other_address_is_used_before_one_is_reused(interval_s: float) -> None:
    offsets = churn(build_free_list(100), 300, interval_s)
    assert sorted(offsets[:100]) == list(range(100))
    assert offsets == 3 * offsets[:100]


def test_a_burst_of_releases_does_not_shorten_the_reuse_delay() -> None:
    free_list = build_free_list(100)
    churn(free_list, 100, interval_s=0.0)
    free_list.add(100, 100, inherited=True)
    assert free_list.take(0, 100, REUSE_DELAY_S / 2) == 100


def test_addresses_that_were_released_long_ago_remain_free() -> None:
    free_list = build_free_list(100)
    oldest = churn(free_list, 100)[0]
    assert free_list.count == free_list.count_within(0, 99) == 100
    intervals = free_list.select_for_transfer(100, 0, 99, lambda _: False)
    assert sorted(n for low, high in intervals for n in range(low, high + 1)) == list(range(100))
    assert free_list.take(0, 99, 0.0, preferred=oldest + 1) == oldest + 1
    assert oldest + 1 not in free_list
    free_list.remove(0, 99)
    assert free_list.count == 0


def test_allocation_in_a_subnet_does_not_move_the_other_allocations() -> None:
    free_list = build_free_list(1000)
    assert [free_list.take(*each, 0) for each in ((0, 999), (1, 14), (0, 999))] == [500, 1, 501]
