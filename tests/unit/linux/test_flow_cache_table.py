"""The flow cache's table, with a file for its slots and dictionaries for its BPF hash maps."""

import contextlib
import errno
import os
import struct
import tempfile
from ipaddress import ip_address
from unittest import mock

import pytest

from meshnet.linux.bpf.assembler import MapReference
from meshnet.linux.bpf.syscall import SharedArray
from meshnet.linux.firewall.conntrack import Direction
from meshnet.linux.flow_cache import table as table_module
from meshnet.linux.flow_cache.layout import IPV4, IPV6, MAX_ENTRIES, Action, Maps, Slot
from meshnet.linux.flow_cache.ports import Port
from meshnet.linux.flow_cache.table import Request, Table
from support.samples import mac

PORT = Port(bridge=1, mtu=1400, action=Action.TO_PEER, is_filtered=False)
MARK = 0x01020304
SLOT_BYTES = Slot.SHORTCUT_PACKETS.end
ADDRESSES = {
    IPV4: [ip_address(f"10.32.{200 - n}.{n}").packed for n in range(4)],
    IPV6: [ip_address(f"fd00:{200 - n}::{n}").packed for n in range(4)],
}
each_family = pytest.mark.parametrize("family", [IPV4, IPV6], ids=["IPv4", "IPv6"])


def build_frame(family, source=0, destination=1, source_port=40000, port=80) -> bytes:
    """Return the start of a TCP segment. Each end's number selects its MAC and its IP address."""
    start = "0800 45000000 00000000 0006 0000" if family is IPV4 else "86dd 60000000 0000 0600"
    addresses = ADDRESSES[family][source] + ADDRESSES[family][destination]
    ports = struct.pack(">HH", source_port, port)
    return mac(destination) + mac(source) + bytes.fromhex(start) + addresses + ports


def build_header(port_index: int, frame: bytes) -> bytes:
    return (struct.pack("<IBx", port_index, 64) + frame).ljust(64, b"\0")


def build_request(ingress: bytes, egress: bytes | None = None) -> Request:
    headers = build_header(7, ingress) + build_header(300, egress or ingress)
    return Request.parse(headers + struct.pack("<I", MARK))


def build_nat_request(family) -> Request:
    return build_request(build_frame(family), build_frame(family, 2, 3, 50001, 8080))


class FakeKernel(contextlib.ExitStack):
    """The maps of a `Table`, as its programs see them."""

    def __init__(self) -> None:
        super().__init__()
        self.indexes = {IPV4: {}, IPV6: {}}
        self.slots = SharedArray(self, SLOT_BYTES, MAX_ENTRIES)
        self.table = Table(Maps(None, self.indexes, self.slots.map, None, None, None), self.slots)

    def create_map(self, kind, key_bytes, value_bytes, size, flags) -> MapReference:
        fd = self.enter_context(tempfile.TemporaryFile()).fileno()  # noqa: SIM115
        os.ftruncate(fd, value_bytes * size)
        return MapReference(fd)

    def read_bytes(self, entry, field) -> bytes:
        return os.pread(self.slots.map.fd, field.size, entry.slot * SLOT_BYTES + field.offset)

    def forward(self, entry, size_bytes: int) -> None:
        total = self.slots.read(Slot.PAYLOAD_BYTES, entry.slot) + size_bytes
        self.slots.write(Slot.PAYLOAD_BYTES, total, entry.slot)


@pytest.fixture
def kernel(monkeypatch):
    monkeypatch.setattr(table_module, "update_element", dict.__setitem__)
    monkeypatch.setattr(table_module, "delete_element", dict.__delitem__)
    with FakeKernel() as kernel:
        yield kernel


@pytest.fixture
def table(kernel):
    return kernel.table


def add_flow(table, port=80, family=IPV4):
    return table.add(build_request(build_frame(family, port=port)), PORT, 5.0)


@each_family
def test_request_identifies_the_flow_before_nat_and_the_next_hop_after_it(family):
    request = build_nat_request(family)
    client, vip, *_ = ADDRESSES[family]
    assert (request.family, request.protocol, request.mark) == (family, 6, MARK)
    assert request.direction == Direction(client, 40000, vip, 80)
    assert request.key == build_frame(family)[-family.key.size :]
    assert request.port_indexes == (7, 300)
    assert request.destination_mac == mac(3)


@each_family
def test_reported_frame_has_the_real_client_and_the_real_backend(family):
    expected = build_frame(family, 0, 3, 40000, 8080) + bytes(16)
    assert build_nat_request(family).build_frame() == expected


@each_family
def test_new_entry_is_indexed_and_describes_the_forwarding(kernel, table, family):
    request = build_nat_request(family)
    entry = table.add(request, PORT, 5.0)
    index = {request.key: struct.pack("=I", entry.slot)}
    assert kernel.indexes == {IPV4: {}, IPV6: {}, family: index}
    assert (table.entries, table.free_slots) == ({request.key: entry}, MAX_ENTRIES - 1)
    assert (entry.used_at, entry.expiry, entry.port_indexes) == (5.0, 0, (7, 300))
    assert entry.frame == request.build_frame()
    assert table.read(entry, Slot.ACTION) == Action.TO_PEER
    assert table.read(entry, Slot.MAX_FRAME_BYTES) == 1414
    assert table.read(entry, Slot.MARK) == MARK
    assert kernel.read_bytes(entry, Slot.INGRESS) == build_header(7, build_frame(family))[:24]
    egress = build_header(300, build_frame(family, 2, 3, 50001, 8080))
    assert kernel.read_bytes(entry, Slot.EGRESS) == egress


