"""The fast path's ICMP filter on a kernel that rejects its rules."""

from __future__ import annotations

import itertools
import threading
import time

import pytest

from meshnet.errors import FastPathError
from meshnet.ids import PeerName
from meshnet.linux.fastpath.icmp_filter import IcmpFilter
from meshnet.linux.firewall import nftables

PEER, PORT, FAMILIES = PeerName(bytes(16)), 6784, frozenset(("ip", "ip6"))


class FakeKernel:
    """A clock, and a ruleset that rejects the tables of some families."""

    def __init__(self):
        self.now = 0.0
        self.rejected, self.loaded = FAMILIES, set()
        self.attempted_at = set()
        self.lock = threading.RLock()
        """Blocks the loads of other threads."""

    def load(self, script):
        with self.lock:
            self.attempted_at.add(self.now)
            families = {each for each in FAMILIES if f"table {each} " in script}
            if families & self.rejected:
                raise FastPathError("not supported")
            self.loaded |= families

    def read_rules(self, table):
        return [b"rule"] if table.family in self.loaded else []

    def run(self, icmp_filter, seconds, *, has_ruleset_changed=False):
        for _ in range(4 * seconds):
            self.now += 0.25
            icmp_filter.maintain(has_ruleset_changed=has_ruleset_changed)
            icmp_filter.wait_for_retry()


@pytest.fixture
def kernel(monkeypatch):
    kernel = FakeKernel()
    monkeypatch.setattr(nftables, "load", kernel.load)
    monkeypatch.setattr(nftables, "read_rules", kernel.read_rules)
    monkeypatch.setattr(nftables, "lacks_family", lambda _: False)
    monkeypatch.setattr(nftables, "is_dormant", lambda _: False)
    monkeypatch.setattr(nftables, "read_generation", itertools.count(100, 100).__next__)
    monkeypatch.setattr(time, "monotonic", lambda: kernel.now)
    return kernel


def test_rejected_rules_are_not_retried_for_every_change_of_the_ruleset(kernel):
    icmp_filter = IcmpFilter(PEER, PORT)
    kernel.run(icmp_filter, 200, has_ruleset_changed=True)
    assert icmp_filter.error
    assert kernel.attempted_at == {0, 1, 3, 7, 15, 31, 63, 123, 183}


@pytest.mark.parametrize("rejected", [FAMILIES, {"ip"}, {"ip6"}])
def test_a_transient_failure_is_retried_without_a_change_of_the_ruleset(kernel, rejected):
    kernel.rejected = rejected
    icmp_filter = IcmpFilter(PEER, PORT)
    kernel.rejected = set()
    kernel.run(icmp_filter, 100)
    assert kernel.loaded == FAMILIES
    assert kernel.attempted_at == {0, 1}
    assert not icmp_filter.error


def test_a_retry_neither_blocks_the_caller_nor_hides_the_error(kernel):
    icmp_filter = IcmpFilter(PEER, PORT)
    kernel.now, kernel.rejected = 1.0, set()
    with kernel.lock:
        icmp_filter.maintain(has_ruleset_changed=False)
        assert not kernel.loaded
        assert icmp_filter.error
    icmp_filter.wait_for_retry()
    assert kernel.loaded == FAMILIES


def test_a_flush_during_a_retry_is_repaired_afterwards(kernel):
    kernel.rejected = {"ip6"}
    icmp_filter = IcmpFilter(PEER, PORT)
    kernel.now = 1.0
    with kernel.lock:
        icmp_filter.maintain(has_ruleset_changed=False)
        kernel.loaded.clear()
        icmp_filter.maintain(has_ruleset_changed=True)
    icmp_filter.wait_for_retry()
    icmp_filter.maintain(has_ruleset_changed=False)
    assert kernel.loaded == {"ip"}
