"""The incremental indexes of services equal rebuilt ones, and name every service that changes."""

from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.features.endpoints import Entry, Membership, Slot
from meshnet.features.services import model
from meshnet.features.services.balancer.selection import Target, assign_slots
from meshnet.features.services.definitions.index import RecordIndex
from meshnet.features.services.definitions.records import Record, format_key, pack_record
from meshnet.features.services.directory import Directory
from meshnet.features.services.model import (
    Definition,
    PublishedPort,
    Service,
    ServiceId,
    ServicePort,
)
from meshnet.ids import PeerName

IDS = [ServiceId("web"), ServiceId("web", "shop"), ServiceId("db")]
ADDRESSES = [ip_address(f"10.32.0.{n}") for n in (1, 2)]
HOSTS = [PeerName(bytes([n]) * 16) for n in (1, 2)]
PLAIN = Definition((ServicePort("tcp", 80, 80),))

ids, addresses = st.sampled_from(IDS), st.sampled_from(ADDRESSES)
address_tuples = st.lists(addresses, unique=True).map(tuple)
slots = st.builds(Slot, st.sampled_from(HOSTS), st.sampled_from([b"1", b"2"]))
host_sets = st.frozensets(st.sampled_from(HOSTS))
memberships = st.builds(
    Membership,
    st.sampled_from([*(id_.key for id_ in IDS), "a/later/kind/of/key"]),
    st.sampled_from([model.READY, model.DRAINING]),
)
entries = st.builds(
    Entry, st.just("c"), addresses=address_tuples, memberships=st.lists(memberships).map(tuple)
)
services = ids.flatmap(
    lambda id_: st.tuples(
        st.just(id_), st.none() | st.builds(Service, st.just(id_), st.just(PLAIN), address_tuples)
    )
)
directory_changes = (
    st.tuples(st.just(Directory.put_service), services)
    | st.tuples(st.just(Directory.put_endpoint), st.tuples(slots, st.none() | entries))
    | st.tuples(st.just(Directory.set_reachability), st.tuples(host_sets, host_sets))
)
options = st.sampled_from(
    [
        pack_record(Record(PLAIN._replace(published=published)))
        for published in [(), *((PublishedPort("tcp", 1, 80, a),) for a in (None, *ADDRESSES))]
    ]
)
record_changes = st.tuples(
    st.just(RecordIndex.put_record),
    st.tuples(ids.map(format_key), st.none() | st.just(b"?") | options)
    | st.tuples(st.builds(format_key, ids, addresses), st.sampled_from([None, b""])),
) | st.tuples(st.just(RecordIndex.put_endpoint), st.tuples(slots, address_tuples))
record_changes |= st.tuples(st.just(RecordIndex.set_reachable), st.tuples(host_sets))


def check_incremental(kind, changes, observe) -> None:
    index, latest = kind(), {}
    for method, arguments in changes:
        before = {id_: observe(index, id_) for id_ in IDS}
        affected = method(index, *arguments)
        assert {id_ for id_ in IDS if observe(index, id_) != before[id_]} <= affected
        latest[method, None if method.__name__.startswith("set_") else arguments[0]] = arguments
    rebuilt = kind()
    for (method, _), arguments in reversed(latest.items()):
        method(rebuilt, *arguments)
    assert [observe(index, id_) for id_ in IDS] == [observe(rebuilt, id_) for id_ in IDS]


@pytest.mark.slow
@given(st.lists(directory_changes, max_size=20))
def test_directory(changes) -> None:
    def observe(directory: Directory, id_: ServiceId):
        won = [a for a in ADDRESSES if (found := directory.find_by_address(a)) and found.id == id_]
        return directory.services.get(id_), won, sorted(directory.list_backends(id_))

    check_incremental(Directory, changes, observe)


@given(st.lists(record_changes, max_size=20))
def test_record_index(changes) -> None:
    def observe(index: RecordIndex, id_: ServiceId):
        record, vips = index.records.get(id_), index.list_vips(id_)
        users = [(vip, index.list_services(vip), index.has_endpoint(vip)) for vip in vips]
        return record, users, record and list(index.find_clashes(id_, record.definition))

    check_incremental(RecordIndex, changes, observe)


@given(st.sampled_from([model.READY, model.DRAINING]), host_sets, host_sets)
def test_restarting_backends_are_eligible_only_if_none_is_ready(state, reachable, restarting):
    directory, states = Directory(), dict(zip(HOSTS, (model.READY, state), strict=True))
    for host, each in states.items():
        directory.put_endpoint(
            Slot(host, b""), Entry("c", memberships=(Membership("//web", each),))
        )
    directory.set_reachability(reachable, restarting)
    ready = {host for host, each in states.items() if each == model.READY}
    targets = [Target(each, b"", b"") for each in directory.list_backends(ServiceId("web"))]
    eligible = {each.backend.host for each in assign_slots(targets, Definition(()), HOSTS[0])}
    assert eligible == (ready & reachable or ready & restarting)
    assert directory.has_eligible(ServiceId("web")) == bool(eligible)
