"""Tests that `EndpointTable` is a lattice, holds what was put, and does not grow with churn."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.crdt.dots import Origin
from meshnet.features.endpoints import Entry
from meshnet.features.endpoints.table import EndpointTable
from meshnet.testing import check_fragment_laws, check_lattice_laws
from support.samples import ALICE, BOB

IDS = st.sampled_from("abcdé")
ENTRIES = st.builds(
    lambda id_, addresses, name: Entry(
        id_, "process", b"\2" * 6, addresses, (name,), ((name, ""),)
    ),
    IDS,
    st.lists(st.ip_addresses(), max_size=2).map(tuple),
    IDS,
)
STEPS = st.lists(ENTRIES | IDS, max_size=8)
"""Each step is an entry to put or an id to remove."""


def build_table(who, steps, table=None):
    table, origin = table or EndpointTable(), Origin(who.name, 1)
    for step in steps:
        table.apply((table.put if isinstance(step, Entry) else table.remove)(origin, step))
    return table


@pytest.mark.slow
@given(STEPS, STEPS, STEPS)
def test_lattice_laws_hold_even_for_a_cloned_host(ours, copied, theirs):
    tables = build_table(ALICE, ours), build_table(ALICE, copied), build_table(BOB, theirs)
    check_lattice_laws(tables)
    check_fragment_laws(ALICE.name, *tables)


@given(STEPS)
def test_table_holds_its_entries_in_as_many_slots_as_its_peak_size(steps):
    expected, peak = {}, 0
    for step in steps:
        if isinstance(step, Entry):
            expected[step.id] = step
        else:
            expected.pop(step, None)
        peak = max(peak, len(expected))
    table = build_table(ALICE, steps)
    assert sorted(table.of(ALICE.name), key=repr) == sorted(expected.values(), key=repr)
    assert len(table.to_entries(ALICE.name)) == peak


@given(STEPS, STEPS, ENTRIES)
def test_entry_put_after_a_state_rollback_appears_once(before, after, entry):
    table = build_table(ALICE, after)
    table.apply(build_table(ALICE, before))
    build_table(ALICE, [entry], table)
    assert [each for each in table.of(ALICE.name) if each.id == entry.id] == [entry]
