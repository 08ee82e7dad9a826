"""Each impairment of the network emulator has its documented effect, at the configured rate."""

import itertools
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.testing.emulator import (
    FIRST_RETRANSMISSION_S,
    LAST_RETRANSMISSION_S,
    BurstLoss,
    Conditions,
    Fate,
    Network,
    Stream,
    StreamEnd,
    Transport,
    Way,
)
from meshnet.testing.rng import SeededRng
from meshnet.testing.strategies import conditions

COUNT = 4000


def build_path(seed: int = 1, **changes: Any) -> Way:
    return Way(Conditions(**changes), SeededRng(seed))


def send_datagrams(
    path: Way, count: int = COUNT, *, every_s: float = 0.001, size: int = 100
) -> list[Fate]:
    return [path.send_datagram(size, number * every_s) for number in range(count)]


def measure_fault_rate(seen: list[Fate], fault: str) -> float:
    return sum(fate.fault == fault for fate in seen) / len(seen)


# Datagrams.


def test_unimpaired_path_only_adds_delay() -> None:
    assert set(send_datagrams(build_path(delay_s=0.02), every_s=0.0)) == {Fate((0.02,), "")}


@pytest.mark.parametrize("loss", [0.01, 0.3, 1.0])
def test_loss_rate_matches_configuration(loss: float) -> None:
    seen = send_datagrams(build_path(loss=loss))
    assert measure_fault_rate(seen, "lost") == pytest.approx(loss, abs=0.03)
    assert all((fate.fault == "lost") == (fate.arrivals == ()) for fate in seen)


def test_burst_loss_has_expected_rate_and_burst_length() -> None:
    burst = BurstLoss(enter=0.02, leave=0.1)
    lost = [
        fate.fault == "lost in a burst"
        for fate in send_datagrams(build_path(burst_loss=burst), 20_000)
    ]
    runs = [len(list(run)) for is_lost, run in itertools.groupby(lost) if is_lost]
    assert sum(lost) / len(lost) == pytest.approx(burst.share, abs=0.03)
    assert burst.share == pytest.approx(1 / 6)
    assert sum(runs) / len(runs) == pytest.approx(10.0, rel=0.2), "1 / leave"


def test_jitter_varies_delay_but_preserves_order() -> None:
    seen = send_datagrams(build_path(delay_s=0.1, jitter_s=0.05), every_s=0.01)
    arrivals = [fate.arrivals[0] for fate in seen]
    delays = [at - number * 0.01 for number, at in enumerate(arrivals)]
    assert arrivals == sorted(arrivals)
    assert min(delays) >= 0.1
    assert 0.14 < max(delays) <= 0.15 + 1e-9
    assert sum(delays) / len(delays) > 0.12


def test_reorder_lets_later_datagrams_overtake() -> None:
    seen = send_datagrams(build_path(reorder=0.1, reorder_s=0.02))
    arrivals = [fate.arrivals[0] for fate in seen]
    overtaken = sum(later < earlier for earlier, later in itertools.pairwise(arrivals))
    assert measure_fault_rate(seen, "reordered") == pytest.approx(0.1, abs=0.02)
    assert overtaken / len(seen) == pytest.approx(0.09, abs=0.02)


def test_duplicates_arrive_twice() -> None:
    seen = send_datagrams(build_path(duplicate=0.25))
    assert measure_fault_rate(seen, "duplicated") == pytest.approx(0.25, abs=0.03)
    assert all(len(fate.arrivals) == 1 + (fate.fault == "duplicated") for fate in seen)


def test_rate_limit_queues_then_tail_drops() -> None:
    slow_path = build_path(delay_s=0.0, rate_bytes_per_s=10_000.0, queue_bytes=5_000)
    seen = send_datagrams(slow_path, 1000, every_s=0.001)  # Ten times the rate limit.
    arrivals = [fate.arrivals[0] for fate in seen if fate.arrivals]
    assert len(arrivals) * 100 == pytest.approx(10_000 * 1.0 + 5_000, rel=0.05)
    assert measure_fault_rate(seen, "queue full") == pytest.approx(0.85, abs=0.02)
    gaps = [later - earlier for earlier, later in itertools.pairwise(arrivals)]
    assert min(gaps) == pytest.approx(0.01), "one 100-byte datagram per 10 ms"
    queued = [fate.arrivals[0] - n * 0.001 for n, fate in enumerate(seen) if fate.arrivals]
    assert max(queued) == pytest.approx(0.5, abs=0.02), "5000 bytes at 10000 bytes/s"
    # The queue drains while nothing is sent.
    assert slow_path.send_datagram(100, 10.0) == Fate((10.01,), "")


