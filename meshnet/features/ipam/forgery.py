"""Hides the ownership records whose versions no honest peer can have reached.

A transfer needs the next version, so a record with the highest one would keep its addresses for
ever. A fixed limit would only lower the highest version, but one that rises with the wall clock
always leaves room above an accepted record. Honest peers copy no forged record, so the removal of
its writer's fragment deletes it.
"""

from __future__ import annotations

import time
from collections.abc import Iterator

from meshnet.aio.channel import Channel
from meshnet.features.ipam.owner_map import OwnerMap
from meshnet.features.ipam.range_map import OwnerRecord, RangeMap
from meshnet.ids import PeerName
from meshnet.troubles import Trouble

# More than the transfers of one address in a mesh's life, so a wrong clock hides no honest record.
_MIN_VERSION_LIMIT = 2**32


def _iter_honest(records: RangeMap) -> Iterator[OwnerRecord]:
    limit = _MIN_VERSION_LIMIT + int(time.time() * 1000)
    return (each for each in records if each.version <= limit and each.next_version <= limit)


def has_forged(owner_map: OwnerMap) -> bool:
    """Return True if an ownership record has a forged version."""
    maps = (owner_map[range_] for range_ in owner_map)
    return any(len(list(_iter_honest(records))) < len(records) for records in maps)


def _omit_forged(owner_map: OwnerMap) -> OwnerMap:
    kept = ((range_, RangeMap(_iter_honest(owner_map[range_]))) for range_ in owner_map)
    return OwnerMap({range_: records for range_, records in kept if records})


def read_owners(channel: Channel[OwnerMap]) -> OwnerMap:
    """Return the value that the channel would have without its forged records."""
    if not has_forged(channel.value):
        return channel.value
    owner_map = OwnerMap()
    for fragment in channel.parts().values():
        owner_map.apply(_omit_forged(fragment))
    return owner_map


def list_forgers(channel: Channel[OwnerMap]) -> list[PeerName]:
    """Return the writers of forged ownership records."""
    fragments = channel.parts() if has_forged(channel.value) else {}
    return [writer for writer, fragment in fragments.items() if has_forged(fragment)]


def report_forgers(channel: Channel[OwnerMap]) -> Iterator[Trouble]:
    """Yield a trouble for each writer of forged ownership records."""
    for writer in list_forgers(channel):
        text = f"the peer {writer.short} claims addresses with a forged version, which is ignored"
        advice = "Stop that peer, and delete its data on another host. Reset it before it rejoins."
        command = f"meshnet rmpeer --data {writer}"
        yield Trouble("forged-version", text, about=str(writer), advice=advice, command=command)
