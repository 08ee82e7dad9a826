"""Frames awaiting a session: ordering, per-peer and total limits, and expiry."""

from hypothesis import given
from hypothesis import strategies as st

from meshnet.core.datapath.pending_frames import (
    MAX_PENDING_BYTES,
    MAX_PENDING_BYTES_PER_PEER,
    MAX_PENDING_FRAMES,
    MAX_PENDING_FRAMES_PER_PEER,
    PENDING_TIMEOUT_S,
    PendingFrames,
)
from support.samples import BOB, CAROL, identity


def test_frames_are_returned_once_and_in_order() -> None:
    pending = PendingFrames()
    for number in range(5):
        assert pending.put(BOB.name, b"%d" % number, 1.0)
        assert pending.put(CAROL.name, b"c", 1.0)
    assert BOB.name in pending
    assert pending.take(BOB.name) == [b"0", b"1", b"2", b"3", b"4"]
    assert pending.take(BOB.name) == []
    assert BOB.name not in pending
    assert len(pending) == 5


def test_per_peer_limits_are_enforced() -> None:
    pending = PendingFrames()
    assert [pending.put(BOB.name, b"x", 0.0) for _ in range(MAX_PENDING_FRAMES_PER_PEER + 1)].count(
        False
    ) == 1
    assert pending.put(CAROL.name, bytes(MAX_PENDING_BYTES_PER_PEER), 0.0)
    assert not pending.put(CAROL.name, b"x", 0.0)


def test_total_limits_are_enforced() -> None:
    pending = PendingFrames()
    peers = [identity(number).name for number in range(40)]
    accepted = [
        pending.put(peer, b"x", 0.0) for peer in peers for _ in range(MAX_PENDING_FRAMES_PER_PEER)
    ]
    assert accepted.count(True) == len(pending) == MAX_PENDING_FRAMES
    pending = PendingFrames()
    large = MAX_PENDING_BYTES_PER_PEER // 2
    accepted = [pending.put(peer, bytes(large), 0.0) for peer in peers for _ in range(2)]
    assert accepted.count(True) == MAX_PENDING_BYTES // large


def test_whole_queue_expires_with_its_first_frame() -> None:
    pending = PendingFrames()
    pending.put(BOB.name, b"first", 1.0)
    pending.put(BOB.name, b"later", 1.0 + PENDING_TIMEOUT_S - 0.1)
    pending.put(CAROL.name, b"other", 2.0)
    assert pending.next_deadline() == 1.0 + PENDING_TIMEOUT_S
    assert pending.drop_expired(1.0 + PENDING_TIMEOUT_S - 0.01) == 0
    assert pending.drop_expired(1.0 + PENDING_TIMEOUT_S) == 2
    assert pending.take(CAROL.name) == [b"other"]
    assert pending.next_deadline() is None


STEPS = st.lists(st.tuples(st.sampled_from("ptw"), st.integers(0, 3), st.integers(0, 2**17)))


@given(STEPS)
def test_queue_matches_a_model_of_one_list_per_peer(steps: list[tuple[str, int, int]]) -> None:
    pending, model = PendingFrames(), dict[int, list[bytes]]()
    since, now = dict[int, float](), 0.0
    for kind, number, size in steps:
        peer = identity(number).name
        if kind == "p" and pending.put(peer, frame := bytes(size), now):
            since.setdefault(number, now)
            model.setdefault(number, []).append(frame)
        elif kind == "t":
            assert pending.take(peer) == model.pop(number, [])
            since.pop(number, None)
        elif kind == "w":
            now += 1.0
            late = [n for n, at in since.items() if now >= at + PENDING_TIMEOUT_S]
            assert pending.drop_expired(now) == sum(len(model.pop(n)) for n in late)
            for n in late:
                del since[n]
        assert len(pending) == sum(map(len, model.values()))
        assert all(sum(map(len, frames)) <= MAX_PENDING_BYTES_PER_PEER for frames in model.values())
