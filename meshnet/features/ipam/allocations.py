"""This host's address allocations, and the journal records that persist them across a crash."""

from __future__ import annotations

import ipaddress
import struct
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from meshnet.crdt import MalformedError
from meshnet.ids import Address, Network
from meshnet.wire.cursor import Cursor, pack_text

MAX_ID_BYTES = 255

# Record format of the journal in STATE_DIR/ipam/.
_USED, _RELEASED = 1, 2
_SINCE = struct.Struct(">d")


class Use(NamedTuple):
    """One allocation: ``address`` is assigned to ``id``, such as a container interface.

    ``since`` is monotonic time, which decides conflicts and shows how old this host is.
    """

    id: str
    address: Address
    since: float


def check_id(id_: str) -> None:
    """Validate an IP allocation's id. Raises ValueError if invalid, TypeError if not a string."""
    pack_text(id_, MAX_ID_BYTES)
    if not id_:
        raise ValueError("the id is empty: specify a name for the address's user")


class Allocations:
    """All address allocations on this host, indexed by address and by id."""

    def __init__(self, journal_records: Iterable[bytes] = (), *, epoch_s: float = 0.0) -> None:
        """Replay the IP allocation journal. Raises MalformedError for an invalid record.

        ``epoch_s`` is wall-clock time minus monotonic time, which restarts at each boot.
        """
        self._by_address: dict[Address, Use] = {}
        self._by_id: dict[str, tuple[Address, ...]] = {}
        self._epoch_s = epoch_s
        for record in journal_records:
            self._replay(record)
        self.records: deque[bytes] = deque()
        """Records waiting to be appended to the journal, in order."""

    def __len__(self) -> int:
        return len(self._by_address)

    def __iter__(self) -> Iterator[Use]:
        return iter(self._by_address.values())

    def find(self, address: Address) -> Use | None:
        return self._by_address.get(address)

    def get_addresses(self, id_: str) -> tuple[Address, ...]:
        """Return the IP addresses allocated to the workload ``id_``."""
        return self._by_id.get(id_, ())

    def ids(self) -> Iterable[str]:
        return self._by_id.keys()

    def add(self, use: Use) -> None:
        """Record an IP allocation, replacing any other of the same address."""
        self._insert(use)
        self.records.append(self._pack(use))

    def remove(self, address: Address) -> None:
        """Record that ``address`` is no longer allocated."""
        self._drop(address)
        self.records.append(bytes((_RELEASED,)) + address.packed)

    def snapshot(self) -> Iterator[bytes]:
        """Return IP allocations as lazy, thread-safe journal records, for compaction."""
        return map(self._pack, list(self))

    def within(self, range_: Network, first: int, last: int) -> list[Address]:
        """Return the allocated addresses at offsets ``first`` to ``last`` of ``range_``."""
        return find_within(self._by_address, range_, first, last)

    def _insert(self, use: Use) -> None:
        self._drop(use.address)
        self._by_id[use.id] = (*self.get_addresses(use.id), use.address)
        self._by_address[use.address] = use

    def _drop(self, address: Address) -> None:
        if (use := self._by_address.pop(address, None)) is not None:
            remaining = tuple(each for each in self._by_id.pop(use.id) if each != address)
            if remaining:
                self._by_id[use.id] = remaining

    def _pack(self, use: Use) -> bytes:
        since = _SINCE.pack(use.since + self._epoch_s)
        return bytes((_USED,)) + since + pack_text(use.id, MAX_ID_BYTES) + use.address.packed

    def _replay(self, record: bytes) -> None:
        cursor = Cursor(record)
        kind = cursor.read_u8()
        if kind == _USED:
            [since] = _SINCE.unpack(cursor.read_bytes(_SINCE.size))
            id_ = cursor.read_text(MAX_ID_BYTES)
            self._insert(Use(id_, _read_address(cursor), since - self._epoch_s))
        elif kind == _RELEASED:
            self._drop(_read_address(cursor))
        else:
            raise MalformedError(f"unknown record kind {kind}")


def find_within(
    addresses: Collection[Address], range_: Network, first: int, last: int
) -> list[Address]:
    """Return those ``addresses`` that are at offsets ``first`` to ``last`` of ``range_``."""
    start = range_.network_address
    if last - first < len(addresses):
        candidates = (start + offset for offset in range(first, last + 1))
        return [address for address in candidates if address in addresses]
    first_address, last_address = int(start) + first, int(start) + last
    return [
        address
        for address in addresses
        if address.version == start.version and first_address <= int(address) <= last_address
    ]


def _read_address(cursor: Cursor) -> Address:
    try:
        return ipaddress.ip_address(cursor.read_rest())
    except ValueError as error:
        raise MalformedError(str(error)) from None
