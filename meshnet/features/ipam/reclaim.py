"""Reclaims addresses from departed owners, and reports on address ownership.

Removing a peer normally releases its addresses. If the remover has not done so, they are reclaimed
after a grace period. Those of live hosts that do not run IPAM are reclaimed after the peer lease.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import NoReturn, TypedDict

from meshnet.aio import clock
from meshnet.aio.channel import Channel
from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import iter_cooperatively
from meshnet.errors import MeshError
from meshnet.features.ipam.allocator import Allocator
from meshnet.features.ipam.forgery import has_forged, read_owners
from meshnet.features.ipam.owner_map import OwnerMap
from meshnet.features.ipam.ownership import MAX_BATCH
from meshnet.features.ipam.range_map import NO_OWNER
from meshnet.ids import Network, PeerName
from meshnet.troubles import Trouble, format_removal

# Peer leases last hours or days, so infrequent checks suffice.
CHECK_INTERVAL_S = 600.0
# Hosts that live shorter than a short lease must check too.
_MIN_CHECKS_PER_LEASE = 8
# The time for the evicting host to release the addresses, and for a host that was partitioned to
# receive the transfers that it has missed.
EVICTION_GRACE_S = 30.0
# A removed peer has had its lease. A second one would restart with each process, and so might never
# expire. This period only lets a new owner's peer record arrive.
REMOVAL_GRACE_S = 1800.0
# A live successor reclaims released addresses well within this time, even across its restart.
_STRANDED_GRACE_S = 60.0
_MAX_OWNERS_NAMED = 3


class OwnerReport(TypedDict):
    """A peer and the number of IP addresses that it owns in IPAM."""

    name: str
    nickname: str
    addresses: int
    reachable: bool


class Reclaimer:
    """Reclaims the IP addresses of stale peers. ``flush`` persists the allocator's changes."""

    def __init__(
        self,
        mesh: Mesh,
        channel: Channel[OwnerMap],
        allocator: Allocator,
        flush: Callable[[], Awaitable[None]],
    ) -> None:
        self._mesh = mesh
        self._channel = channel
        self._allocator = allocator
        self._flush = flush
        self._non_participants: set[PeerName] = set()
        """Peers that do not run IPAM, because it is disabled or their release predates it."""
        self._since: dict[PeerName | None, float] = {}
        """When each owner was first seen to be stale. The key None stands for unknown owners."""
        self.has_news = asyncio.Event()
        """Set when the owners or the members may have changed."""

    def record_participation(self, peer: PeerName, *, participates: bool) -> None:
        """Record whether ``peer`` runs IPAM, as shown by its reaction to a request."""
        (self._non_participants.discard if participates else self._non_participants.add)(peer)

    async def run(self) -> NoReturn:
        lease_s = self._mesh.config.peer_lease_s or math.inf
        while True:
            await asyncio.sleep(min(CHECK_INTERVAL_S, lease_s / _MIN_CHECKS_PER_LEASE))
            with contextlib.suppress(MeshError):  # A write failed, or the peer has rejoined.
                await self.check(clock.now())

    async def check(self, now: float) -> None:
        """Reclaim stale owners' addresses, and delete obsolete fragments. May raise StateError."""
        # The limit of versions rises without an event.
        self._allocator.ownership.learn(read_owners(self._channel))
        known = self._mesh.nicknames().keys()
        owners = self._list_owners()
        stale = {each for each in owners if each not in known or each in self._non_participants}
        self._since = {owner: self._since.get(owner, now) for owner in stale}
        if (lease_s := self._mesh.config.peer_lease_s) is not None:
            due = {owner for owner, since in self._since.items() if now - since >= lease_s}
            if (removed := stale - known - {None}) and self._is_current():
                due |= {each for each in removed if now - self._since[each] >= REMOVAL_GRACE_S}
            await self.release(list(due))
        await self._flush()
        await self._delete_redundant_fragments()

    async def release(self, owners: Sequence[PeerName | None]) -> None:
        """Release the addresses of ``owners`` in batches. May raise StateError."""
        for start in range(0, len(owners), MAX_BATCH):
            self._allocator.ownership.learn(read_owners(self._channel))
            self._allocator.ownership.remove(*owners[start : start + MAX_BATCH])
            await asyncio.sleep(0)
            await self._flush()

    async def preserve_transfers(self, donors: Sequence[PeerName]) -> None:
        """Copy those transfers of departed ``donors`` that their recipients have not republished.

        A recipient may have died first. Without the donor's fragment, its addresses would have no
        known owner, and no peer would reclaim the unowned addresses that follow them.
        """
        recipients = self._mesh.nicknames().keys() - {self._mesh.name, *donors}
        transfers = defaultdict[PeerName, list[OwnerMap]](list)
        for donor in donors:
            async for delta in iter_cooperatively(self._channel.iter_part(donor)):
                owners = {record.owner for range_ in delta for record in delta[range_]}
                for recipient in owners & recipients:
                    transfers[recipient].append(delta)
        missing = OwnerMap()
        for recipient, deltas in transfers.items():
            republished = OwnerMap()
            async for delta in iter_cooperatively(self._channel.iter_part(recipient)):
                republished.apply(delta)
            for delta in deltas:
                if not has_forged(delta) and republished.absorb(delta):
                    missing.apply(delta)
        self._allocator.ownership.republish(missing)

    async def _delete_redundant_fragments(self) -> None:
        """Delete the fragments of removed peers that add nothing to the remaining ones."""
        writers, known = self._channel.measure_fragments().keys(), self._mesh.nicknames().keys()
        # All hosts use the same order, so that they keep the same one of two equal fragments.
        if not (departed := sorted(writers - known)):
            return
        kept = OwnerMap()
        for writer in (*(writers & known), *departed):
            is_needed = writer in known
            async for delta in iter_cooperatively(self._channel.iter_part(writer)):
                is_needed |= not has_forged(delta) and kept.absorb(delta)
            if not is_needed:
                await self._channel.let_go(writer)
            await asyncio.sleep(0)

    async def release_former_members(self) -> NoReturn:
        """Release the addresses whose owner has not been a member for `EVICTION_GRACE_S`."""
        due: set[PeerName | None] = set()
        while True:
            self.has_news.clear()
            owners = self._list_owners() if self._mesh.is_locked else ()
            former = {each for each in owners if each is None or self.is_former_member(each)}
            is_current = bool(former) and self._is_current()
            if is_current and former & due:
                with contextlib.suppress(MeshError):  # The next flush retries.
                    await self.release(list(former & due))
            due = former - due if is_current else set()
            await asyncio.sleep(EVICTION_GRACE_S)
            if not former:
                await self.has_news.wait()

    def is_former_member(self, peer: PeerName) -> bool:
        """Return True if the mesh is locked, and ``peer`` is not a member."""
        return self._mesh.get_role(peer) in ("evicted", "none")

    def _is_current(self) -> bool:
        """Return False if this host may have missed a former member's transfers."""
        mesh = self._mesh
        if self._channel.is_behind:
            return False
        is_linked = mesh.has_synced and bool(mesh.connected_peers())
        return is_linked or [row["state"] for row in mesh.members()["members"]] == ["self"]

    def _list_owners(self) -> set[PeerName | None]:
        ownership = self._allocator.ownership
        segments = (each for range_ in ownership.ranges for each in ownership.segments(range_))
        return {segment.owner for segment in segments} - {NO_OWNER}

    def describe(self, peer: PeerName | None) -> str:
        """Return a peer's nickname or short name, for messages."""
        if peer is None:
            return "an unknown host"
        return self._mesh.nicknames().get(peer, peer.short)

    def owners(self) -> list[OwnerReport]:
        """Return a report for each peer that owns IP addresses, largest owner first."""
        return self._build_reports(self._allocator.ownership.count_by_owner())

    def _build_reports(self, owned: Mapping[PeerName, int]) -> list[OwnerReport]:
        nicknames = self._mesh.nicknames()
        reachable = {self._mesh.name, *self._mesh.connected_peers()}
        return [
            {
                "name": str(peer),
                "nickname": nicknames.get(peer, peer.short),
                "addresses": owned[peer],
                "reachable": peer in reachable,
            }
            for peer in sorted(owned, key=owned.__getitem__, reverse=True)
        ]

    def report_stranded(self, range_: Network) -> Iterator[Trouble]:
        """Warn if more released addresses await their successor than the reachable hosts own."""
        segments = self._allocator.ownership.segments(range_)
        stranded = sum(each.last - each.first + 1 for each in segments if each.owner == NO_OWNER)
        if stranded and stranded > sum(r["addresses"] for r in self.owners() if r["reachable"]):
            text = f"{stranded} released addresses cannot be reused; {self.suggest_remedy(range_)}"
            advice = "Make short-lived hosts ephemeral."
            yield Trouble("addresses-stranded", text, advice=advice, lasts_s=_STRANDED_GRACE_S)

    def suggest_remedy(self, subnet: Network) -> str:
        """Return advice for an exhausted subnet: reconnect or remove its unreachable owners."""
        owners = self._build_reports(self._allocator.ownership.count_with_unowned(subnet))
        unreachable = [row for row in owners if not row["reachable"]]
        if not unreachable:
            return "release some addresses: `meshnet ipam show` lists them"
        count = sum(row["addresses"] for row in unreachable)
        largest = unreachable[:_MAX_OWNERS_NAMED]
        # Nicknames are untrusted remote input, so the suggested command uses peer names.
        nicknames = ", ".join(row["nickname"] for row in largest)
        names = " ".join(row["name"] for row in largest)
        command = format_removal(names, is_locked=self._mesh.is_locked)
        return (
            f"{count} belong to unreachable hosts ({nicknames}): reconnect them, "
            f"or run `{command}` if they are permanently offline"
        )
