"""Adopts the policies and services of the fragments that a roster record has frozen.

wire.md section 8.6 specifies the adoption. It reads the replica, not the channels' values, so it
needs no feature, and no member can delay it by keeping a channel busy.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import NoReturn

from meshnet.aio import clock
from meshnet.aio.channel import Channel
from meshnet.aio.shared_records import is_shared_record
from meshnet.core.engine.engine import Engine
from meshnet.core.gossip.state.fragments import Fragment
from meshnet.core.roster.authority import ADOPTED, CLAIMED
from meshnet.core.roster.rules import Roster
from meshnet.crdt.base import ignore_bad_entry
from meshnet.crdt.record_map import RecordMap
from meshnet.errors import LocalProtocolError, MeshError
from meshnet.ids import COMMANDED_SERVICES, POLICIES, SERVICES, ChannelId, PeerName
from meshnet.troubles import Trouble
from meshnet.wire.roster import Eviction, Record

# An admin waits this long for another's adoption of a record that no admin has claimed.
ORPHAN_GRACE_S = 5.0
_POLL_INTERVAL_S = 0.5
_TROUBLE_GRACE_S = 30.0
# The commanded services come first, because the members' services are frozen until then.
_CHANNELS = COMMANDED_SERVICES, POLICIES, SERVICES

_Fragments = Mapping[PeerName, Fragment]


class Adopter:
    """Performs the adoptions that are this host's duty. Set `wakeup` after each roster change."""

    def __init__(
        self, engine: Engine, roster: Roster, open_channel: Callable[[str], Channel[RecordMap]]
    ) -> None:
        assert engine.authority is not None, "the engine has the roster"
        self.wakeup = asyncio.Event()
        self._engine = engine
        self._authority = engine.authority
        self._replica = engine.gossip.replica
        self._roster = roster
        self._open_channel = open_channel
        self._lock = asyncio.Lock()
        self._error = ""

    async def claim(self, record: Record) -> None:
        """Persist that this host will adopt for a record whose signer, the owner, does not tell."""
        if record.signer == self._roster.owner_name:
            with contextlib.suppress(MeshError):  # Without a claim, any admin adopts.
                await self._write(POLICIES, RecordMap.mark([CLAIMED + record.id.hex()]))

    async def adopt(self, *, includes_orphans: bool = True) -> None:
        """Adopt for this host's records, and for those of no admin. `run` retries a failure."""
        async with self._lock:
            self._error = ""
            for channel in _CHANNELS if self._is_admin else ():
                try:
                    await self._adopt(channel, includes_orphans)
                except MeshError as error:
                    self._error = str(error)

    async def run(self) -> NoReturn:
        """Resume the adoptions that a crash, a disk error or an admin's eviction has left open."""
        gossip, views = self._engine.gossip, self._engine.views
        while True:
            self.wakeup.clear()
            due_at = clock.now() + ORPHAN_GRACE_S
            await asyncio.sleep(_POLL_INTERVAL_S)
            while self._is_admin and any(map(self._authority.list_unadopted, _CHANNELS)):
                if not gossip.has_synced or self.wakeup.is_set():
                    self.wakeup.clear()
                    due_at = clock.now() + ORPHAN_GRACE_S
                if gossip.has_synced or not views.has_or_expects_neighbour():
                    await self.adopt(includes_orphans=clock.now() >= due_at)
                await asyncio.sleep(ORPHAN_GRACE_S if self._error else _POLL_INTERVAL_S)
            await self.wakeup.wait()

    def find_troubles(self) -> Iterator[Trouble]:
        """Yield a trouble while a member holds frozen fragments."""
        authority, roster = self._authority, self._roster
        is_frozen = roster.is_locked and not authority.has_commanded_services
        is_frozen |= any(map(authority.list_disqualified, _CHANNELS))
        if is_frozen and roster.our_name in roster.members:
            text = "no admin has adopted the policies and services that a lock or an eviction froze"
            text += f": {self._error}" if self._error else ""
            advice = "Reconnect the admin that ran the command, or evict it."
            yield Trouble("adoption-pending", text, advice=advice, lasts_s=_TROUBLE_GRACE_S)

    @property
    def _is_admin(self) -> bool:
        return self._roster.is_locked and self._roster.our_name in self._roster.admins

    async def _adopt(self, channel: ChannelId, includes_orphans: bool) -> None:
        authority, roster, us = self._authority, self._roster, self._roster.our_name
        markers, writers = [], set(authority.list_disqualified(channel))
        for record in authority.list_unadopted(channel):
            adopters = authority.list_adopters(record)
            if us in adopters or (includes_orphans and not adopters):
                markers.append(ADOPTED + record.id.hex())
            elif isinstance(record.body, Eviction):
                writers -= record.body.hosts
        if not markers:
            return
        while True:
            await self._open_channel(channel.name).wait_committed()
            held = {each: dict(self._replica.channel(each)) for each in _CHANNELS}
            is_first = held[COMMANDED_SERVICES].keys().isdisjoint(roster.admins | roster.evicted)
            arguments = channel, held, writers, us, set(roster.members), is_first
            delta = await asyncio.to_thread(_build_adoption, *arguments)
            await self._open_channel(channel.name).wait_committed()
            if self._replica.get(channel, us) is held[channel].get(us):
                break  # Otherwise the adoption would undo a local write.
        delta.apply(RecordMap.mark(markers))
        try:
            await self._write(channel, delta)
        except LocalProtocolError:
            if channel != SERVICES:
                raise
            # A member can fill its fragment. The hosts declare their services and VIPs again.
            await self._write(channel, RecordMap.mark(markers))

    async def _write(self, channel: ChannelId, delta: RecordMap) -> None:
        await self._open_channel(channel.name).update(lambda _value, _origin: delta)


def _build_adoption(
    channel: ChannelId,
    held: Mapping[ChannelId, _Fragments],
    writers: Collection[PeerName],
    us: PeerName,
    members: Collection[PeerName],
    is_first: bool,
) -> RecordMap:
    """Return the delta that preserves all that the fragments of ``writers`` contribute."""
    frozen = {writer: each for writer, each in held[channel].items() if writer in writers}
    imports = is_first and channel == COMMANDED_SERVICES
    if not (frozen or imports):
        return RecordMap()
    whole = _merge(held[channel])
    values = {name: whole.records.get(name) for name in _merge(frozen).list_names()}
    if imports:
        shared = _merge(held[SERVICES]).records.items()
        values |= {name: each for name, each in shared if not is_shared_record(name, each)}
    elif channel == SERVICES:
        commanded = _merge(held[COMMANDED_SERVICES]).records
        for name in values:
            key = name.partition("@")[0]
            if not (key in commanded or is_shared_record(key, whole.records.get(key, b""))):
                values[name] = None
    return whole.adopt(us, values, members)


def _merge(fragments: _Fragments) -> RecordMap:
    merged = RecordMap()
    for writer, fragment in fragments.items():
        merged.apply(RecordMap.from_entries(dict(fragment.tree), writer, ignore_bad_entry))
    return merged