@pytest.mark.parametrize(
    ("egress", "is_translated"),
    [
        (build_frame(IPV4), False),
        (build_frame(IPV4, port=81), True),
        (b"\6" + build_frame(IPV4)[1:], True),
    ],
    ids=["bridged", "port", "MAC address"],
)
def test_entry_is_translated_if_any_byte_of_the_frame_changes(table, egress, is_translated):
    entry = table.add(build_request(build_frame(IPV4), egress), PORT, 0.0)
    assert table.read(entry, Slot.IS_TRANSLATED) == is_translated
    assert table.read(entry, Slot.CHECKSUM_DELTA) == 0


@each_family
@pytest.mark.parametrize(("old", "new"), [((0, 1), (2, 3)), ((2, 3), (0, 1))])
def test_checksum_delta_accounts_for_both_addresses(table, family, old, new):
    def sum_words(ends, total=0):
        for (word,) in struct.iter_unpack("<H", b"".join(ADDRESSES[family][n] for n in ends)):
            total = sum(divmod(total + word, 0x10000))
        return total

    request = build_request(build_frame(family, *old), build_frame(family, *new))
    delta = table.read(table.add(request, PORT, 0.0), Slot.CHECKSUM_DELTA)
    assert sum_words(old, delta) == sum_words(new)


def test_approval_applies_to_one_entry(table):
    entries = [add_flow(table, port) for port in range(3)]
    table.approve(entries[1])
    assert [table.read(each, Slot.IS_APPROVED) for each in entries] == [0, 1, 0]


def test_slot_is_complete_before_a_program_can_find_it(kernel, table, monkeypatch):
    marks = []

    def look_up(index, key, value):
        marks.append(kernel.slots.read(Slot.MARK, *struct.unpack("=I", value)))

    monkeypatch.setattr(table_module, "update_element", look_up)
    add_flow(table)
    assert marks == [MARK]


def test_failed_insertion_leaks_no_slot(table, monkeypatch):
    failure = mock.Mock(side_effect=OSError(errno.ENOMEM, "full"))
    monkeypatch.setattr(table_module, "update_element", failure)
    with pytest.raises(OSError, match="full"):
        add_flow(table)
    assert (table.entries, table.free_slots) == ({}, MAX_ENTRIES)


@each_family
def test_removed_entry_leaves_the_index_immediately(kernel, table, family):
    removed, kept = (add_flow(table, port, family) for port in (1, 2))
    table.remove(removed, 10.0)
    assert list(kernel.indexes[family]) == list(table.entries) == [kept.request.key]


def test_each_slot_is_quarantined_for_a_second_after_its_removal(table):
    for port, now in enumerate((10.0, 10.0, 10.5)):
        table.remove(add_flow(table, port), now)
    for now, quarantined in ((10.5, 3), (11.0, 3), (11.01, 1), (11.51, 0), (99.0, 0)):
        table.free_removed_slots(now)
        assert table.free_slots == MAX_ENTRIES - quarantined


def test_quarantined_slot_is_not_reused(table):
    older, newer = add_flow(table, 1), add_flow(table, 2)
    table.remove(older, 10.0)
    table.remove(newer, 11.0)
    table.free_removed_slots(11.5)
    slots = {add_flow(table, port).slot for port in range(3)}
    assert len(slots) == 3
    assert older.slot in slots
    assert newer.slot not in slots


@pytest.mark.parametrize("field", [Slot.IS_APPROVED, Slot.EXPIRY, Slot.CLOSED_BY])
def test_reused_slot_does_not_inherit_the_state_of_its_former_flow(kernel, table, field):
    former = add_flow(table, 1)
    kernel.slots.write(field, 1, former.slot)
    table.remove(former, 10.0)
    table.free_removed_slots(12.0)
    entry = add_flow(table, 2)
    assert (entry.slot, table.read(entry, field)) == (former.slot, 0)


def test_traffic_is_reported_once_until_the_quarantine_ends(kernel, table):
    entry = add_flow(table)
    for size_bytes in (100, 30, 0):
        kernel.forward(entry, size_bytes)
        assert list(table.iter_traffic()) == [(entry.frame, size_bytes)]
    table.remove(entry, 10.0)
    kernel.forward(entry, 7)
    assert list(table.iter_traffic()) == [(entry.frame, 7)]
    table.free_removed_slots(12.0)
    assert list(table.iter_traffic()) == []


def test_flows_that_share_a_slot_report_only_their_own_traffic(kernel, table):
    expected = {}
    for port, size_bytes in enumerate((1000, 300, 7)):
        entry = add_flow(table, port)
        kernel.forward(entry, size_bytes)
        expected[entry.frame] = size_bytes
        table.remove(entry, 10.0)
        table.free_removed_slots(12.0)
    assert dict(table.iter_traffic()) == expected
    assert list(table.iter_traffic()) == []


def test_unreported_traffic_is_bounded_without_a_reader(kernel, monkeypatch):
    monkeypatch.setattr(table_module, "MAX_ENTRIES", 2)
    with FakeKernel() as small:
        for size_bytes in (1, 2, 3):
            entry = add_flow(small.table)
            small.forward(entry, size_bytes)
            small.table.remove(entry, 10.0)
            small.table.free_removed_slots(12.0)
        assert [size_bytes for _, size_bytes in small.table.iter_traffic()] == [2, 3]
