"""Tests `NameIndex` against a linear scan of its entries, after any sequence of updates."""

from hypothesis import given
from hypothesis import strategies as st

from meshnet._util.hostnames import split_labels
from meshnet.features.dns.changes import (
    HostRecords,
    ServedHosts,
)
from meshnet.features.dns.index import NameIndex
from support.names import dump_state

HOSTS, NAMES = ("one", "two"), ("web", "WEB", "a.web", "db")
ADDRESSES = tuple(bytes((10, 0, 0, last)) for last in range(3))


def small_lists(items):
    return st.lists(st.sampled_from(items), max_size=3)


ENTRY = st.tuples(
    st.just("container"),
    small_lists(NAMES),
    small_lists([a.hex() for a in ADDRESSES]),
    st.just(True),
)
STEP = st.tuples(st.sampled_from(HOSTS), st.sampled_from("abc"), st.none() | ENTRY)


@given(st.lists(STEP, max_size=20), small_lists(HOSTS))
def test_lookups_match_a_scan_and_removed_entries_leave_no_state(steps, reachable):
    index, entries = NameIndex(), {}
    index.apply(ServedHosts(reachable))
    for host, key, entry in steps:
        index.apply(HostRecords(host, {key: entry}))
        entries[host, key] = entry
    pairs = {
        (name.lower(), bytes.fromhex(address))
        for (host, _), entry in entries.items()
        if entry and host in reachable
        for name in entry[1]
        for address in entry[2]
    }
    for name in NAMES:
        expected = sorted(a for n, a in pairs if n == name.lower())
        assert sorted(index.find_addresses(split_labels(name))) == expected
    for address in ADDRESSES:
        expected = sorted(n for n, a in pairs if a == address)
        assert sorted(map(str.lower, index.find_names(address))) == expected
    for host in HOSTS:
        index.apply(HostRecords(host, dict.fromkeys("abc")))
    index.apply(ServedHosts([]))
    assert dump_state(index) == dump_state(NameIndex())
