"""Tests of peer records: round trips, forward compatibility and validation."""

from collections.abc import Sequence

import pytest

from meshnet.core.topology.cost import HOP_COST
from meshnet.core.topology.records import (
    MAX_ENDPOINTS,
    Description,
    PeerRecord,
    build_record_entries,
    link_key,
    read_record,
)
from meshnet.ids import Endpoint, PeerName
from meshnet.wire.cursor import MAX_NICKNAME_BYTES, MalformedError
from support.records import build_entries, description, endpoint_bytes
from support.samples import ALICE, BOB, CAROL, endpoint

ENDPOINTS = (Endpoint("192.0.2.1", 6783), Endpoint("2001:db8::1", 1))


def build_description(
    *, nickname: str = "alice", endpoints: tuple[Endpoint, ...] = ENDPOINTS
) -> Description:
    return Description(nickname, 1376, 3, 7, endpoints)


def read(entries: dict[bytes, bytes]) -> PeerRecord:
    return read_record(ALICE.name, ALICE.public_key, entries)


def read_endpoints(packed: Sequence[bytes]) -> tuple[Endpoint, ...]:
    return read(build_entries(endpoints=packed)).endpoints


def test_record_round_trips() -> None:
    written = build_description()
    record = read(build_record_entries(written, {BOB.name: HOP_COST, CAROL.name: 500}))
    assert (record.name, record.public_key) == (ALICE.name, ALICE.public_key)
    assert record.description == written
    assert (record.nickname, record.overlay_mtu, record.life) == ("alice", 1376, 7)
    assert record.endpoints == ENDPOINTS
    assert record.links == {BOB.name, CAROL.name}
    assert record.costs == {BOB.name: HOP_COST, CAROL.name: 500}


def test_manually_built_entries_match_the_encoder() -> None:
    # This ensures that the tests below differ from a valid record only in what they change.
    written = build_record_entries(Description("", 1376, 0, 7, ENDPOINTS[:1]), {BOB.name: HOP_COST})
    packed = endpoint_bytes(ENDPOINTS[0].host)
    assert build_entries(endpoints=[packed], links=[BOB.name]) == written


def test_each_link_is_a_separate_entry() -> None:
    before, after = (
        build_record_entries(build_description(), links) for links in ({}, {BOB.name: 200})
    )
    assert after.keys() - before.keys() == {link_key(BOB.name)}
    assert before.items() <= after.items()


def test_unknown_description_fields_are_ignored() -> None:
    assert read(build_entries(trailing=b"later")) == read(build_entries())


@pytest.mark.parametrize(
    "entries",
    [
        {b"\2": b"another kind"},
        {b"": b""},
        {b"\0more": b""},
        {b"\1" + bytes(15): b""},
        {b"\1" + bytes(17): b""},
    ],
)
def test_unknown_entries_are_ignored(entries: dict[bytes, bytes]) -> None:
    assert read(build_entries() | entries) == read(build_entries())


def test_unknown_link_fields_are_ignored() -> None:
    record = read(build_entries() | {link_key(BOB.name): (500).to_bytes(2, "big") + b"\0and more"})
    assert record.costs == {BOB.name: 500}


def test_link_with_minimum_cost_has_an_empty_value() -> None:
    entries = build_record_entries(
        build_description(), {BOB.name: HOP_COST, CAROL.name: HOP_COST + 1}
    )
    assert entries[link_key(BOB.name)] == b""
    assert len(entries[link_key(CAROL.name)]) == 2


@pytest.mark.parametrize("value", [b"\5", bytes(2), (HOP_COST - 1).to_bytes(2, "big")])
def test_cost_below_the_minimum_is_clamped(value: bytes) -> None:
    assert read(build_entries() | {link_key(BOB.name): value}).costs == {BOB.name: HOP_COST}


def test_record_with_a_thousand_links_round_trips() -> None:
    links = {PeerName(number.to_bytes(16, "big")): 100 + number for number in range(1000)}
    assert read(build_record_entries(build_description(), links)).costs == links


def test_record_without_description_is_malformed() -> None:
    with pytest.raises(MalformedError, match="no description"):
        read({link_key(BOB.name): b""})


def test_unknown_description_format_is_rejected() -> None:
    with pytest.raises(MalformedError, match="format 2"):
        read({b"\0": b"\2" + description()[1:]})


def test_truncated_description_is_malformed() -> None:
    whole = description(nickname=b"alice", endpoints=[endpoint_bytes("192.0.2.1")])
    read({b"\0": whole})
    for size in range(len(whole)):
        with pytest.raises(MalformedError):
            read({b"\0": whole[:size]})


@pytest.mark.parametrize(
    "address",
    [
        "224.0.0.1",
        "239.255.0.1",
        "ff02::1",
        "0.0.0.0",
        "::",
        "::ffff:224.0.0.1",
        "::ffff:0.0.0.0",
        "255.255.255.255",
        "::ffff:255.255.255.255",
    ],
)
def test_multicast_broadcast_and_unspecified_addresses_are_rejected(address: str) -> None:
    with pytest.raises(MalformedError, match="peer address"):
        read_endpoints([endpoint_bytes("192.0.2.1"), endpoint_bytes(address)])


@pytest.mark.parametrize(
    "packed",
    [b"\x05\x01\x02\x03\x04\x00\x50", b"\x04\x01\x02\x03\x04\x00\x00", b"\x04\x01\x02"],
    ids=["family", "port", "truncated"],
)
def test_malformed_endpoints_are_rejected(packed: bytes) -> None:
    with pytest.raises(MalformedError):
        read_endpoints([packed])


def test_ipv4_mapped_address_is_normalised() -> None:
    assert read_endpoints([endpoint_bytes("::ffff:192.0.2.1")]) == (Endpoint("192.0.2.1", 6783),)


def test_number_of_endpoints_is_limited_in_encoder_and_parser() -> None:
    many = tuple(endpoint(number) for number in range(1, MAX_ENDPOINTS + 2))
    assert (
        read(build_record_entries(build_description(endpoints=many[:-1]), {})).endpoints
        == many[:-1]
    )
    with pytest.raises(ValueError, match="at most 16"):
        build_record_entries(build_description(endpoints=many), {})
    with pytest.raises(MalformedError, match=r"endpoints.*17"):
        read_endpoints([endpoint_bytes(each.host) for each in many])


def test_encoder_rejects_an_address_that_peers_would_reject() -> None:
    with pytest.raises(ValueError, match=r"224\.0\.0\.1"):
        build_record_entries(build_description(endpoints=(Endpoint("224.0.0.1", 1),)), {})


def test_nickname_must_be_short_and_printable() -> None:
    longest = "n" * MAX_NICKNAME_BYTES
    assert read(build_record_entries(build_description(nickname=longest), {})).nickname == longest
    for nickname in (longest + "n", "a\x1b[2J"):
        with pytest.raises(ValueError, match=str(MAX_NICKNAME_BYTES)):
            build_record_entries(build_description(nickname=nickname), {})
        with pytest.raises(MalformedError):
            read({b"\0": description(nickname=nickname.encode())})