def test_datagram_larger_than_queue_is_always_dropped() -> None:
    slow_path = build_path(rate_bytes_per_s=1000.0, queue_bytes=300)
    sizes = [200, 100, 1, 300]
    assert [slow_path.send_datagram(size, 0.0).fault for size in sizes] == [
        "",
        "",
        "queue full",
        "queue full",
    ]
    assert slow_path.send_datagram(301, 10.0).fault == "queue full"
    assert slow_path.send_datagram(300, 10.0).fault == ""


def test_outcomes_are_determined_by_seed() -> None:
    bad: dict[str, Any] = {"loss": 0.2, "jitter_s": 0.1, "duplicate": 0.2, "reorder": 0.2}
    assert send_datagrams(build_path(1, **bad)) == send_datagrams(build_path(1, **bad))
    assert send_datagrams(build_path(1, **bad)) != send_datagrams(build_path(2, **bad))


def test_adding_an_impairment_does_not_change_other_draws() -> None:
    one, both = (
        send_datagrams(build_path(loss=0.3)),
        send_datagrams(build_path(loss=0.3, jitter_s=0.5, duplicate=0.5)),
    )
    assert [fate.fault == "lost" for fate in one] == [fate.fault == "lost" for fate in both]


@given(conditions(), st.lists(st.tuples(st.floats(0.0, 0.1), st.integers(20, 1500)), max_size=60))
def test_no_datagram_arrives_before_minimum_delay(
    these: Conditions, sent: list[tuple[float, int]]
) -> None:
    path, now = Way(these, SeededRng(1)), 0.0
    for wait_s, size in sent:
        now += wait_s
        fate = path.send_datagram(size, now)
        assert len(fate.arrivals) <= 2
        assert all(at >= now + these.delay_s for at in fate.arrivals)


@pytest.mark.parametrize(
    "wrong",
    [{"loss": 1.1}, {"loss": -0.1}, {"delay_s": -1.0}, {"rate_bytes_per_s": 0.0}, {"reorder": 2}],
)
def test_invalid_conditions_are_rejected(wrong: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(wrong))):
        Conditions(**wrong)


# Paths.


def test_impairment_is_unidirectional() -> None:
    network = Network(SeededRng(1))
    network.impair("a", "b", loss=1.0)
    assert network.way("a", "b").send_datagram(1, 0.0).fault == "lost"
    assert network.way("b", "a").send_datagram(1, 0.0).fault == ""
    network.restore("a", "b")
    assert network.way("a", "b").conditions == Conditions()


def test_per_path_impairment_overrides_network_wide_one() -> None:
    network = Network(SeededRng(1), Conditions(delay_s=0.005))
    network.impair("a", "b", loss=0.5)
    network.impair("a", "b", loss=0.25, jitter_s=0.1)
    network.impair_all(delay_s=0.2, loss=0.9)
    assert network.way("a", "b").conditions == Conditions(delay_s=0.2, loss=0.25, jitter_s=0.1)
    assert network.way("c", "d").conditions == Conditions(delay_s=0.2, loss=0.9)
    network.restore_all()
    assert network.way("a", "b").conditions == Conditions(delay_s=0.005, loss=0.25, jitter_s=0.1)
    assert network.way("c", "d").conditions == Conditions(delay_s=0.005)
    network.clear()
    for pair in (("a", "b"), ("c", "d"), ("e", "f")):
        assert network.way(*pair).conditions == Conditions(delay_s=0.005)


def test_cut_affects_only_given_direction_and_transport() -> None:
    network = Network(SeededRng(1))
    network.cut("a", "b", only=Transport.UDP)
    assert network.way("a", "b").send_datagram(1, 0.0) == Fate((), "cut")
    assert network.way("b", "a").cut == set()
    network.cut("a", "b", only=Transport.TCP)
    assert network.way("a", "b").cut == set(Transport)
    network.mend("a", "b")
    assert network.way("a", "b").cut == set()
    network.cut("a", "b")
    network.mend_all()
    assert network.way("a", "b").cut == set()


