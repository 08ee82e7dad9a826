"""Totals are monotonic even when the kernel's counters reset."""

from meshnet.core.fastpath.flows import Totals


def test_totals_survive_a_counter_reset() -> None:
    totals = Totals()
    assert totals.update({"frames_sent": 5, "untrusted": 2}) == {"frames_sent": 5, "untrusted": 2}
    assert totals.update({"frames_sent": 0, "untrusted": 2}) == {"frames_sent": 5, "untrusted": 2}
    assert totals.update({"frames_sent": 3, "untrusted": 2}) == {"frames_sent": 8, "untrusted": 2}


def test_removing_a_device_does_not_reduce_totals() -> None:
    totals = Totals()
    totals.update({"bytes_sent": 100 + 50})
    assert totals.update({"bytes_sent": 50}) == {"bytes_sent": 150}
    assert totals.update({"bytes_sent": 60}) == {"bytes_sent": 160}


def test_empty_counts_are_ignored() -> None:
    totals = Totals()
    totals.update({"frames_sent": 5})
    assert totals.update({}) == {"frames_sent": 5}
    assert totals.update({"frames_sent": 6}) == {"frames_sent": 6}
