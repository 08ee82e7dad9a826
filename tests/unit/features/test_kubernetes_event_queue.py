"""Troubles become Kubernetes Events that are deduplicated, rate-limited and bounded."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.features.kubernetes import event_queue as limits
from meshnet.features.kubernetes.event_queue import EventQueue, NodeEvent
from meshnet.troubles import Trouble

DISK = Trouble("disk", "the disk is full", advice="Free some space.", command="df")


def lost(number: int) -> Trouble:
    return Trouble("peer-lost", "a peer is unreachable", f"peer-{number}")


def drain(queue: EventQueue, now: float, until: float) -> list[tuple[float, NodeEvent]]:
    """Record each Event as soon as it is due, and return them with their times."""
    recorded = []
    while (delay_s := queue.compute_delay_s(now)) is not None and now + delay_s <= until:
        now += delay_s
        event = queue.peek(now)
        queue.acknowledge(event, now)
        recorded.append((now, event))
    return recorded


def test_trouble_is_one_warning_that_is_refreshed_before_it_expires():
    queue = EventQueue("n1")
    queue.handle_begin(DISK, 0)
    events = [event for _, event in drain(queue, 0, 3599)]
    assert [(each.type, each.occurrences) for each in events] == [("Warning", 1), ("Warning", 2)]
    assert events[0].name == events[1].name
    assert all(text in events[0].message for text in (DISK.text, DISK.advice, DISK.command))
    queue.handle_end(DISK, 3600)
    assert [event.type for _, event in drain(queue, 3600, 10**6)] == ["Normal"]


def test_peer_that_restarts_causes_no_event():
    queue = EventQueue("n1")
    queue.handle_begin(lost(1), 0)
    assert drain(queue, 0, 20) == []
    queue.handle_end(lost(1), 20)
    assert drain(queue, 20, 10**6) == []


def test_trouble_during_an_outage_is_recorded_afterwards():
    queue = EventQueue("n1")
    queue.handle_begin(DISK, 0)
    queue.resync([], 3600)
    assert [event.type for _, event in drain(queue, 3600, 10**6)] == ["Warning", "Normal"]


def test_warning_of_an_earlier_process_is_resolved_unless_its_trouble_returns():
    slow = Trouble("slow", "it is reported late", lasts_s=300)
    queue = EventQueue("n1")
    queue.restore([DISK, slow], 0)
    queue.resync([], 0)
    assert [(event.key[0], event.type) for _, event in drain(queue, 0, 300)] == [("disk", "Normal")]
    queue.handle_begin(slow, 301)
    assert [event.type for _, event in drain(queue, 301, 1000)] == ["Warning"]
    assert queue.list_warned() == [slow]


def test_partition_of_a_large_cluster_does_not_hide_a_local_trouble():
    queue = EventQueue("n1")
    queue.resync([*map(lost, range(1000)), DISK], 0)
    recorded = drain(queue, 60, 10**4)
    assert recorded[0][1].key == (DISK.id, "")
    assert len({event.name for _, event in recorded}) == limits.MAX_TRACKED


@pytest.mark.slow
@given(st.lists(st.tuples(st.sets(st.integers(0, 40)), st.integers(0, 400)), max_size=12))
def test_rate_is_limited_and_every_warning_is_resolved_once(steps):
    queue, now, recorded = EventQueue("n1"), 0, []
    for active, duration_s in [*steps, ((), 10**5)]:
        queue.resync(list(map(lost, active)), now)
        recorded += drain(queue, now, now + duration_s)
        now += duration_s
    times = [time for time, _ in recorded]
    later = times[limits.MAX_EVENTS_PER_WINDOW :]
    assert all(b - a >= limits.WINDOW_S for a, b in zip(times, later, strict=False))
    for key in {event.key for _, event in recorded}:
        types = "".join(event.type[0] for _, event in recorded if event.key == key)
        assert re.fullmatch("(W+N)+", types)


def test_event_is_valid_whatever_the_trouble_and_the_node_are_called():
    queue = EventQueue("a" * 199 + "-" + "b" * 53)
    queue.handle_begin(Trouble("my/trouble ü" * 40, "é\ud800" * 2000, "a/b"), 0)
    event = queue.peek(60)
    assert re.fullmatch(r"a{199}\.[a-z0-9][-a-z0-9]{,50}[a-z0-9]", event.name)
    assert re.fullmatch(r"[A-Za-z]{1,128}", event.reason)
    assert len(event.message.encode()) <= 1024
