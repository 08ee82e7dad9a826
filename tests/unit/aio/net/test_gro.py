"""`GroMonitor` disables GRO only when coalescing is at fault, and only temporarily."""

from meshnet.aio.net.gro import (
    DISABLED_S,
    FAILURE_WINDOW_S,
    MAX_FAILED_BURSTS,
    MIN_BACKOFF_S,
    GroMonitor,
)


def make_disabled_monitor() -> GroMonitor:
    monitor = GroMonitor()
    for _ in range(MAX_FAILED_BURSTS):
        monitor.record_burst(-FAILURE_WINDOW_S, verified=False, coalesced=True)
        assert not monitor.is_disabled
    monitor.record_burst(0.0, verified=False, coalesced=True)
    assert monitor.is_disabled
    return monitor


def test_gro_stays_disabled_if_uncoalesced_datagrams_verify() -> None:
    monitor = make_disabled_monitor()
    monitor.record_burst(1.0, verified=True, coalesced=False)
    monitor.record_burst(2.0, verified=False, coalesced=False)  # A forged datagram.
    monitor.poll(DISABLED_S - 0.1)
    assert monitor.is_disabled
    monitor.poll(DISABLED_S)
    assert monitor.is_healthy


def test_forged_datagrams_disable_gro_briefly_and_then_are_ignored() -> None:
    monitor = make_disabled_monitor()
    monitor.record_burst(0.1, verified=False, coalesced=False)
    assert not monitor.is_disabled
    for number in range(100):
        monitor.record_burst(1.0 + number / 10, verified=False, coalesced=True)
    assert not monitor.is_disabled
    for number in range(MAX_FAILED_BURSTS):
        monitor.record_burst(
            0.1 + MIN_BACKOFF_S + number * FAILURE_WINDOW_S, verified=False, coalesced=True
        )
    assert monitor.is_disabled


def test_junk_among_valid_bursts_does_not_disable_gro() -> None:
    monitor = GroMonitor()
    for number in range(1000):
        monitor.record_burst(number / 100, verified=number % 50 == 0, coalesced=True)
        assert not monitor.is_disabled


def test_only_consecutive_failures_of_coalesced_bursts_count() -> None:
    monitor = GroMonitor()
    for _ in range(10):
        for _ in range(MAX_FAILED_BURSTS - 1):
            monitor.record_burst(0.0, verified=False, coalesced=True)
        monitor.record_burst(0.0, verified=True, coalesced=True)
        monitor.record_burst(0.0, verified=False, coalesced=False)
    assert not monitor.is_disabled
