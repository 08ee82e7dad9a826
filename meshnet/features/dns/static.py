"""The static records of `meshnet dns add NAME ADDRESS` (wire.md section 6.19).

Each address of a name is an object of its own, so that concurrent additions all take effect.
"""

from __future__ import annotations

import contextlib
import json
from _blake2 import blake2b
from collections.abc import Collection
from ipaddress import ip_address
from itertools import groupby

from meshnet._util.hostnames import is_valid_name
from meshnet._util.signals import Signal
from meshnet.aio.declared import DeclaredStore
from meshnet.aio.mesh import Mesh
from meshnet.ids import NAME_KEY_PREFIX, Address
from meshnet.values import Value

# As many as a backup's request of 1 MiB can hold. They fill a quarter of one writer's fragment.
MAX_STATIC_RECORDS = 25_000
# A key has at most 239 bytes, of which its prefix and an IPv6 address can take 48.
_MAX_PLAIN_NAME_CHARACTERS = 191


class StaticRecord(Value):
    """One address of a name. ``name`` has its original case, and ``since`` is Unix time."""

    name: str
    address: Address
    since: int

    @property
    def key(self) -> str:
        """The record's name in the `StaticStore`."""
        return format_key(self.name, self.address)


def format_key(name: str, address: Address) -> str:
    """Return the `StaticRecord.key` of a name's address."""
    return f"{abbreviate_name(name)}/{address}"


def abbreviate_name(name: str) -> str:
    """Return a DNS name as keys have it. A long name becomes its hash, which is no valid name."""
    if len(name) <= _MAX_PLAIN_NAME_CHARACTERS:
        return name.lower()
    return blake2b(name.lower().encode(), digest_size=32).hexdigest()


def get_name(key: str) -> str:
    """Return the abbreviated DNS name to which a `StaticRecord.key` belongs."""
    return key.partition("/")[0]


class StaticStore(DeclaredStore[StaticRecord]):
    """The mesh's static records by `StaticRecord.key`."""

    prefix = NAME_KEY_PREFIX
    noun = "static DNS record"
    limit = MAX_STATIC_RECORDS
    list_command = "meshnet dns ls"

    @staticmethod
    def pack(record: StaticRecord) -> bytes:
        fields = {"name": record.name, "since": record.since}
        return json.dumps(fields, separators=(",", ":")).encode()

    @staticmethod
    def parse(key: str, value: bytes) -> StaticRecord | None:
        with contextlib.suppress(ValueError, RecursionError):
            match json.loads(value):
                case {"name": str(name), "since": int(since)} if is_valid_name(name):
                    record = StaticRecord(name, drop_zone(ip_address(key.partition("/")[2])), since)
                    return record if record.key == key else None
        return None

    def __init__(self, mesh: Mesh) -> None:
        super().__init__(mesh)
        self._keys_by_name: dict[str, tuple[str, ...]] = {}
        self.on_change = Signal([self._index_by_name])

    def find(self, name: str) -> list[StaticRecord]:
        """Return the readable records of one name."""
        keys = self._keys_by_name.get(abbreviate_name(name), ())
        return list(filter(None, map(self.get, keys)))

    def _index_by_name(self, changed: Collection[str]) -> None:
        for name, keys in groupby(sorted(changed, key=get_name), get_name):
            candidates = dict.fromkeys((*self._keys_by_name.pop(name, ()), *keys))
            if present := tuple(key for key in candidates if key in self._records):
                self._keys_by_name[name] = present


def drop_zone(address: Address) -> Address:
    """Return an address without its IPv6 zone, which DNS cannot express."""
    return ip_address(address.packed)
