"""The fast path's ICMP filter on a kernel that rejects its rules."""

from __future__ import annotations

import itertools
import time

from meshnet.errors import FastPathError
from meshnet.ids import PeerName
from meshnet.linux.fastpath.icmp_filter import IcmpFilter
from meshnet.linux.firewall import nftables


def test_rejected_rules_are_not_retried_for_every_change_of_the_ruleset(monkeypatch):
    scripts = []

    def reject(script):
        scripts.append(script)
        raise FastPathError("not supported")

    monkeypatch.setattr(nftables, "load", reject)
    monkeypatch.setattr(nftables, "read_generation", itertools.count(1).__next__)
    icmp_filter = IcmpFilter(PeerName(bytes(16)), 6784)
    assert icmp_filter.error
    scripts.clear()
    for _ in range(10):
        icmp_filter.restore()
    assert not scripts
    later = time.monotonic() + 120.0
    monkeypatch.setattr(time, "monotonic", lambda: later)
    icmp_filter.restore()
    assert scripts