# Streams.


def read_all(stream: Stream) -> list[tuple[float, bytes | StreamEnd]]:
    seen = []
    while (at := stream.next_deadline()) is not None and at < 1e6:
        seen += [(at, item) for item in stream.read(at)]
    return seen


def test_stream_preserves_order_under_impairment() -> None:
    bad = build_path(
        delay_s=0.01, jitter_s=0.3, loss=0.3, burst_loss=BurstLoss(0.2, 0.2), duplicate=0.5
    )
    stream = Stream(bad)
    written = [bytes((number,)) * 10 for number in range(100)]
    for number, data in enumerate(written):
        stream.write(data, number * 0.01)
    stream.write(StreamEnd.CLOSED, 2.0)
    seen = read_all(stream)
    assert [item for _, item in seen] == [*written, StreamEnd.CLOSED]
    assert [at for at, _ in seen] == sorted(at for at, _ in seen)


def test_loss_delays_stream_data() -> None:
    clean, lossy = Stream(build_path()), Stream(build_path(loss=0.5))
    for stream in (clean, lossy):
        for number in range(50):
            stream.write(b"x", number * 1.0)
    late = [at - n for n, (at, _) in enumerate(read_all(lossy))]
    assert all(at - n == pytest.approx(0.001) for n, (at, _) in enumerate(read_all(clean)))
    assert sum(delay_s > FIRST_RETRANSMISSION_S for delay_s in late) > 10


def test_stream_is_paced_by_rate_limit() -> None:
    stream = Stream(build_path(delay_s=0.0, rate_bytes_per_s=1000.0))
    stream.write(bytes(500), 0.0)
    stream.write(bytes(500), 0.0)
    assert [at for at, _ in read_all(stream)] == [0.5, 1.0]


def test_stream_is_resegmented() -> None:
    stream = Stream(build_path(segment_bytes=7))
    written = [bytes(range(100)), bytes(range(100, 200))]
    for data in written:
        stream.write(data, 0.0)
    stream.write(StreamEnd.RESET, 0.0)
    *pieces, end = [item for _, item in read_all(stream)]
    assert end is StreamEnd.RESET
    assert all(isinstance(piece, bytes) and 1 <= len(piece) <= 7 for piece in pieces)
    assert b"".join(piece for piece in pieces if isinstance(piece, bytes)) == b"".join(written)
    assert len(set(map(len, (p for p in pieces if isinstance(p, bytes))))) > 3, "sizes must vary"


def test_cut_stalls_stream_with_backoff_and_loses_nothing() -> None:
    path = build_path()
    stream = Stream(path)
    path.cut = frozenset({Transport.TCP})
    stream.write(b"first", 0.0)
    tries = []
    while (at := stream.next_deadline()) is not None and at < 60.0:
        assert stream.read(at) == []
        tries.append(at)
    waits = [later - earlier for earlier, later in itertools.pairwise(tries)]
    assert waits[0] == pytest.approx(FIRST_RETRANSMISSION_S)
    assert all(later == pytest.approx(2 * earlier) for earlier, later in itertools.pairwise(waits))
    stream.write(b"second", 60.0)
    path.cut = frozenset()
    assert stream.read(60.5) == [], "TCP resumes only at its next retransmission"
    after = read_all(stream)
    assert [item for _, item in after] == [b"first", b"second"]
    assert after[0][0] - 60.0 <= LAST_RETRANSMISSION_S


def test_stalled_data_counts_as_send_backlog() -> None:
    path = build_path()
    stream = Stream(path)
    stream.write(bytes(1000), 0.0)
    assert stream.backlog_bytes(0.0) == 0
    path.cut = frozenset({Transport.TCP})
    assert stream.read(0.1) == []
    stream.write(bytes(500), 0.1)
    assert stream.backlog_bytes(0.2) == 1500
    path.cut = frozenset()
    read_all(stream)
    assert stream.backlog_bytes(10.0) == 0


def test_unreachable_host_stalls_stream() -> None:
    stream = Stream(build_path())
    stream.write(b"x", 0.0)
    assert stream.read(0.001, reachable=False) == []
    assert stream.read(1.0) == [b"x"]
