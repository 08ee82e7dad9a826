"""Benchmarks IPAM allocation on a node that owns a range, with 100 and 100,000 addresses in use."""

import itertools
from ipaddress import ip_network

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from meshnet.features.ipam.allocations import Allocations
from meshnet.features.ipam.allocator import Allocator
from meshnet.features.ipam.owner_map import OwnerMap
from support.samples import BOB

RANGE = ip_network("10.32.0.0/12")
COUNT = 100


@pytest.mark.parametrize("in_use", [100, 100_000])
def test_allocate_and_release(benchmark: BenchmarkFixture, in_use: int) -> None:
    """Each round allocates 100 addresses and releases 100 others."""
    allocator, numbers = Allocator(BOB.name, RANGE, Allocations(), OwnerMap()), itertools.count()
    allocator.handle_timer(0.0)
    assert allocator.ownership.pending_delta is not None
    allocator.ownership.acknowledge_write(allocator.ownership.pending_delta)
    for number in range(in_use):
        assert allocator.allocate(f"old {number}", RANGE, 0.0) is not None

    def churn() -> None:
        for number in itertools.islice(numbers, COUNT):
            now = float(number)
            assert allocator.allocate(f"new {number}", RANGE, now) is not None
            allocator.handle_timer(now)
            allocator.release(f"new {number - COUNT}", now)
        allocator.records.clear()

    benchmark(churn)
    benchmark.extra_info["addresses_per_round"] = COUNT
