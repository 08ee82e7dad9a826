"""Probes distinguish an IP address conflict from a failover."""

from ipaddress import IPv4Address, IPv6Address

import pytest

from meshnet.core.switch.address_conflicts import ClaimTable
from meshnet.core.switch.announce import build_announcement
from meshnet.core.switch.conflict_detector import (
    MAX_DISPUTES,
    REPORT_INTERVAL_S,
    ConflictDetector,
    compute_probe_mac,
)
from meshnet.core.workers.worker import CachedSwitch
from meshnet.events import AddressConflict
from meshnet.ids import format_mac
from support.samples import ALICE, BOB, mac

ONE, OTHER = mac(1), mac(2)
LOCATIONS = {ONE: None, OTHER: BOB.name}
IPV4, IPV6 = IPv4Address("10.32.0.9"), IPv6Address("fd32::9")


class Segment:
    """A detector, and the hosts that currently hold one address and answer its probes."""

    def __init__(self, address: IPv4Address | IPv6Address = IPV4) -> None:
        self.address = address
        self.claims = ClaimTable()
        self.detector = ConflictDetector(ALICE.name, self.claims)
        self.holders: set[bytes] = set()
        self.reported: list[AddressConflict] = []
        self.now = 0.0

    def announce(self, at: bytes) -> None:
        frame = build_announcement(self.address, at, router=False)
        if dispute := self.claims.observe(frame, LOCATIONS.get(at), self.now):
            self.detector.handle_dispute(dispute, self.now)

    def take(self, at: bytes) -> None:
        self.holders.add(at)
        self.announce(at)

    def set_own(self, *addresses: IPv4Address | IPv6Address) -> None:
        self.claims.set_own(ONE, addresses)
        self.detector.end_released()

    def run_for(self, duration_s: float) -> None:
        self.now += duration_s
        while (deadline := self.detector.deadline) is not None and deadline <= self.now:
            conflicts, probes = self.detector.finish_round(deadline)
            self.reported += conflicts
            for frame, location in probes:
                if (at := frame[:6]) in self.holders and location == LOCATIONS[at]:
                    self.detector.handle_reply(build_announcement(self.address, at, router=False))


@pytest.mark.parametrize("address", [IPV4, IPV6], ids=str)
def test_conflict_is_reported_periodically_until_one_host_releases_the_address(
    address: IPv4Address | IPv6Address,
) -> None:
    segment = Segment(address)
    segment.take(ONE)
    segment.take(OTHER)
    segment.run_for(2.5 * REPORT_INTERVAL_S)
    claims = (format_mac(OTHER), BOB.name), (format_mac(ONE), None)
    assert segment.reported == [AddressConflict(str(address), claims)] * 3
    assert not segment.detector.is_resolved(str(address))
    segment.holders.remove(OTHER)
    segment.run_for(5)
    assert segment.detector.is_resolved(str(address))
    assert segment.detector.deadline is None
    segment.announce(ONE)
    segment.take(OTHER)
    segment.run_for(5)
    assert not segment.detector.is_resolved(str(address))


@pytest.mark.parametrize(("period_s", "overlap_s"), [(0.1, 0), (1, 0), (1, 0.4), (5, 1.5), (30, 0)])
def test_repeated_failovers_are_not_a_conflict(period_s: float, overlap_s: float) -> None:
    segment = Segment()
    for active in (ONE, OTHER) * 50:
        segment.take(active)
        segment.run_for(overlap_s)
        segment.holders = {active}
        segment.run_for(period_s - overlap_s)
    assert not segment.reported


def test_repeated_takeovers_of_an_own_address_are_not_a_conflict() -> None:
    segment = Segment()
    for _ in range(50):
        segment.holders.clear()
        segment.set_own(IPV4)
        segment.announce(OTHER)  # The previous holder's last announcement arrives late.
        segment.run_for(0.8)
        segment.take(OTHER)
        segment.run_for(0.1)
        segment.set_own()
        segment.run_for(0.1)
    assert not segment.reported


def test_conflict_about_an_own_address_ends_when_this_host_releases_it() -> None:
    segment = Segment()
    segment.set_own(IPV4)
    segment.take(OTHER)
    segment.run_for(5)
    assert len(segment.reported) == 1
    segment.detector.reset_throttle()
    segment.run_for(1)
    assert len(segment.reported) == 2
    segment.set_own()
    assert segment.detector.is_resolved(str(IPV4))


def test_lost_probes_do_not_end_a_conflict() -> None:
    segment = Segment()
    segment.take(ONE)
    segment.take(OTHER)
    segment.run_for(5)
    for holders in ({ONE}, {ONE, OTHER}) * 5:
        segment.holders = holders
        segment.run_for(2)
    assert len(segment.reported) == 1
    assert not segment.detector.is_resolved(str(IPV4))


def test_probe_rate_is_limited() -> None:
    segment = Segment()
    for number in range(2 * MAX_DISPUTES):
        segment.address = IPV4 + number
        segment.announce(ONE)
        segment.announce(OTHER)
    _, probes = segment.detector.finish_round(1.0)
    assert len(probes) == 2 * MAX_DISPUTES


def test_worker_leaves_replies_to_probes_to_its_node() -> None:
    switch, probe_mac = CachedSwitch(1400), compute_probe_mac(BOB.name)
    switch.lane_peers.add(BOB.name)
    switch.update_locations({probe_mac: BOB.name, OTHER: BOB.name}, ())
    assert [switch.find_lane_peer(each) for each in (probe_mac, OTHER)] == [None, BOB.name]
