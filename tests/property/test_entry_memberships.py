"""The encoding of an endpoint's memberships, as this release and older ones read it."""

from hypothesis import given
from hypothesis import strategies as st

from meshnet.features.endpoints import READY, Entry, Membership
from meshnet.features.endpoints.aliases import split_entry
from meshnet.features.endpoints.entry import pack_entry, parse_entry

NAMES = st.sampled_from(["web", "api", "db", "Web"])
PORT = st.integers(0, 65535)
MEMBERSHIPS = st.lists(
    st.builds(
        Membership,
        st.builds("{}/{}".format, st.sampled_from(["/", "/shop", "mesh/shop"]), NAMES),
        st.sampled_from([READY, "draining"]),
        st.sampled_from(["", "the check failed"]),
        st.lists(st.tuples(st.booleans(), PORT, PORT), max_size=3).map(tuple),
    ),
    min_size=1,
    max_size=5,
).map(tuple)
ENTRIES = st.builds(
    Entry, st.just("a"), names=st.lists(NAMES, unique=True).map(tuple), memberships=MEMBERSHIPS
)


@given(ENTRIES)
def test_entry_round_trips(entry):
    assert parse_entry(pack_entry(entry)) == entry


@given(ENTRIES | st.just(Entry("host")), st.lists(st.tuples(st.booleans(), PORT), max_size=3))
def test_taken_ports_round_trip_and_only_append_to_a_record(entry, ports):
    extended = entry.replaced(taken_ports=tuple(ports))
    assert parse_entry(packed := pack_entry(extended)) == extended
    assert packed.startswith(pack_entry(entry))


@given(ENTRIES)
def test_reader_without_memberships_finds_a_services_name_only_at_ready_backends(entry):
    read = parse_entry(pack_entry(entry)[:-1])
    services = {each.service_name for each in entry.memberships}
    ready = {each.service_name for each in entry.memberships if each.state == READY}
    assert not read.memberships
    assert sorted(read.names) == sorted(set(entry.names) - services | ready)


@given(MEMBERSHIPS, st.integers(0, 251), st.integers(3, 40), st.booleans())
def test_entry_with_many_names_fits_its_records(memberships, count, width, is_last):
    names = [f"{number:0{width}}" for number in range(count)]
    at = count if is_last else 0
    names[at:at] = "web", "x", "y", "z"
    records = split_entry(Entry("a", names=tuple(names), memberships=memberships))
    parsed = [parse_entry(pack_entry(each)) for each in records]
    assert [name for each in parsed for name in each.names] == names
    assert parsed[0].memberships == memberships
