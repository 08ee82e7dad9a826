"""Tests for the emulated link's delay, rate limit, ordering and bounded queue."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.cli.lab.impairments import (
    MAX_FRAMES,
    MAX_QUEUE_BYTES,
    MAX_QUEUE_S,
    EmulatedLink,
    Impairments,
)

FRAME = bytes(1250)  # 10,000 bits


def create_link(**settings: float) -> EmulatedLink:
    return EmulatedLink(Impairments(**settings), Random(1))


def test_unimpaired_link_delivers_immediately() -> None:
    link = create_link()
    link.put(FRAME, 5.0)
    assert link.next_arrival == 5.0
    assert link.pop_arrived(5.0) == [FRAME]
    assert link.next_arrival is None


def test_frame_arrives_exactly_after_the_delay() -> None:
    link = create_link(delay_s=0.25)
    link.put(FRAME, 1.0)
    assert link.next_arrival == 1.25
    assert link.pop_arrived(1.2499) == []
    assert link.pop_arrived(1.25) == [FRAME]
    assert link.pop_arrived(9.0) == []


def test_frames_are_spaced_by_the_rate_limit() -> None:
    link = create_link(rate_bits_per_s=1_000_000)
    for number in range(3):
        link.put(bytes([number]) * 1250, 1.0)
    for number in range(3):
        arrival = link.next_arrival
        assert arrival is not None
        assert arrival == pytest.approx(1.0 + 0.01 * (number + 1))
        assert link.pop_arrived(arrival) == [bytes([number]) * 1250]


def test_idle_link_accumulates_no_burst_credit() -> None:
    link = create_link(rate_bits_per_s=1_000_000)
    link.put(FRAME, 1.0)
    link.put(FRAME, 50.0)
    assert link.pop_arrived(49.0) == [FRAME]
    assert link.next_arrival == pytest.approx(50.01)


@pytest.mark.parametrize("rate", [10_000.0, 1_000_000.0, 1e9])
def test_queue_overflow_drops_frames(rate: float) -> None:
    link = create_link(rate_bits_per_s=rate)
    count = 20_000
    for _ in range(count):
        link.put(FRAME, 1.0)
    delivered = len(link.pop_arrived(1e9))
    assert delivered + link.lost == count
    fits = max(MAX_QUEUE_S * rate / 8, MAX_QUEUE_BYTES) / len(FRAME)
    assert fits <= delivered <= fits + 2


def test_frames_in_flight_are_bounded() -> None:
    link = create_link(delay_s=10.0)
    for _ in range(MAX_FRAMES + 5):
        link.put(FRAME, 1.0)
    assert link.lost == 5
    assert len(link.pop_arrived(11.0)) == MAX_FRAMES


@given(
    gaps=st.lists(st.floats(0, 0.5), min_size=1, max_size=60),
    delay_s=st.floats(0, 1),
    jitter_s=st.floats(0, 1),
    rate=st.sampled_from([0.0, 1e5, 1e7]),
    seed=st.integers(0, 2**32),
)
def test_frames_are_never_reordered_or_early(
    gaps: list[float], delay_s: float, jitter_s: float, rate: float, seed: int
) -> None:
    link = EmulatedLink(
        Impairments(delay_s=delay_s, jitter_s=jitter_s, rate_bits_per_s=rate), Random(seed)
    )
    now, put_at = 0.0, {}
    for number, gap in enumerate(gaps):
        now += gap
        frame = number.to_bytes(2, "big")
        lost = link.lost
        link.put(frame, now)
        if link.lost == lost:
            put_at[frame] = now
    arrived = []
    while (arrival_time := link.next_arrival) is not None:
        for frame in link.pop_arrived(arrival_time):
            assert arrival_time >= put_at[frame] + delay_s
            arrived.append(frame)
    assert arrived == sorted(put_at)
