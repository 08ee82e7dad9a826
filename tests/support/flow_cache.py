"""Asserts that a node's eBPF flow cache forwards packets.

    with expect_hits(one, two):
        ...  # Send at least 8 packets a second in one flow, until the block ends.

A host is any object whose ``report()`` returns the node's report.
"""

from __future__ import annotations

import contextlib
import functools
import time

from meshnet.linux.flow_cache.cache import FlowCache, describe_error

TIMEOUT_S = 20


@functools.cache
def find_unavailability():
    """Return why no node can load the cache on this machine, or an empty string."""
    try:
        FlowCache("none").close()
    except OSError as error:
        return describe_error(error)
    return ""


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
        assert read_counter(host) > count, host.report()["flow_cache"]
