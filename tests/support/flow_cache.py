"""Asserts that a node's eBPF flow cache forwards packets.

    with expect_hits(one, two):
        ...  # Send at least 8 packets a second in one flow, until the block ends.

A host is any object whose ``report()`` returns the node's report, and that has the node's
``options``. If the option `CACHE_OFF` or the kernel rules out a cache, `warm_up` and `expect_hits`
assert instead that the node has none, and reports why.
"""

import contextlib
import errno
import functools
import time

import pytest

from meshnet.linux.flow_cache.programs import LIFETIME_NS
from support.matrix import deep_only
from support.prerequisites import probe_tcx

TIMEOUT_S = 20
LIFETIME_S = LIFETIME_NS / 10**9
MIN_DATAGRAM_BYTES = 8
"""The cache ignores a UDP datagram with less payload."""
CACHE_OFF = "--flow-cache=off"
CACHE_OPTIONS = [
    pytest.param((), id="cache"),
    pytest.param((CACHE_OFF,), id="no cache", marks=deep_only),
]
"""The node options with which a test runs."""
# The packets within a second that a flow needs for admission, normally and under load.
_MIN_BURST, _MAX_BURST = 8, 128


@functools.cache
def find_unavailability():
    """Return what this machine lacks for any tcx program, or an empty string.

    A node must name the same prerequisite as its reason for having no cache.
    """
    try:
        probe_tcx()
    except OSError as error:
        if error.errno in (errno.EINVAL, errno.ENOSYS):
            return "Linux 6.6"
        if error.errno == errno.EPERM:
            return "CAP_BPF"
        if error.errno == errno.EACCES:  # A security module denies the call.
            return error.strerror
        raise
    return ""


def has_cache(host):
    """Return True if the node must have a cache, whatever it reports."""
    return CACHE_OFF not in host.options and not find_unavailability()


def assert_no_cache(host):
    status = host.report()["flow_cache"]
    assert (status["active"], status["hits"]) == (False, 0), status
    reason = "--flow-cache" if CACHE_OFF in host.options else find_unavailability()
    assert reason in status["reason"], status


def warm_up(hosts, *exchanges, packets=2):
    """Repeat each function until all the ``packets`` of one call hit the cache of each host.

    A function sends that many packets of one connection, and waits for their arrival. The counters
    are the node's, so other cached flows should be idle.
    """
    if not all(map(has_cache, hosts)):
        for _ in range(2 * _MIN_BURST):
            exchanges[0]()
        for host in hosts:
            assert_no_cache(host)
        return
    deadline, burst = time.monotonic() + 3 * TIMEOUT_S, _MIN_BURST
    while min(hits := _count_hits(hosts, exchanges, burst)) < packets * len(exchanges):
        # On a slow machine, some entry of a large group always expires during the count.
        if half := len(exchanges) // 2:
            warm_up(hosts, *exchanges[:half], packets=packets)
            warm_up(hosts, *exchanges[half:], packets=packets)
            return
        assert time.monotonic() < deadline, (
            f"{exchanges[0]} has {hits} hits: {[host.report()['flow_cache'] for host in hosts]}"
        )
        burst = min(2 * burst, _MAX_BURST)


def _count_hits(hosts, exchanges, burst):
    """Make the flows eligible for the cache, and return each host's hits in one call of each."""
    # The node admits a flow after the burst, and a later packet validates the entry.
    for count in (burst + 1, 1):
        for exchange in exchanges:
            for _ in range(count):
                exchange()
    before = list(map(read_counter, hosts))
    for exchange in exchanges:
        exchange()
    return [read_counter(host) - count for host, count in zip(hosts, before, strict=True)]


def read_counter(host, name="hits"):
    return host.report()["flow_cache"][name]


def wait_for_hits(host, since=0, *, send=lambda: time.sleep(0.05), name="hits"):
    """Call ``send`` until the node's cache has more hits than ``since``."""
    deadline = time.monotonic() + TIMEOUT_S
    while (status := host.report()["flow_cache"])[name] <= since:
        assert status["active"], status
        assert time.monotonic() < deadline, f"no {name} in the flow cache: {status}"
        send()


@contextlib.contextmanager
def expect_hits(*hosts):
    """Assert that each node's cache is hit during the block. No node may restart in it."""
    before = [read_counter(host) for host in hosts]
    yield
    for host, count in zip(hosts, before, strict=True):
        if has_cache(host):
            assert read_counter(host) > count, host.report()["flow_cache"]
        else:
            assert_no_cache(host)
