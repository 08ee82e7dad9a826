"""Path MTU discovery against simulated paths of varying and changing MTU."""

import random

import pytest

from meshnet.wire.path_mtu import (
    CONFIRM_S,
    MAX_DATAGRAM_BYTES,
    MAX_PROBE_ATTEMPTS,
    MIN_DATAGRAM_BYTES,
    PROBE_TIMEOUT_S,
    RAISE_S,
    SEARCH_RESOLUTION_BYTES,
    PathMtu,
)


class Path:
    """A simulated path that acknowledges probes up to ``size_bytes``, with optional loss."""

    def __init__(self, size_bytes: int, *, ipv6: bool = False, loss: float = 0.0) -> None:
        self.search = PathMtu(ipv6=ipv6)
        self.size_bytes, self.loss, self.rtt_s = size_bytes, loss, 0.02
        self.now, self.last_received_at = 100.0, 100.0
        self.probes = 0
        self.is_used = self.is_up = True
        self._rng = random.Random(size_bytes)

    def run_for(self, duration_s: float) -> None:
        """Advance time, sending large datagrams continuously while ``is_used`` is set."""
        end = self.now + duration_s
        while self.now < end:
            if self.is_used:
                self.search.use(self.now)
            if self.is_up:
                self.last_received_at = self.now
            probe = self.search.probe_due(
                self.now, rtt_s=self.rtt_s, last_received_at=self.last_received_at
            )
            if probe is not None:
                self.probes += 1
                if self.is_up and probe <= self.size_bytes and self._rng.random() >= self.loss:
                    self.search.on_probe_ack(probe, self.now + self.rtt_s)
            self.now += 0.01

    def is_found(self) -> bool:
        size = self.search.size_bytes
        return size <= self.size_bytes < size + SEARCH_RESOLUTION_BYTES


@pytest.mark.parametrize("ipv6", [False, True], ids=["IPv4", "IPv6"])
def test_every_size_is_found_within_seconds(ipv6: bool) -> None:
    for size in range(MIN_DATAGRAM_BYTES[ipv6], MAX_DATAGRAM_BYTES[ipv6] + 1, 97):
        path = Path(size, ipv6=ipv6)
        path.run_for(5.0)
        assert path.is_found(), size


def test_1500_byte_mtu_is_found_immediately() -> None:
    path = Path(1500 - 28)
    path.run_for(0.05)
    assert path.search.size_bytes == 1500 - 28


def test_reduced_mtu_is_detected_within_a_second_and_rediscovered() -> None:
    path = Path(1472)
    path.run_for(10.0)
    path.size_bytes = 1100
    path.run_for(CONFIRM_S + MAX_PROBE_ATTEMPTS * PROBE_TIMEOUT_S + 0.05)
    assert path.search.size_bytes <= 1100
    path.run_for(3.0)
    assert path.is_found()


def test_local_mtu_error_takes_effect_immediately() -> None:
    path = PathMtu(ipv6=False)
    path.use(0.0)
    assert path.probe_due(0.0, rtt_s=0.0, last_received_at=0.0) == 1472
    path.on_probe_ack(1472, 0.01)
    assert path.probe_due(0.01, rtt_s=0.0, last_received_at=0.0) == MAX_DATAGRAM_BYTES[False]
    path.on_too_big(MAX_DATAGRAM_BYTES[False], 0.01)
    following = path.probe_due(0.01, rtt_s=0.0, last_received_at=0.0)
    assert following is not None
    assert 1472 < following < MAX_DATAGRAM_BYTES[False]
    path.on_too_big(1300, 0.02)
    assert path.size_bytes == MIN_DATAGRAM_BYTES[False], "the device or its MTU has changed"


def test_increased_mtu_is_found_within_a_minute() -> None:
    path = Path(1200)
    path.run_for(10.0)
    path.size_bytes = MAX_DATAGRAM_BYTES[False]
    path.run_for(RAISE_S + 5.0)
    assert path.search.size_bytes == MAX_DATAGRAM_BYTES[False]


def test_loss_is_not_mistaken_for_a_small_mtu() -> None:
    path = Path(1472, loss=0.05)
    path.run_for(600.0)
    assert path.is_found()


def test_outage_does_not_reduce_the_mtu() -> None:
    path = Path(1472)
    path.run_for(10.0)
    path.is_up = False
    path.run_for(5.0)
    assert path.search.size_bytes == 1472


def test_probing_stops_without_large_datagrams() -> None:
    path = Path(1472)
    path.run_for(10.0)
    path.is_used, path.probes = False, 0
    path.run_for(60.0)
    assert path.probes <= 2
    assert path.search.next_deadline() is None


def test_a_path_in_use_costs_few_probes() -> None:
    path = Path(1472)
    path.run_for(10.0)
    path.probes = 0
    path.run_for(60.0)
    assert path.probes < 60.0 / CONFIRM_S * 1.2


def test_device_that_refuses_every_probe_is_a_black_hole_and_is_probed_rarely() -> None:
    path, now, probes = PathMtu(ipv6=False), 0.0, 0
    path.use(now)
    while now < 60.0 and probes < 100:
        if (size_bytes := path.probe_due(now, rtt_s=0.001, last_received_at=now)) is not None:
            probes += 1
            path.on_too_big(size_bytes, now)
        now = path.next_deadline()
    assert path.is_black_hole
    assert probes < 30
