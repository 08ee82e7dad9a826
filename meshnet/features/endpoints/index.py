"""Incremental indexes of all hosts' endpoints by IP address and by MAC address."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice

from meshnet.features.endpoints import Entry, Slot
from meshnet.features.endpoints.table import KEY_BYTES
from meshnet.features.ipam import PORT_ID_PREFIX
from meshnet.ids import PEER_NAME_BYTES, Address, PeerName
from meshnet.wire.packets import MAC_BYTES

_ADDRESS_BYTES = 1 + 16
_SLOT_BYTES = PEER_NAME_BYTES + KEY_BYTES


class _SortedRows:
    """A multiset of fixed-size rows, sorted in one buffer that is a fraction of a dict's size."""

    def __init__(self, row_bytes: int) -> None:
        self._row_bytes = row_bytes
        self._rows = bytearray()

    def add(self, row: bytes) -> None:
        offset = self._find_offset(row)
        self._rows[offset:offset] = row

    def remove(self, row: bytes) -> None:
        """Remove a row, which must be present."""
        offset = self._find_offset(row)
        del self._rows[offset : offset + self._row_bytes]

    def find(self, prefix: bytes) -> Iterator[bytes]:
        """Yield the remainder of each row that starts with ``prefix``."""
        offset = self._find_offset(prefix)
        while self._rows.startswith(prefix, offset):
            yield bytes(self._rows[offset + len(prefix) : offset + self._row_bytes])
            offset += self._row_bytes

    def _find_offset(self, prefix: bytes) -> int:
        rows, size = self._rows, self._row_bytes
        return size * bisect_left(
            range(0, len(rows), size), bytearray(prefix), key=lambda at: rows[at : at + size]
        )


class EndpointIndex:
    """Finds the records that have a MAC address by one of their addresses."""

    def __init__(self) -> None:
        self._by_address = _SortedRows(_ADDRESS_BYTES + _SLOT_BYTES + MAC_BYTES)
        self._by_mac = _SortedRows(MAC_BYTES + _SLOT_BYTES)
        self.duplicate_macs: set[bytes] = set()
        """The MAC addresses of more than one host or container interface."""

    def replace(self, slot: Slot, before: Entry | None, after: Entry | None) -> None:
        """Replace the indexed record of a slot; None stands for an empty slot."""
        packed = slot.host + slot.key
        for entry, change in ((before, _SortedRows.remove), (after, _SortedRows.add)):
            if entry is None or not entry.mac:
                continue
            for address in set(entry.addresses):
                change(self._by_address, _pack_address(address) + packed + entry.mac)
            # Other records, such as an application's, may share the MAC address of their host.
            if entry.kind == "host" or entry.id.startswith(PORT_ID_PREFIX):
                change(self._by_mac, entry.mac + packed)
                if len(list(islice(self._by_mac.find(entry.mac), 2))) > 1:
                    self.duplicate_macs.add(entry.mac)
                else:
                    self.duplicate_macs.discard(entry.mac)

    def find_mac(self, address: Address, host: PeerName) -> bytes | None:
        """Return the MAC address that ``host`` publishes for an IP address, or None."""
        row = next(self._by_address.find(_pack_address(address) + host), None)
        return row[KEY_BYTES:] if row is not None else None

    def find_by_address(self, address: Address) -> list[Slot]:
        """Return the slots of the records that list an IP address."""
        return list(map(_parse_slot, self._by_address.find(_pack_address(address))))

    def find_by_mac(self, mac: bytes) -> list[Slot]:
        """Return the slots of the host and container interfaces that have a MAC address."""
        return list(map(_parse_slot, self._by_mac.find(mac)))


def _pack_address(address: Address) -> bytes:
    return (bytes((address.version,)) + address.packed).ljust(_ADDRESS_BYTES)


def _parse_slot(row: bytes) -> Slot:
    return Slot(PeerName(row[:PEER_NAME_BYTES]), row[PEER_NAME_BYTES:_SLOT_BYTES])
