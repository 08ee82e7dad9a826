"""Exponential backoff: growth, the cap, and very large retry counts."""

import pytest

from meshnet._util.backoff import compute_backoff_s


def test_delay_doubles_from_the_minimum_up_to_the_maximum() -> None:
    delays = [compute_backoff_s(retries, min_s=0.5, max_s=5.0) for retries in range(6)]
    assert delays == [0.5, 1.0, 2.0, 4.0, 5.0, 5.0]


def test_factor_sets_the_growth_rate() -> None:
    delays = [compute_backoff_s(retries, min_s=2.0, max_s=9.0, factor=1.5) for retries in range(5)]
    assert delays == [2.0, 3.0, 4.5, 6.75, 9.0]


def test_maximum_also_caps_the_first_delay() -> None:
    assert compute_backoff_s(0, min_s=2.0, max_s=1.0) == 1.0


@pytest.mark.parametrize("retries", [64, 1024, 10**100], ids=["64", "1024", "googol"])
def test_large_retry_count_does_not_overflow(retries: int) -> None:
    assert compute_backoff_s(retries, min_s=0.001, max_s=3600.0) == 3600.0
