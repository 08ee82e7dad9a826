"""Tracking of peers' individual incarnations, and selection of those to retire.

A retired incarnation is covered by a range rather than dropped, so that its removed writes stay
distinguishable from unseen ones. Incarnations are ordered by wall clock, because a rolled-back peer
has forgotten its own numbers and must not reuse one.
"""

from __future__ import annotations

from collections.abc import KeysView

from meshnet.crdt.dots import Origin
from meshnet.crdt.sorted_list import SortedList
from meshnet.ids import PeerName

RETAINED_INCARNATIONS = 16
"""The number of a peer's latest incarnations that are never retired.

For this many restarts, writes lost in a rollback stay distinguishable from removed ones.
"""


class IncarnationIndex:
    """A sorted index, per peer, of the process incarnations that have their own CRDT state."""

    __slots__ = ("_incarnations",)

    def __init__(self) -> None:
        self._incarnations: dict[PeerName, SortedList[int]] = {}

    def peers(self) -> KeysView[PeerName]:
        return self._incarnations.keys()

    def add(self, origin: Origin) -> None:
        """Add a peer's process incarnation to the index, unless it is already present."""
        known = self._incarnations.get(origin.peer)
        if known is None:
            self._incarnations[origin.peer] = SortedList(origin.incarnation)
        elif not known.between(origin.incarnation, origin.incarnation):
            known.add(origin.incarnation)

    def remove(self, origin: Origin) -> None:
        """Remove a peer's process incarnation, which must be present, from the index."""
        known = self._incarnations[origin.peer]
        known.remove(origin.incarnation)
        if not known:
            del self._incarnations[origin.peer]

    def between(
        self, peer: PeerName, first: int, last: int, limit: int | None = None
    ) -> list[Origin]:
        """Return up to ``limit`` process incarnations of ``peer`` in an inclusive range."""
        known = self._incarnations.get(peer)
        numbers = known.between(first, last, limit) if known else ()
        return [Origin(peer, number) for number in numbers]

    def find_retirable(self, current: Origin) -> list[Origin]:
        """Return a peer's incarnations before ``current``, except the few most recent ones."""
        earlier = self.between(current.peer, 0, current.incarnation - 1)
        return earlier[: max(0, len(earlier) - RETAINED_INCARNATIONS)]

    def copy(self) -> IncarnationIndex:
        clone = IncarnationIndex()
        clone._incarnations = {peer: known.copy() for peer, known in self._incarnations.items()}
        return clone
