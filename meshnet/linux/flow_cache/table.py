"""The flow cache's entries. Only one thread changes them, but any may read their counters."""

from __future__ import annotations

import socket
import struct
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple, Self

from meshnet.linux.bpf.assembler import Field
from meshnet.linux.bpf.syscall import SharedArray, delete_element, update_element
from meshnet.linux.firewall.conntrack import Direction
from meshnet.linux.flow_cache import layout
from meshnet.linux.flow_cache.layout import (
    IPV4,
    IPV6,
    MAX_ENTRIES,
    Action,
    Family,
    Maps,
    Pending,
    Slot,
)
from meshnet.linux.flow_cache.ports import Port

_ETHERNET_BYTES = 14
# By then, no program reads a removed slot, and its outer header has expired.
_QUARANTINE_S = 1.0


class Request(NamedTuple):
    """A packet's header as it entered the bridge and as it left, and its final mark."""

    family: Family
    ingress: bytes
    egress: bytes
    mark: int

    @classmethod
    def parse(cls, record: bytes) -> Self:
        family = IPV4 if _read_number(record, layout.ETHERTYPE) == IPV4.ethertype else IPV6
        ingress = _cut(record[Pending.INGRESS.offset :], family.header)
        egress = _cut(record[Pending.EGRESS.offset :], family.header)
        return cls(family, ingress, egress, _read_number(record, Pending.MARK))

    @property
    def key(self) -> bytes:
        return _cut(self.ingress, self.family.key)

    @property
    def protocol(self) -> int:
        return _read_number(self.ingress, self.family.protocol)

    @property
    def port_indexes(self) -> tuple[int, int]:
        return _read_number(self.ingress, layout.PORT), _read_number(self.egress, layout.PORT)

    @property
    def destination_mac(self) -> bytes:
        return _cut(self.egress, layout.DESTINATION_MAC)

    @property
    def direction(self) -> Direction:
        """The tuple by which conntrack finds the packet's entry."""
        family, header = self.family, self.ingress
        source_port, port = struct.unpack(">HH", _cut(header, family.ports))
        ends = _cut(header, family.source), _cut(header, family.destination)
        return Direction(ends[0], source_port, ends[1], port)

    def build_frame(self) -> bytes:
        """Return the start of a frame between DNAT and SNAT, without lengths and checksums."""
        frame, family = bytearray(self.egress), self.family
        for field in (layout.SOURCE_MAC, family.source, family.locate_transport(0, 2)):
            frame[field.offset : field.end] = _cut(self.ingress, field)
        return bytes(frame[layout.FRAME :]) + bytes(16)


class Entry:
    """The node's record of a slot in use."""

    def __init__(self, request: Request, slot: int, now: float) -> None:
        self.request, self.port_indexes, self.slot = request, request.port_indexes, slot
        self.frame = request.build_frame()
        self.used_at, self.expiry = now, 0
        self.reported_bytes = 0
        self.final_bytes: int | None = None
        """The slot's counter at the time when it became free."""


class Table:
    """Assigns the ``slots`` to flows. Methods raise OSError."""

    def __init__(self, maps: Maps, slots: SharedArray) -> None:
        self.entries: dict[bytes, Entry] = {}
        self._maps, self._slots = maps, slots
        self._free = list(range(MAX_ENTRIES))
        self._removed: deque[Entry] = deque()
        """The entries whose slots a program may still be reading."""
        self._unreported: deque[Entry] = deque(maxlen=MAX_ENTRIES)

    @property
    def free_slots(self) -> int:
        return len(self._free)

    def add(self, request: Request, egress_port: Port, now: float) -> Entry:
        """Create an entry that is neither approved nor valid."""
        entry = Entry(request, self._free[-1], now)
        entry.reported_bytes = self.read(entry, Slot.PAYLOAD_BYTES)
        family, ingress, egress, mark = request
        # The sum of 16-bit words equals the whole number modulo 0xffff (RFC 1071).
        old, new = (_read_number(each, family.addresses) for each in (ingress, egress))
        action = egress_port.action
        if action is Action.TO_PEER and request.protocol == socket.IPPROTO_UDP:
            # bpf_redirect_peer skips the backlog queue, in which the packet that renews the entry
            # waits. TCP tolerates being overtaken, but applications of UDP may not. This
            # also keeps UDP from the shortcut's decapsulation, which skips two such queues.
            action = Action.TRANSMIT
        values: dict[Field, int | bytes] = {
            **dict.fromkeys((Slot.EXPIRY, Slot.CLOSED_BY, Slot.IS_APPROVED), 0),
            Slot.ACTION: action,
            Slot.MAX_FRAME_BYTES: egress_port.mtu + _ETHERNET_BYTES,
            Slot.MARK: mark,
            Slot.IS_TRANSLATED: ingress[layout.FRAME :] != egress[layout.FRAME :],
            Slot.CHECKSUM_DELTA: (new - old) % 0xFFFF,
            Slot.INGRESS: _cut(ingress, layout.CONTEXT),
            Slot.EGRESS: egress.ljust(Slot.EGRESS.size, b"\0"),
        }
        for field, value in values.items():
            self._slots.write(field, value, entry.slot)
        update_element(self._maps.indexes[family], request.key, struct.pack("=I", entry.slot))
        self._free.pop()
        self.entries[request.key] = entry
        return entry

    def approve(self, entry: Entry) -> None:
        """Let the learner validate an entry."""
        self._slots.write(Slot.IS_APPROVED, 1, entry.slot)

    def remove(self, entry: Entry, now: float) -> None:
        entry.used_at = now
        delete_element(self._maps.indexes[entry.request.family], entry.request.key)
        self._removed.append(self.entries.pop(entry.request.key))

    def free_removed_slots(self, now: float) -> None:
        """Allow the reuse of the slots whose quarantine is over."""
        while self._removed and now - self._removed[0].used_at > _QUARANTINE_S:
            entry = self._removed.popleft()
            entry.final_bytes = self.read(entry, Slot.PAYLOAD_BYTES)
            if entry.final_bytes != entry.reported_bytes:
                self._unreported.append(entry)
            self._free.append(entry.slot)

    def iter_traffic(self) -> Iterator[tuple[bytes, int]]:
        """Yield a frame of each flow, and its payload bytes since it was last yielded."""
        entries = [*self.entries.values(), *self._removed]
        entries += [self._unreported.popleft() for _ in range(len(self._unreported))]
        for entry in entries:
            total = self.read(entry, Slot.PAYLOAD_BYTES)
            total = total if entry.final_bytes is None else entry.final_bytes
            size_bytes, entry.reported_bytes = total - entry.reported_bytes, total
            yield entry.frame, size_bytes

    def read(self, entry: Entry, field: Field) -> int:
        return self._slots.read(field, entry.slot)


def _read_number(data: bytes, field: Field) -> int:
    return int.from_bytes(_cut(data, field), "little")


def _cut(data: bytes, field: Field) -> bytes:
    return data[field.offset : field.end]
