"""What a `Map` derives from its channel, and keeps current by listening to the changes."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from collections.abc import Set as AbstractSet
from typing import TYPE_CHECKING

from meshnet.core.gossip.channels.open_channel import OpenChannel
from meshnet.crdt.base import KeyChange
from meshnet.crdt.puts import Put

if TYPE_CHECKING:  # Every channel imports this module, but a node may have no map.
    from meshnet.crdt.orset import OrMap

# Beyond this many changed keys, the next query checks all keys instead.
MAX_UNCHECKED_KEYS = 65536


class KeyFilter:
    """Tracks the keys with invalid values, and checks each value once."""

    def __init__(self, opened: OpenChannel[OrMap]) -> None:
        self._opened = opened
        self._invalid: set[str] = set()
        self._unchecked: set[str] | None = None
        """The keys that have changed since the last query, or None for all."""
        opened.listeners.add(self)

    def handle_changes(self, changes: list[KeyChange]) -> None:
        if self._unchecked is not None:
            self._unchecked.update(change.key for change in changes)
            if len(self._unchecked) > MAX_UNCHECKED_KEYS:
                self._unchecked = None

    def find_invalid(self, is_valid: Callable[[str, bytes], bool]) -> AbstractSet[str]:
        """Return the keys whose values fail ``is_valid``, which is the same in each call."""
        entries = self._opened.value
        items: Iterable[tuple[str, bytes]]
        if self._unchecked is None:
            self._invalid, items = set(), entries.items()
        else:
            self._invalid -= self._unchecked
            items = ((key, entries[key]) for key in self._unchecked if key in entries)
        self._invalid.update(key for key, raw in items if not is_valid(key, raw))
        self._unchecked = set()
        return self._invalid


class Mirror:
    """The visible puts of a map, which other threads may look up without a lock.

    One lookup in a dict is atomic, with or without the GIL. An update first marks all its keys as
    `CHANGING`, so a reader that has seen one of its values cannot then see an older one. A lock
    would deadlock the loop if a signal handler closed the mesh during a read.
    """

    CHANGING = b""
    """The put of a key that the reader must look up on the event loop."""

    def __init__(self, opened: OpenChannel[OrMap]) -> None:
        self._opened = opened
        self.puts: dict[str, Put] = opened.value._copy_winners()
        opened.listeners.add(self)

    def handle_changes(self, changes: list[KeyChange]) -> None:
        keys = [change.key for change in changes]
        self.puts.update(dict.fromkeys(keys, self.CHANGING))
        get_winner = self._opened.value._dots.get_winner
        for key in keys:
            if (put := get_winner(key)) is not None:
                self.puts[key] = put
            else:
                self.puts.pop(key, None)
