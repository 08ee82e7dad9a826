"""Mutators that write a record's memberships independently of its other fields."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from meshnet.crdt.dots import Origin
from meshnet.features.endpoints import READY, Entry, Membership
from meshnet.features.endpoints.entry import MAX_ITEMS, pack_entry
from meshnet.features.endpoints.table import EndpointTable

# A change of state must not evict a membership. Room is therefore reserved both for the longest
# state, and for the name that a ready membership adds to the record.
_PADDING = " " * (len("unhealthy") - len(READY))


def fit_memberships(record: Entry, memberships: Sequence[Membership]) -> tuple[Membership, ...]:
    """Return the memberships that fit into a record, without displacing any of its names.

    The reasons are omitted first, and then the memberships at the end.
    """

    def fits(candidates: Sequence[Membership]) -> bool:
        padded = tuple(
            each._replace(state=READY, reason=each.reason + _PADDING) for each in candidates
        )
        try:
            pack_entry(record.replaced(memberships=padded))
        except ValueError:
            return False
        return True

    if not memberships or fits(memberships):
        return tuple(memberships)
    bare = tuple(each._replace(reason="") for each in memberships[:MAX_ITEMS])
    return bare[: bisect_left(range(1, len(bare) + 1), True, key=lambda n: not fits(bare[:n]))]


def put_record(table: EndpointTable, origin: Origin, record: Entry) -> EndpointTable:
    """Return a CRDT delta that writes a record, with the memberships of the same container."""
    current = table.get(origin.peer, record.id)
    kept = current.memberships if current is not None and current.since == record.since else ()
    return table.put(origin, record.replaced(memberships=fit_memberships(record, kept)))


def put_memberships(
    table: EndpointTable, origin: Origin, id_: str, memberships: Sequence[Membership]
) -> EndpointTable:
    """Return a CRDT delta that replaces the memberships of a record, if that still exists."""
    if (record := table.get(origin.peer, id_)) is None:
        return EndpointTable()
    return table.put(origin, record.replaced(memberships=fit_memberships(record, memberships)))
