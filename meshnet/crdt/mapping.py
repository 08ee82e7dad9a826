"""The read-only `Mapping` interface that the CRDT maps share."""

from __future__ import annotations

from collections.abc import Callable, ItemsView, Iterator, Mapping

from meshnet.crdt.base import Lattice


class MapItems(ItemsView[str, bytes]):
    """A view of a CRDT map's items. `next` also works on it, and then consumes it."""

    __slots__ = ("_cursor", "_iterate")

    def __init__(
        self, mapping: Mapping[str, bytes], iterate: Callable[[], Iterator[tuple[str, bytes]]]
    ) -> None:
        super().__init__(mapping)
        self._iterate = iterate
        self._cursor: Iterator[tuple[str, bytes]] | None = None

    def __iter__(self) -> Iterator[tuple[str, bytes]]:
        return self._cursor or self._iterate()

    def __next__(self) -> tuple[str, bytes]:
        self._cursor = iter(self)
        return next(self._cursor)


def equals_plain_mapping(crdt: Mapping[str, bytes], other: object) -> bool:
    """Return True if ``other`` is a mapping, but not a CRDT, with the items of ``crdt``."""
    is_plain = isinstance(other, Mapping) and not isinstance(other, Lattice)
    return is_plain and dict(crdt) == other
