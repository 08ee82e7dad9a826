"""Dial backoff grows with each failure up to a ceiling, and has jitter."""

import pytest

from meshnet.core.discovery.backoff import (
    MAX_DIAL_BACKOFF_S,
    MAX_DIALS_PER_S,
    MIN_DIAL_BACKOFF_S,
    compute_ceiling_s,
    compute_dial_backoff_s,
    random_fraction,
)
from support.samples import rng


def max_rng(size: int) -> bytes:
    return b"\xff" * size


@pytest.mark.parametrize("failures", [1, 2, 5, 64, 65, 10**6])
def test_jitter_is_between_half_and_all_of_the_backoff(failures: int) -> None:
    low, high = (
        compute_dial_backoff_s(failures, MAX_DIAL_BACKOFF_S, source) for source in (bytes, max_rng)
    )
    assert low == pytest.approx(high / 2, rel=1e-6)
    assert MIN_DIAL_BACKOFF_S / 2 <= low < high <= MAX_DIAL_BACKOFF_S


def test_backoff_grows_up_to_the_ceiling() -> None:
    delays = [
        compute_dial_backoff_s(failures, MAX_DIAL_BACKOFF_S, max_rng) for failures in range(1, 20)
    ]
    assert delays == sorted(delays)
    assert delays[0] == pytest.approx(MIN_DIAL_BACKOFF_S)
    assert delays[-1] == pytest.approx(MAX_DIAL_BACKOFF_S)


def test_many_targets_stay_within_the_dial_rate() -> None:
    for targets in (1, 20, 1000):
        ceiling = compute_ceiling_s(targets)
        mean_s = (
            compute_dial_backoff_s(100, ceiling, bytes)
            + compute_dial_backoff_s(100, ceiling, max_rng)
        ) / 2
        assert targets / mean_s <= MAX_DIALS_PER_S / 0.74


def test_fractions_fill_the_unit_interval() -> None:
    assert random_fraction(bytes) == 0.0
    assert 0.999 < random_fraction(max_rng) < 1.0
    samples = [random_fraction(source) for source in [rng("fractions")] for _ in range(1000)]
    assert 0.45 < sum(samples) / len(samples) < 0.55
    assert len(set(samples)) == 1000
