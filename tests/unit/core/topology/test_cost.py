"""Tests of `CostMeter`: real changes are announced promptly, and noise is not."""

import random
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.core.topology.cost import (
    HOP_COST,
    LOSS_GAIN,
    MAX_COST,
    NO_UDP_COST,
    OUTLIER_STEPS,
    CostMeter,
    pack_cost,
    parse_cost,
    step_to_cost,
)
from meshnet.core.topology.routes import MAX_HOPS

SAMPLE_INTERVAL_S = 5.0
SAMPLES_PER_HOUR = round(3600 / SAMPLE_INTERVAL_S)


def changes(meter: CostMeter, samples: Sequence[float | None]) -> list[tuple[int, int]]:
    """Feed samples without rate limiting, and return (sample number, cost) per announcement."""
    found = []
    for number, rtt_s in enumerate(samples, start=1):
        if rtt_s is None:
            meter.record_loss()
        else:
            meter.record_rtt(rtt_s)
        if (step := meter.compute_target_step()) != meter.announced_step:
            meter.announced_step = step
            found.append((number, meter.cost))
    return found


@pytest.mark.parametrize("jitter", [0.2, 0.5])
@pytest.mark.parametrize("rtt_ms", [0.3, 2.0, 8.0, 30.0, 100.0, 300.0])
@pytest.mark.parametrize("seed", range(5))
def test_jittery_rtt_is_announced_once(rtt_ms: float, jitter: float, seed: int) -> None:
    rng = random.Random(seed)
    meter = CostMeter()

    def hours(count: float) -> list[float]:
        around = [
            rng.uniform(1 - jitter, 1 + jitter) for _ in range(round(SAMPLES_PER_HOUR * count))
        ]
        return [rtt_ms / 1e3 * each for each in around]

    announced = changes(meter, hours(0.05))
    assert len(announced) <= 2
    assert announced == [] or rtt_ms > 5.0
    assert changes(meter, hours(1.0)) == []
    exact = HOP_COST + rtt_ms * 10
    assert exact / 2 < meter.cost < exact * 2


def test_low_rtt_is_never_announced() -> None:
    meter = CostMeter()
    assert changes(meter, [0.0005, 0.004, 0.0002, 0.002] * 200) == []
    assert pack_cost(meter.cost) == b""


def test_rtt_step_is_announced_after_three_samples_in_both_directions() -> None:
    meter = CostMeter()
    changes(meter, [0.005] * 100)
    [(number, cost)] = changes(meter, [0.1] * 100)
    assert number == 3
    assert 900 < cost < 1300
    [(number, cost)] = changes(meter, [0.005] * 100)
    assert number == 3
    assert cost <= 200


def test_isolated_rtt_outliers_are_not_announced() -> None:
    meter = CostMeter()
    assert changes(meter, ([0.002] * 9 + [1.5]) * 100) == []
    # Two consecutive outliers are ignored too, if they are rare.
    assert changes(meter, [0.002] * 100 + [3.0, 3.0] + [0.002] * 100) == []


def test_outliers_on_both_sides_are_treated_as_jitter() -> None:
    meter = CostMeter()
    changes(meter, [0.1] * 50)
    assert OUTLIER_STEPS > 1
    assert changes(meter, [0.002, 0.1, 0.3] * 100) == []


@pytest.mark.parametrize("loss", [0.2, 0.36])
def test_heavy_loss_and_its_recovery_are_announced(loss: float) -> None:
    rng = random.Random(1)
    meter = CostMeter()
    changes(meter, [0.002] * 50)
    announced = changes(meter, [None if rng.random() < loss else 0.002 for _ in range(150)])
    assert announced
    assert announced[0][0] <= 3 / LOSS_GAIN
    assert meter.cost > HOP_COST
    # The cost returns all the way to the minimum.
    changes(meter, [0.002] * 200)
    assert meter.cost == HOP_COST


def test_occasional_loss_is_not_announced() -> None:
    rng = random.Random(1)
    meter = CostMeter()
    assert (
        changes(meter, [None if rng.random() < 0.02 else 0.002 for _ in range(SAMPLES_PER_HOUR)])
        == []
    )


@pytest.mark.parametrize("cost", [HOP_COST, HOP_COST + 1, MAX_COST])
def test_no_udp_flag_is_encoded_after_the_cost(cost: int) -> None:
    assert parse_cost(pack_cost(cost)) == cost
    packed = pack_cost(cost + NO_UDP_COST)
    assert parse_cost(packed) == cost + NO_UDP_COST
    assert parse_cost(packed[:2]) == cost, "a peer that ignores the flag still reads the cost"
    assert parse_cost(packed[:2] + b"\xfe") == cost, "unknown flags are ignored"


def test_any_udp_route_is_cheaper_than_one_link_without_udp() -> None:
    assert MAX_HOPS * MAX_COST < NO_UDP_COST


@pytest.mark.parametrize(
    ("samples", "settled"),
    [
        ([], True),
        ([0.001] * 30, True),
        ([0.001] * 30 + [0.2], False),
        ([0.001] * 30 + [0.2] * 3, True),
        ([0.001] * 30 + [None], False),
        ([0.001] * 30 + [None] + [0.001] * 40, True),
    ],
)
def test_link_is_unstable_until_a_possible_change_is_resolved(
    samples: list[float | None], settled: bool
) -> None:
    meter = CostMeter()
    changes(meter, samples)
    assert meter.is_stable is settled


@given(st.lists(st.none() | st.floats(-1.0, 1e9), max_size=60))
def test_any_samples_yield_an_encodable_cost(
    samples: list[float | None],
) -> None:
    meter = CostMeter()
    for _, cost in changes(meter, samples):
        assert HOP_COST <= cost <= MAX_COST
        assert parse_cost(pack_cost(cost)) == cost


@given(st.binary(max_size=8))
def test_any_parsed_cost_is_within_bounds(value: bytes) -> None:
    assert HOP_COST <= parse_cost(value) % NO_UDP_COST <= MAX_COST
    assert parse_cost(value) < 2 * NO_UDP_COST


def test_unknown_trailing_bytes_are_ignored() -> None:
    assert parse_cost((500).to_bytes(2, "big") + b"\0later") == 500
    assert parse_cost(b"") == parse_cost(b"\x05") == HOP_COST


def test_steps_increase_up_to_the_maximum_cost() -> None:
    costs = [step_to_cost(step) for step in range(20)]
    assert costs[:3] == [HOP_COST, 141, 200]
    assert costs == sorted(costs)
    assert costs[-1] == MAX_COST
