"""Pacing of dials to unreachable peers."""

from meshnet.core.discovery.backoff import MAX_DIALS_PER_S
from meshnet.core.discovery.dial_queue import (
    BOOST_S,
    MAX_BURST,
    UNREACHABLE_INTERVAL_S,
    UnreachableQueue,
)

NEVER_S = 1e6


def run(
    queue: UnreachableQueue, start: float, end: float, *, retry_s: float
) -> list[tuple[float, int]]:
    """Return the time and target of each dial, rescheduling the target after ``retry_s``."""
    dials = []
    while (at := queue.next_deadline()) is not None and max(at, start) <= end:
        start = max(at, start)
        target = queue.pop(start)
        assert target is not None, "the queue's deadline has passed"
        dials.append((start, target))
        queue.set(target, start + retry_s, start)
    return dials


def test_one_peer_is_dialled_per_interval_despite_long_backoffs() -> None:
    queue = UnreachableQueue()
    for target in range(500):
        queue.set(target, NEVER_S + target, 0.0)
    dials = run(queue, 0.0, 60.0, retry_s=2 * NEVER_S)
    assert [at for at, _ in dials] == [UNREACHABLE_INTERVAL_S * n for n in range(1, 31)]
    assert len({target for _, target in dials}) == 30, "each dial has a different target"


def test_peer_with_the_earliest_deadline_is_dialled_first() -> None:
    queue = UnreachableQueue()
    for target in range(5):
        queue.set(target, NEVER_S, 0.0)
    queue.set(7, 0.25, 0.0)
    assert queue.pop(0.2) is None
    assert queue.next_deadline() == 0.25
    assert queue.pop(0.25) == 7
    assert queue.next_deadline() == 0.25 + UNREACHABLE_INTERVAL_S


def test_simultaneously_due_dials_are_rate_limited() -> None:
    queue = UnreachableQueue()
    for target in range(1000):
        queue.set(target, 0.0, 0.0)
    dials = run(queue, 0.0, 20.0, retry_s=NEVER_S)
    assert [at for at, _ in dials[:MAX_BURST]] == [0.0] * MAX_BURST
    assert 190 <= len(dials) - MAX_BURST <= 20.0 * MAX_DIALS_PER_S + 1


def test_boost_temporarily_increases_the_dial_rate() -> None:
    queue = UnreachableQueue()
    for target in range(500):
        queue.set(target, NEVER_S, 0.0)
    queue.boost(0.0)
    dials = run(queue, 0.0, BOOST_S + 20.0, retry_s=NEVER_S)
    soon = [at for at, _ in dials if at <= BOOST_S]
    assert len(soon) >= 0.9 * BOOST_S * MAX_DIALS_PER_S
    assert len(dials) - len(soon) == 20.0 / UNREACHABLE_INTERVAL_S


def test_boost_still_limits_the_rate_per_peer() -> None:
    queue = UnreachableQueue()
    for target in (1, 2):
        queue.set(target, NEVER_S, 0.0)
    queue.boost(0.0)
    assert len(run(queue, 0.0, 20.0, retry_s=NEVER_S)) == 2 * 20.0 / UNREACHABLE_INTERVAL_S
    queue.end_boost()
    assert len(run(queue, 20.0, 40.0, retry_s=NEVER_S)) == 20.0 / UNREACHABLE_INTERVAL_S


def test_cancelled_peer_is_not_dialled() -> None:
    queue = UnreachableQueue()
    queue.set(1, 5.0, 0.0)
    assert (len(queue), queue.get_deadline(1)) == (1, 5.0)
    queue.cancel(1)
    assert (len(queue), queue.get_deadline(1), queue.next_deadline()) == (0, None, None)
    assert queue.pop(NEVER_S) is None
