"""Property tests of IPAM: the owner map's CRDT laws, the RPC codecs and the allocation journal.

For each address, the greatest ownership record wins.
"""

import contextlib
from ipaddress import ip_network

from hypothesis import given
from hypothesis import strategies as st

from meshnet.features.ipam.allocations import Allocations, Use
from meshnet.features.ipam.messages import (
    AddressRequest,
    IpamRequest,
    IpamResponse,
    Outcome,
    OwnersRequest,
    SpaceRequest,
    pack_request,
    pack_response,
    parse_request,
    parse_response,
)
from meshnet.features.ipam.owner_map import OwnerMap
from meshnet.features.ipam.range_map import NO_OWNER, OwnerRecord, RangeMap
from meshnet.ids import Address, PeerName
from meshnet.testing import check_fragment_laws, check_lattice_laws
from meshnet.testing.strategies import nicknames
from meshnet.wire.cursor import MalformedError

SIZE = 8
RANGES = [ip_network("10.32.0.0/29"), ip_network("fd00::/120")]
OWNERS = [NO_OWNER, PeerName(b"a" * 16), PeerName(b"b" * 16)]
Winner = tuple[int, PeerName, int]


@st.composite
def owner_records(draw: st.DrawFn) -> OwnerRecord:
    first, last = sorted((draw(st.integers(0, SIZE - 1)), draw(st.integers(0, SIZE - 1))))
    version, next_version = draw(st.integers(1, 3)), draw(st.integers(0, 3))
    return OwnerRecord(first, last, version, draw(st.sampled_from(OWNERS)), next_version)


record_lists = st.lists(owner_records(), max_size=5)


def owner_maps() -> st.SearchStrategy[OwnerMap]:
    ranges = st.lists(owner_records(), min_size=1, max_size=4).map(RangeMap)
    return st.dictionaries(st.sampled_from(RANGES), ranges).map(OwnerMap)


def compute_winners(ranges: RangeMap | list[OwnerRecord]) -> list[Winner | None]:
    """Compute the reference model: the greatest record for each offset, merged one by one."""
    found: list[Winner | None] = [None] * SIZE
    for record in ranges:
        for number in range(record.first, record.last + 1):
            next_version = record.next_version if number == record.last else record.version
            winner = (record.version, record.owner, next_version)
            found[number] = max(found[number] or winner, winner)
    return found


@given(st.lists(owner_maps(), min_size=1, max_size=3))
def test_merge_satisfies_the_lattice_laws(states: list[OwnerMap]) -> None:
    check_lattice_laws(states)


@given(owner_maps(), owner_maps(), owner_maps())
def test_fragments_satisfy_the_fragment_laws(
    own: OwnerMap, delta: OwnerMap, others: OwnerMap
) -> None:
    key = RANGES[0].network_address.packed
    outside = bytes((29,)) + key + (SIZE).to_bytes(4, "big"), bytes(36)
    check_fragment_laws(OWNERS[1], own, delta, others, bad_entries=[(b"", b""), outside])


@given(record_lists, record_lists)
def test_greatest_record_wins_for_each_offset(
    one: list[OwnerRecord], other: list[OwnerRecord]
) -> None:
    ranges = RangeMap(one)
    before = compute_winners(ranges)
    moves = [move for record in other for move in ranges.add(record)]
    after = compute_winners(ranges)
    assert before == compute_winners(one)
    assert after == compute_winners([*one, *other])
    owners = [winner and winner[1] for winner in before]
    for move in moves:
        for number in range(move.first, move.last + 1):
            assert owners[number] == move.before
            owners[number] = move.owner
    assert owners == [winner and winner[1] for winner in after]


@given(record_lists)
def test_range_map_is_canonical(records: list[OwnerRecord]) -> None:
    ranges = RangeMap(records)
    assert ranges == RangeMap(reversed(records))
    assert ranges == RangeMap(
        record.slice(n, n) for record in ranges for n in range(record.first, record.last + 1)
    )
    for number in range(SIZE):
        record = ranges.at(number)
        assert (record is not None) == (compute_winners(ranges)[number] is not None)
        assert record is None or record.first <= number <= record.last


def test_fragment_is_not_redundant_while_it_alone_records_a_transfer() -> None:
    """Otherwise the removed donor's successor would also reclaim the transferred range."""
    donor, receiver = OWNERS[1:]
    first = {
        donor: build_owner_map(OwnerRecord(0, 7, 1, donor, 0), OwnerRecord(4, 7, 2, receiver, 1))
    }
    removed = {receiver: build_owner_map(OwnerRecord(0, 3, 2, NO_OWNER, 2))}
    assert removed[receiver].absorb(first[donor])
    propagated = {
        receiver: build_owner_map(
            OwnerRecord(0, 3, 2, NO_OWNER, 2), OwnerRecord(4, 7, 2, receiver, 1)
        )
    }
    assert not propagated[receiver].absorb(first[donor])


def build_owner_map(*records: OwnerRecord) -> OwnerMap:
    return OwnerMap({RANGES[0]: RangeMap(records)})


# Requests and responses.

addresses = st.ip_addresses()
requests = st.one_of(
    st.builds(OwnersRequest),
    st.builds(SpaceRequest, st.sampled_from(RANGES), st.booleans()),
    st.builds(AddressRequest, addresses, st.none() | st.integers(0, 10**9).map(float)),
)
responses = st.one_of(
    st.builds(IpamResponse, st.sampled_from([Outcome.NO, Outcome.YES]), owner_maps()),
    st.builds(lambda holder: IpamResponse(Outcome.IN_USE, holder=holder), nicknames()),
)


@given(requests, responses)
def test_requests_and_responses_round_trip(
    ipam_request: IpamRequest, response: IpamResponse
) -> None:
    assert parse_request(pack_request(ipam_request)) == ipam_request
    assert parse_response(pack_response(response, OWNERS[1]), OWNERS[1]) == response


@given(st.binary(max_size=80))
def test_arbitrary_bytes_raise_only_malformed_error(payload: bytes) -> None:
    for read in (
        parse_request,
        lambda sent: parse_response(sent, OWNERS[1]),
        lambda r: Allocations([r]),
    ):
        with contextlib.suppress(MalformedError):
            read(payload)


# The allocation journal.

few_ids, few_addresses = st.sampled_from("abc"), st.sampled_from([*RANGES[0], RANGES[1][1]])
changes = st.lists(st.tuples(few_ids | st.none(), few_addresses), max_size=12)


@given(changes, st.integers(0, 12), st.integers(-(10**6), 10**6))
def test_truncated_journal_restores_the_state_at_that_point(
    operations: list[tuple[str | None, Address]], length: int, restarted: int
) -> None:
    allocations, expected = Allocations(epoch_s=1000.0), set()
    for number, (id_, address) in enumerate(operations):
        if id_ is None:
            allocations.remove(address)
        else:
            allocations.add(Use(id_, address, float(number)))
        if number < length:
            expected = set(allocations)
    assert len(allocations.records) == len(operations)
    epoch_s = 1000.0 + restarted
    for written in (
        list(allocations.records)[:length],
        Allocations(list(allocations.records)[:length]).snapshot(),
    ):
        read = Allocations(written, epoch_s=epoch_s)
        assert {use._replace(since=use.since + restarted) for use in read} == expected
        assert all(use.address in read.get_addresses(use.id) for use in expected)
        assert sum(len(read.get_addresses(id_)) for id_ in "abc") == len(read) == len(expected)
