"""Observed-remove set and map, in which a removal affects only the writes that it has seen."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from typing import ClassVar, Self, overload

from meshnet.crdt.base import (
    MAX_COUNTER,
    MAX_KEY_BYTES,
    MAX_VALUE_BYTES,
    ElementChange,
    KeyChange,
    Lattice,
    MapItems,
    check_value,
    equals_plain_mapping,
)
from meshnet.crdt.dot_store import Put
from meshnet.crdt.dots import Origin
from meshnet.crdt.observed_remove import ObservedRemove
from meshnet.ids import PeerName
from meshnet.wire.cursor import Cursor, MalformedError, decode_text, pack_text

_PUT_HEADER = struct.Struct(">QB")


class OrSet(ObservedRemove[ElementChange], AbstractSet[str]):
    """An observed-remove CRDT set of strings, in which an add wins over a concurrent removal.

    Iteration tolerates concurrent updates: it skips removed elements, and may omit added ones.
    The set operators return a `frozenset`.
    """

    __slots__ = ()
    name = "or-set"
    _is_collectable = True

    @classmethod
    def _from_iterable[T](cls, elements: Iterable[T]) -> frozenset[T]:
        return frozenset(elements)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, AbstractSet) and not isinstance(other, Lattice):
            return self._dots.by_key.keys() == other
        return super().__eq__(other)

    def add(self, origin: Origin, element: str) -> Self:
        """Return a delta that adds ``element``. Raises ValueError if the element is invalid.

        Adding a present element again protects it from concurrent removals.
        """
        return self._put(origin, self._plan_add(element)[1])

    def _plan_add(self, element: str) -> tuple[str, Put]:
        pack_text(element, MAX_KEY_BYTES)
        return element, Put(element, 0, b"")

    _planners: ClassVar = {add: _plan_add, ObservedRemove.remove: ObservedRemove._plan_remove}

    @staticmethod
    def key_of(change: ElementChange) -> str:
        return change.element

    def _change(self, key: str, before: Put | None, after: Put | None) -> ElementChange | None:
        if (before is None) == (after is None):
            return None
        return ElementChange(key, after is not None)

    def _pack_put(self, put: Put) -> bytes:
        return pack_text(put.key, MAX_KEY_BYTES)

    def _parse_put(self, raw: bytes) -> Put:
        cursor = Cursor(raw)
        element = cursor.read_text(MAX_KEY_BYTES)
        cursor.finish()
        return Put(element, 0, b"")


class OrMap(ObservedRemove[KeyChange], Mapping[str, bytes]):
    """An observed-remove CRDT map, in which a put wins over a concurrent removal.

    Among concurrent puts, the highest Lamport counter is visible, then the highest dot. The next
    put or removal replaces them all.

    Iteration tolerates concurrent updates: it skips removed keys, and may omit added ones.
    """

    __slots__ = ()
    name = "or-map"
    _is_collectable = True

    def __getitem__(self, key: str) -> bytes:
        put = self._dots.get_winner(key)
        if put is None:
            raise KeyError(key)
        return put.value

    @overload
    def get(self, key: str) -> bytes | None: ...

    @overload
    def get[T](self, key: str, default: T) -> bytes | T: ...

    def get(self, key: str, default: object = None) -> object:
        """Return the value of ``key``, or ``default`` if the map lacks it."""
        put = self._dots.get_winner(key)
        if put is not None:
            return put.value
        return default

    def _list_values(self, key: str) -> tuple[bytes, ...]:
        """Return the values of all concurrent puts of ``key``, and not only the visible one."""
        if (ranked := self._dots.concurrent.get(key)) is not None:
            return tuple(self._dots.live[dot].value for _, dot in ranked)
        put = self._dots.get_winner(key)
        return () if put is None else (put.value,)

    def _list_conflicts(self) -> list[str]:
        """Return the keys that have concurrent puts."""
        return list(self._dots.concurrent)

    def items(self) -> MapItems:
        """Return a view of the keys and values, in arbitrary order."""
        return MapItems(self, lambda: ((key, self[key]) for key in self))

    def __eq__(self, other: object) -> bool:
        return super().__eq__(other) or equals_plain_mapping(self, other)

    def put(self, origin: Origin, key: str, value: bytes) -> Self:
        """Return a delta that sets ``key`` in the CRDT map. Raises ValueError for bad input."""
        return self._put(origin, self._plan_put(key, value)[1])

    def _plan_put(self, key: str, value: bytes) -> tuple[str, Put]:
        pack_text(key, MAX_KEY_BYTES)
        seen = self._dots.get_winner(key)
        # The counter can saturate safely, because the highest observed puts are removed.
        lamport = min(1 + (seen.lamport if seen is not None else 0), MAX_COUNTER - 1)
        return key, Put(key, lamport, check_value(value))

    _planners: ClassVar = {put: _plan_put, ObservedRemove.remove: ObservedRemove._plan_remove}

    def with_min_lamport(self, writer: PeerName, lamport: int) -> Self:
        delta = self.copy()
        for dot, put in self._dots.live.items():
            if dot.peer != writer or put.lamport >= lamport:
                continue
            raised = Put(put.key, lamport, put.value)
            if put.key in self._dots.concurrent:
                delta._dots.join_live(dot, raised)
            else:
                delta._dots.live[dot] = (
                    raised  # No index depends on the counter of a key's only put.
                )
        return delta

    @staticmethod
    def key_of(change: KeyChange) -> str:
        return change.key

    def _change(self, key: str, before: Put | None, after: Put | None) -> KeyChange | None:
        old = before.value if before is not None else None
        new = after.value if after is not None else None
        if old == new:
            return None
        return KeyChange(key, old, new)

    def _pack_put(self, put: Put) -> bytes:
        key = put.key.encode()
        return _PUT_HEADER.pack(put.lamport, len(key)) + key + put.value

    def _parse_put(self, raw: bytes) -> Put:
        key_at = _PUT_HEADER.size
        if len(raw) < key_at:
            raise MalformedError(f"truncated put of {len(raw)} bytes")
        lamport, key_bytes = _PUT_HEADER.unpack_from(raw)
        if not 0 < lamport < MAX_COUNTER:
            raise MalformedError(f"counter {lamport} is out of range")
        value_at = key_at + key_bytes
        if not value_at <= len(raw) <= value_at + MAX_VALUE_BYTES:
            raise MalformedError(f"put of {len(raw)} bytes is truncated or too long")
        return Put(decode_text(raw[key_at:value_at]), lamport, raw[value_at:])
