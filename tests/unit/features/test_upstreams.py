"""Ordering, loop detection and failure reporting of upstream DNS servers."""

import random

from meshnet.features.dns.server.upstreams import (
    LOOP_EXCLUSION_S,
    SUSPECT_PROBE_INTERVAL_S,
    TROUBLE_EXPIRY_S,
    Upstreams,
)

FIRST, SECOND = ("192.0.2.1", 53), ("2001:db8::2", 53)


def build_upstreams():
    upstreams = Upstreams(random.Random(1).randbytes)
    upstreams.set_servers([FIRST, SECOND])
    return upstreams


def list_trouble_ids(upstreams, now):
    return [trouble.id for trouble in upstreams.troubles(now)]


def test_unresponsive_server_keeps_its_position_and_its_state_across_reloads():
    upstreams = build_upstreams()
    upstreams.set_responsive(FIRST, False)
    upstreams.record_success(SECOND, 0.0)
    upstreams.set_servers([FIRST, SECOND])
    assert upstreams.list_candidates(1.0) == [FIRST, SECOND]
    assert (upstreams.is_responsive(FIRST), upstreams.is_responsive(SECOND)) == (False, True)


def test_looping_server_is_excluded_until_the_loop_is_fixed():
    upstreams = build_upstreams()
    probe = upstreams.take_due_probe(FIRST, 0.0)
    assert upstreams.take_due_probe(FIRST, 5.0) is None
    assert not upstreams.detect_loop((b"other", probe[1]), 0.0)
    assert upstreams.detect_loop(probe, 0.0)
    upstreams.record_success(FIRST, 0.1)  # It relayed the second server's response.
    assert (upstreams.list_candidates(1.0), list_trouble_ids(upstreams, 1.0)) == (
        [SECOND],
        ["dns-loop"],
    )
    later = LOOP_EXCLUSION_S + 1
    assert FIRST in upstreams.list_candidates(later)
    assert upstreams.take_due_probe(FIRST, later) == probe
    upstreams.record_success(FIRST, later)
    assert list_trouble_ids(upstreams, later) == []


def test_failure_shortens_the_probe_interval():
    upstreams = build_upstreams()
    upstreams.take_due_probe(FIRST, 0.0)
    upstreams.record_failure(0.1, responded=True)
    assert upstreams.take_due_probe(FIRST, 0.2) is None
    assert upstreams.take_due_probe(FIRST, SUSPECT_PROBE_INTERVAL_S)


def test_only_consecutive_timeouts_raise_a_trouble():
    upstreams = build_upstreams()
    for responded in (False, False, True, False, False):
        upstreams.record_failure(0.0, responded=responded)
        assert list_trouble_ids(upstreams, 0.0) == []
    upstreams.record_failure(0.0, responded=False)
    [trouble] = upstreams.troubles(1.0)
    assert trouble.id == "dns-no-upstream"
    assert trouble.text.endswith(" 192.0.2.1:53, [2001:db8::2]:53")
    assert list_trouble_ids(upstreams, TROUBLE_EXPIRY_S) == []
    upstreams.record_success(FIRST, 2.0)
    assert list_trouble_ids(upstreams, 2.0) == []
