"""Any entries parse as a peer record that round-trips, or raise MalformedError."""

from collections.abc import Iterator

from fuzz.plan import Plan, pack_sized
from meshnet.core.topology.cost import HOP_COST, MAX_COST, NO_UDP_COST
from meshnet.core.topology.records import (
    MAX_ENDPOINTS,
    build_record_entries,
    is_dialable,
    read_record,
)
from meshnet.ids import PEER_NAME_BYTES
from meshnet.wire.cursor import MalformedError
from support.records import build_entries, description, endpoint_bytes
from support.samples import ALICE, BOB, CAROL

COVERS = (
    "meshnet.core.topology.records:read_record",
    "meshnet.core.topology.records:_parse_description",
    "meshnet.core.topology.records:_parse_tags",
    "meshnet.core.topology.records:read_endpoint",
    "meshnet.core.topology.records:_is_unicast",
)


def check(data: bytes) -> None:
    """Check a plan that holds a length-prefixed description followed by further entries."""
    plan = Plan(data)
    packed = plan.read_sized(2)
    entries = {b"\0": packed} if packed else {}
    while not plan.exhausted:
        key = plan.read_sized()
        entries[key] = plan.read_sized()
    try:
        record = read_record(ALICE.name, ALICE.public_key, entries)
    except MalformedError:
        return
    assert len(record.endpoints) <= MAX_ENDPOINTS
    assert all(is_dialable(endpoint) for endpoint in record.endpoints)
    assert all(len(peer) == PEER_NAME_BYTES for peer in record.links)
    assert all(HOP_COST <= cost & ~NO_UDP_COST <= MAX_COST for cost in record.costs.values())
    written = build_record_entries(record.description, record.costs, record.tags)
    again = read_record(ALICE.name, ALICE.public_key, written)
    assert again == record
    # Re-encoding gives the same bytes, except that IPv4-mapped addresses shrink to IPv4.
    assert entries[b"\0"].startswith(written[b"\0"]) or len(written[b"\0"]) < len(entries[b"\0"])


def seeds() -> Iterator[bytes]:
    endpoints = [endpoint_bytes("10.0.0.1"), endpoint_bytes("fd00::1", 1)]
    for packed in (
        b"",
        description(),
        description(nickname="Zürich".encode(), endpoints=endpoints, trailing=b"later"),
        description(nickname=bytes(65)),
        description(nickname=b"\x07"),
        description(endpoints=endpoints * 8),
        description(endpoints=endpoints * 9),
        description(endpoints=[endpoint_bytes("10.0.0.1", 0)]),
        description(endpoints=[endpoint_bytes("::ffff:10.0.0.1")]),
        description(endpoints=[endpoint_bytes("::ffff:224.0.0.1")]),
        description(endpoints=[endpoint_bytes("0.0.0.0")]),
        description(endpoints=[endpoint_bytes("255.255.255.255")]),
        description(endpoints=[endpoint_bytes("ff02::1")]),
        description(endpoints=[b"\5" + bytes(18)]),
        b"\2" + description()[1:],
        description()[:-1],
    ):
        yield pack_sized(packed, 2)
    for tags in (b"\4role\3web\0\0", b"\4role", b"\1\x1b\0"):
        yield pack_sized(description(), 2) + pack_sized(b"\2") + pack_sized(tags)
    links = build_entries(links=[BOB.name, CAROL.name]) | {b"\1short": b"", b"\3later": b"x"}
    yield pack_sized(links.pop(b"\0"), 2) + b"".join(
        pack_sized(k) + pack_sized(v) for k, v in links.items()
    )
