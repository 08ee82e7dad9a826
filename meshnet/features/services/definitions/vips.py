"""`VipManager`: keeps IPAM's allocations equal to the stored VIPs, and repairs conflicts.

Every peer reserves every VIP in IPAM, so the peer that owns the address holds it, now or when it
inherits the range. A service can still meet another user of its address: after a put has won over
a concurrent removal, or after both sides of a partition have allocated it. The service then gives
way and gets a new VIP, because that takes no restart of a container.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import NoReturn

from meshnet.aio import clock
from meshnet.aio.tasks import iter_cooperatively
from meshnet.errors import MeshError
from meshnet.features.ipam import SERVICE_PREFIX, Addresses, is_service
from meshnet.features.services.definitions.index import RecordIndex
from meshnet.features.services.definitions.records import Record, format_key
from meshnet.features.services.model import ServiceId
from meshnet.ids import SUPPORTS_SERVICES, Address, PeerName

ORPHAN_GRACE_S = 60.0
"""How long an allocation outlasts a crash if no record lists it, as the record may yet arrive."""
# Any peer can make a repair. Each waits this long per peer that precedes it, so usually one does.
_STAGGER_S = 2.0
_RETRY_INTERVAL_S = 0.25
# Limits the RPCs in flight after a peer that does not hold VIPs has inherited many.
_MAX_TAKEOVERS_PER_ROUND = 32
_REPAIR_TIMEOUT_S = 2.0

Write = Callable[[Mapping[str, bytes], Collection[str]], Awaitable[None]]


def get_allocation_id(id_: ServiceId) -> str:
    return SERVICE_PREFIX + id_.key


class VipManager:
    """Reserves the VIPs of a `RecordIndex` in IPAM, and repairs them while `run` runs.

    ``write`` puts and removes records. ``lock`` returns the lock that serialises a service's
    updates, and ``is_current`` whether the index is complete enough to act on.
    """

    def __init__(
        self,
        addresses: Addresses,
        index: RecordIndex,
        write: Write,
        lock: Callable[[ServiceId], asyncio.Lock],
        is_current: Callable[[], bool],
    ) -> None:
        self._addresses = addresses
        self._mesh = addresses.mesh
        self._index = index
        self._write = write
        self._lock = lock
        self._is_current = is_current
        self._reserved: dict[ServiceId, list[Address]] = {}
        self._holders: dict[Address, ServiceId] = {}
        """The service for which each address is reserved."""
        self._contested: set[ServiceId] = set()
        """The services with a VIP that has another user."""
        self._refusals: dict[Address, tuple[PeerName | None, str]] = {}
        """The VIPs that an owner has refused to transfer, with that owner and its user's id."""
        self._without_vip: dict[ServiceId, float] = {}
        self._unprotected: dict[Address, float] = {}
        """The VIPs whose owner may not hold them, with the time at which that was noticed."""
        self._orphans: dict[Address, float] = {}
        """The allocations that no record lists, with the deadline for their release."""
        self._have_owners_changed = False
        self._wakeup = asyncio.Event()

    def update(self, id_: ServiceId) -> None:
        """Reserve and release addresses after a change that affects the service ``id_``."""
        vips = self._index.list_vips(id_) if id_ in self._index.records else []
        for vip in {*self._reserved.pop(id_, ()), *vips}:
            self._update_reservation(vip)
        if vips:
            self._reserved[id_] = vips
        if self._index.records.get(id_) and not any(map(self._addresses.range_with, vips)):
            self._without_vip.setdefault(id_, clock.now())
        else:
            self._without_vip.pop(id_, None)
        is_contested = any(self._is_contested(id_, vip) for vip in vips)
        (self._contested.add if is_contested else self._contested.discard)(id_)
        self._wakeup.set()

    def list_usable(self, id_: ServiceId) -> list[Address]:
        """Return the VIPs of a service that are in the mesh's range and capture no other user."""
        return [
            vip
            for vip in self._index.list_vips(id_)
            if self._addresses.range_with(vip) and not self._is_used_by_endpoint(vip)
        ]

    def handle_owners_changed(self) -> None:
        """Check again who holds the VIPs, after the ownership or the reachable peers changed."""
        self._have_owners_changed = True
        self._wakeup.set()

    def collect_orphans(self, allocation_id: str, grace_s: float = 0.0) -> None:
        """Schedule the release of an id's addresses that are not VIPs of its service."""
        for address in filter(self._is_orphan, self._addresses.lookup(allocation_id)):
            self._orphans[address] = clock.now() + grace_s
            self._wakeup.set()

    async def allocate(self, id_: ServiceId, record: Record, timeout_s: float = 10.0) -> Address:
        """Allocate a new VIP. Raises as `Addresses.allocate` does."""
        allocation_id = get_allocation_id(id_)
        return await self._addresses.allocate(allocation_id, record.subnet, timeout_s=timeout_s)

    async def watch_losses(self) -> None:
        """Note the VIPs that their owner has allocated already, until IPAM stops."""
        async for lost in self._addresses.lost():
            vip = lost.use.address
            if is_service(lost.use.id) and vip in self._holders:
                self._refusals[vip] = self._addresses.owner_of(vip), lost.holder
                self._contested.update(self._index.list_services(vip))
                self._wakeup.set()

    async def run(self) -> NoReturn:
        """Make the repairs that are due. The task is idle while none is pending."""
        while True:
            await self._wakeup.wait()
            await asyncio.sleep(_RETRY_INTERVAL_S)
            self._wakeup.clear()
            if self._is_current():
                with contextlib.suppress(MeshError):  # The disk is full, which is a trouble.
                    await self._repair()
            pending = self._contested, self._without_vip, self._unprotected, self._orphans
            if any(pending) or self._have_owners_changed:
                self._wakeup.set()

    def _update_reservation(self, vip: Address) -> None:
        services, user = self._index.list_services(vip), self._addresses.user_of(vip)
        allocated = (each for each in services if get_allocation_id(each) == user)
        holder = next(allocated, services[0] if services else None)
        if holder == self._holders.get(vip):
            return
        if self._holders.pop(vip, None) is not None:
            self._refusals.pop(vip, None)
            self._unprotected.pop(vip, None)
            self._addresses.cancel_reservation(vip)
        if holder is not None:
            self._holders[vip] = holder
            self._addresses.reserve(get_allocation_id(holder), vip)
            if self._addresses.owner_of(vip) != self._mesh.name:
                self._unprotected[vip] = clock.now()

    def _is_used_by_endpoint(self, vip: Address) -> bool:
        user = self._addresses.user_of(vip)
        return self._index.has_endpoint(vip) or (user is not None and not is_service(user))

    def _find_remote_user(self, vip: Address) -> str | None:
        """Return the id to which the current owner has reported that it has allocated a VIP."""
        owner, user = self._refusals.get(vip, (None, None))
        return user if owner is not None and owner == self._addresses.owner_of(vip) else None

    def _is_contested(self, id_: ServiceId, vip: Address) -> bool:
        """Return True if IPAM has, or may yet have, allocated a VIP to another id."""
        users = self._addresses.user_of(vip), self._find_remote_user(vip)
        return any(user not in (None, get_allocation_id(id_)) for user in users)

    def _is_lost(self, id_: ServiceId, vip: Address) -> bool:
        """Return True if the owner of a VIP has allocated it to another id."""
        is_ours = self._addresses.owner_of(vip) == self._mesh.name
        user = self._addresses.user_of(vip) if is_ours else self._find_remote_user(vip)
        return user not in (None, get_allocation_id(id_))

    def _is_orphan(self, address: Address) -> bool:
        user = self._addresses.user_of(address) or ""
        listed = map(get_allocation_id, self._index.list_services(address))
        return is_service(user) and user not in listed

    async def _repair(self) -> None:
        if self._have_owners_changed:
            self._have_owners_changed = False
            await self._find_unprotected()
        await self._release_orphans()
        for id_ in sorted(self._contested):
            await self._drop_lost_vips(id_)
        if self._unprotected or self._without_vip:
            due_since = clock.now() - self._compute_delay_s()
            await self._take_over(due_since)
            for id_ in sorted(self._without_vip):
                await self._replace_vip(id_, due_since)

    def _compute_delay_s(self) -> float:
        capable, me = self._list_capable_peers(), self._mesh.name
        peers = sorted({me, *self._mesh.connected_peers()}, key=lambda p: (p not in capable, p))
        return peers.index(me) * _STAGGER_S

    def _list_capable_peers(self) -> set[PeerName]:
        capabilities = self._mesh.get_capabilities()
        return {peer for peer, bits in capabilities.items() if bits & SUPPORTS_SERVICES}

    def _list_unreliable_owners(self) -> set[PeerName]:
        """Return the reachable peers that may not hold VIPs, such as programs."""
        return set(self._mesh.connected_peers()) - self._list_capable_peers()

    async def _find_unprotected(self) -> None:
        owners = {PeerName.parse(row["name"]) for row in self._addresses.owners()}
        if unreliable := owners & self._list_unreliable_owners():
            async for vip in iter_cooperatively(list(self._holders)):
                if self._addresses.owner_of(vip) in unreliable:
                    self._unprotected.setdefault(vip, clock.now())

    async def _take_over(self, due_since: float) -> None:
        """Request the VIPs from owners that would give them to containers.

        An owner that has allocated the address refuses, which `watch_losses` notes.
        """
        unreliable, budget = self._list_unreliable_owners(), _MAX_TAKEOVERS_PER_ROUND
        async for vip, since in iter_cooperatively(list(self._unprotected.items())):
            is_settled = self._find_remote_user(vip) or self._addresses.user_of(vip)
            is_exposed = vip in self._holders and self._addresses.owner_of(vip) in unreliable
            if is_settled or not is_exposed:
                self._unprotected.pop(vip, None)
            elif since <= due_since and budget:
                budget -= 1
                await self._addresses.adopt(get_allocation_id(self._holders[vip]), vip)

    async def _release_orphans(self) -> None:
        for address, deadline in list(self._orphans.items()):
            user = self._addresses.user_of(address) or ""
            if not self._is_orphan(address):
                self._orphans.pop(address, None)
            elif clock.now() >= deadline:
                id_ = ServiceId.from_key(user.removeprefix(SERVICE_PREFIX))
                if not self._lock(id_).locked():
                    await self._addresses.release(user, address)

    async def _drop_lost_vips(self, id_: ServiceId) -> None:
        if (lock := self._lock(id_)).locked():
            return
        async with lock:
            vips = self._reserved.get(id_, ())
            if lost := [format_key(id_, vip) for vip in vips if self._is_lost(id_, vip)]:
                await self._write({}, lost)
            elif not any(self._is_contested(id_, vip) for vip in vips):
                self._contested.discard(id_)

    async def _replace_vip(self, id_: ServiceId, due_since: float) -> None:
        """Give a service without a VIP a new one.

        The options are not put again, as that would undo a concurrent update or removal.
        """
        record, lock = self._index.records.get(id_), self._lock(id_)
        is_due = id_ in self._without_vip and self._without_vip[id_] <= due_since
        if record is None or not is_due or lock.locked() or not self._addresses.ranges:
            return
        async with lock:
            try:
                vip = await self.allocate(id_, record, _REPAIR_TIMEOUT_S)
                if id_ in self._without_vip:
                    await self._write({format_key(id_, vip): b""}, ())
            except TimeoutError, MeshError:  # The service's trouble remains.
                if id_ in self._without_vip:
                    self._without_vip[id_] = clock.now() + _REPAIR_TIMEOUT_S
            finally:
                self.collect_orphans(get_allocation_id(id_))
