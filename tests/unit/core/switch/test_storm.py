"""Storm control: per-port flood limits and report throttling."""

import pytest

from meshnet.core.switch import storm
from meshnet.core.switch.storm import (
    FLOOD_BURST_BYTES,
    FLOOD_BURST_COPIES,
    FLOOD_BYTES_PER_S,
    FLOOD_COPIES_PER_S,
    REPORT_INTERVAL_S,
    StormControl,
)
from support.samples import ALICE, BOB, identity

SMALL, LARGE = 60, 9000


def admitted(limit: StormControl, *, copies: int, size: int, duration_s: float) -> int:
    """Return the number of frames admitted from a storm at five times the limit."""
    per_s = 5 * FLOOD_COPIES_PER_S / copies
    steps = int(duration_s * per_s)
    return sum(limit.take(ALICE.name, copies, size, step / per_s) for step in range(steps))


@pytest.mark.parametrize("copies", [1, 10, 100])
def test_small_frames_are_limited_by_number_of_copies(copies: int) -> None:
    sent = copies * admitted(StormControl(), copies=copies, size=SMALL, duration_s=10.0)
    assert sent == pytest.approx(FLOOD_BURST_COPIES + 10 * FLOOD_COPIES_PER_S, rel=0.01)


@pytest.mark.parametrize("copies", [1, 10])
def test_large_frames_are_limited_by_bytes(copies: int) -> None:
    sent = copies * admitted(StormControl(), copies=copies, size=LARGE, duration_s=10.0)
    assert sent * LARGE == pytest.approx(FLOOD_BURST_BYTES + 10 * FLOOD_BYTES_PER_S, rel=0.01)


def test_normal_broadcast_load_is_never_limited() -> None:
    # A sustained 45 broadcasts per second to 100 peers.
    limit = StormControl()
    assert all(limit.take(None, 100, SMALL, step / 45) for step in range(45 * 60))


def test_each_port_has_its_own_limit() -> None:
    limit = StormControl()
    while limit.take(ALICE.name, 1, SMALL, 0.0):
        pass
    assert limit.take(BOB.name, 1, SMALL, 0.0)
    assert limit.take(None, 1, SMALL, 0.0)


def test_number_of_tracked_ports_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(storm, "_MAX_PORTS", 3)
    limit = StormControl()
    for number in range(10):
        assert limit.take(identity(number).name, 1, SMALL, 0.0)
    assert len(limit._buckets) == 3


def test_stalled_or_backward_clock_adds_no_tokens() -> None:
    limit = StormControl()
    while limit.take(None, 1, SMALL, 10.0):
        pass
    assert not limit.take(None, 1, SMALL, 10.0)
    assert not limit.take(None, 1, SMALL, 9.0)
    assert not limit.take(None, 1, SMALL, 9.00001)


def test_storm_is_reported_at_its_start_and_once_a_minute() -> None:
    limit = StormControl()
    reports = 0
    for step in range(int(5 * REPORT_INTERVAL_S)):
        while limit.take(None, 100, SMALL, float(step)):
            pass
        reports += limit.should_report(None, float(step))
    assert reports == 5


@pytest.mark.parametrize("addresses", [1, 20, 10**6], ids=["one", "several", "random"])
def test_storm_is_bounded_and_does_not_starve_a_light_sender(addresses: int) -> None:
    limit, copies, per_s, duration_s = StormControl(), 10, 2500, 5
    sent = 0
    for step in range(duration_s * per_s):
        now = 100.0 + step / per_s
        sent += copies * limit.take(None, copies, SMALL, now, (step % addresses).to_bytes(6))
        if step % (per_s // 10) == 0:
            assert limit.take(None, copies, SMALL, now, b"beacon")
    burst = FLOOD_BURST_COPIES * (1 + storm.MAX_OVERDRAFT)
    assert 0 < sent - duration_s * FLOOD_COPIES_PER_S <= burst
    assert len(limit._buckets[None].loads) <= storm.MAX_SENDERS_PER_PORT


def test_first_frame_of_a_new_sender_passes_during_a_storm() -> None:
    limit = StormControl()
    while limit.take(None, 100, SMALL, 0.0, b"camera"):
        pass
    assert limit.take(None, 100, SMALL, 0.0, b"beacon")


def test_first_frames_pass_while_several_senders_share_a_storm() -> None:
    limit = StormControl()
    for step in range(1000):
        for sender in (b"a", b"b", b"c", b"d"):
            limit.take(None, 20, SMALL, step / 100, sender)
        if step % 10 == 0:
            assert limit.take(None, 20, SMALL, step / 100, step.to_bytes(6))
