"""The fast path's leak filter on a kernel that rejects its rules."""

import itertools
import threading
import time

import pytest

from meshnet.errors import FastPathError
from meshnet.ids import Endpoint, PeerName
from meshnet.linux.fastpath.leak_filter import LeakFilter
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

    def run(self, leak_filter, seconds, *, has_ruleset_changed=False):
        for _ in range(4 * seconds):
            self.now += 0.25
            leak_filter.maintain(has_ruleset_changed=has_ruleset_changed)
            leak_filter.wait_for_retry()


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
    leak_filter = LeakFilter(PEER, vni=1, port=PORT)
    kernel.run(leak_filter, 200, has_ruleset_changed=True)
    assert leak_filter.error
    assert kernel.attempted_at == {0, 1, 3, 7, 15, 31, 63, 123, 183}


@pytest.mark.parametrize("rejected", [FAMILIES, {"ip"}, {"ip6"}])
def test_a_transient_failure_is_retried_without_a_change_of_the_ruleset(kernel, rejected):
    kernel.rejected = rejected
    leak_filter = LeakFilter(PEER, vni=1, port=PORT)
    kernel.rejected = set()
    kernel.run(leak_filter, 100)
    assert kernel.loaded == FAMILIES
    assert kernel.attempted_at == {0, 1}
    assert not leak_filter.error


def test_a_missing_ip6_family_is_an_error_once_an_encrypted_tunnel_needs_it(kernel):
    kernel.rejected = {"ip6"}
    leak_filter = LeakFilter(PEER, vni=1, port=PORT)
    assert not leak_filter.error
    leak_filter.require_esp({Endpoint("2001:db8::2", PORT)})
    assert leak_filter.error


def test_a_retry_neither_blocks_the_caller_nor_hides_the_error(kernel):
    leak_filter = LeakFilter(PEER, vni=1, port=PORT)
    kernel.now, kernel.rejected = 1.0, set()
    with kernel.lock:
        leak_filter.maintain(has_ruleset_changed=False)
        assert not kernel.loaded
        assert leak_filter.error
    leak_filter.wait_for_retry()
    assert kernel.loaded == FAMILIES


def test_a_flush_during_a_retry_is_repaired_afterwards(kernel):
    kernel.rejected = {"ip6"}
    leak_filter = LeakFilter(PEER, vni=1, port=PORT)
    kernel.now = 1.0
    with kernel.lock:
        leak_filter.maintain(has_ruleset_changed=False)
        kernel.loaded.clear()
        leak_filter.maintain(has_ruleset_changed=True)
    leak_filter.wait_for_retry()
    leak_filter.maintain(has_ruleset_changed=False)
    assert kernel.loaded == {"ip"}


def test_new_tunnels_neither_retry_rejected_rules_nor_prolong_the_backoff(kernel):
    leak_filter = LeakFilter(PEER, vni=1, port=PORT)
    kernel.now = 0.5
    for number in range(1, 9):
        leak_filter.require_esp({Endpoint(f"192.0.2.{number}", PORT)})
    kernel.run(leak_filter, 4)
    assert kernel.attempted_at == {0, 1, 3}


def test_a_tunnel_that_appears_during_a_retry_is_protected_afterwards(kernel, monkeypatch):
    def load(script):
        if not scripts:
            leak_filter.require_esp({Endpoint("192.0.2.9", PORT)})
        scripts.append(script)

    leak_filter, scripts = LeakFilter(PEER, vni=1, port=PORT), []
    monkeypatch.setattr(nftables, "load", load)
    kernel.run(leak_filter, 2)
    assert "esp_tunnels" in "".join(scripts)


def test_a_kernel_that_forbids_payload_statements_gets_the_other_rules(kernel, monkeypatch):
    def load(script):
        if "checksum set" in script:
            raise FastPathError("Operation not permitted")
        scripts.append(script)

    scripts = []
    monkeypatch.setattr(nftables, "load", load)
    leak_filter = LeakFilter(PEER, vni=1, port=PORT, encrypted=[Endpoint("192.0.2.9", PORT)])
    assert not leak_filter.error
    assert "esp_tunnels" in "".join(scripts)
