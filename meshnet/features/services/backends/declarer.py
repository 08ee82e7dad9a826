"""Creates, updates and expires the services that containers declare by labels."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Iterator

from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import Tasks, iter_cooperatively, watch_events
from meshnet.errors import MeshError, reason_of
from meshnet.events import PeerGone, PeerRemoved
from meshnet.features.ipam import to_attachment_id
from meshnet.features.services.backends.labels import Declaration, parse_declaration
from meshnet.features.services.backends.planner import Candidate, Plan, Planner
from meshnet.features.services.backends.store import ServiceStore
from meshnet.features.services.model import UNREACHABLE, Backend, ServiceId
from meshnet.ids import SUPPORTS_SERVICES, Address, Network, PeerName
from meshnet.troubles import Trouble

# Labels differ during a rolling deployment, which usually ends within this time.
_CONFLICT_GRACE_S = 300.0
# Covers a node's first sync, and a request for address space.
_ERROR_GRACE_S = 15.0
# When a command's service is removed, all declaring containers are announced within this time.
_ELECTION_S = 1.0
_ERRORS = (ValueError, TimeoutError, MeshError)


class ExpiryGuard:
    """Tells the planner whether, and in which order, hosts may expire a service.

    An unreachable host that knows a service may have started a replica of it. A host that was
    unreachable before a service was created does not count, so a dead host retains only the
    services of its time. If both events precede this node's start, their order is unknown, and the
    host counts.
    """

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._created_at: dict[ServiceId, float] = {}
        self._gone_at: dict[PeerName, float] = {}

    def update(self, id_: ServiceId, *, exists: bool, is_initial: bool) -> None:
        """Note whether a service exists. ``is_initial`` marks those that the node starts with."""
        if exists:
            self._created_at.setdefault(id_, -math.inf if is_initial else clock.now())
        else:
            self._created_at.pop(id_, None)

    async def watch_peers(self) -> None:
        """Note when each host becomes unreachable, until the mesh stops."""
        events = watch_events(self._mesh, PeerGone, PeerRemoved)
        await anext(events)  # The first item marks the start, not a gap.
        async for event in events:
            match event:
                case PeerGone(peer) if (
                    self._mesh.get_capabilities().get(peer, 0) & SUPPORTS_SERVICES
                ):
                    self._gone_at[peer] = clock.now()
                case PeerRemoved(peer):
                    self._gone_at.pop(peer, None)
                case None:  # Events were dropped.
                    self._gone_at = dict.fromkeys(self._list_hosts(), clock.now())

    def may_run_elsewhere(self, id_: ServiceId) -> bool:
        """Return True if an unreachable host may have a container that declares the service."""
        unreachable = self._list_hosts().difference(self._mesh.connected_peers())
        created_at = self._created_at.get(id_, -math.inf)
        return any(self._gone_at.get(each, -math.inf) >= created_at for each in unreachable)

    def count_preceding(self) -> int:
        """Return the number of reachable hosts that sort before this one."""
        reachable = self._list_hosts().intersection(self._mesh.connected_peers())
        return sum(each < self._mesh.name for each in reachable)

    def _list_hosts(self) -> set[PeerName]:
        """Return the other peers that support services, and have not been removed."""
        capabilities = self._mesh.get_capabilities()
        known = self._mesh.nicknames().keys() - {self._mesh.name}
        return {each for each in known if capabilities.get(each, 0) & SUPPORTS_SERVICES}


class Declarer:
    """Carries out the plans of a `Planner`. A write that waits for a VIP delays no other."""

    def __init__(self, services: ServiceStore, tasks: Tasks, guard: ExpiryGuard) -> None:
        self._services = services
        self._endpoints = services.endpoints
        self._host = services.endpoints.mesh.name
        self._tasks = tasks
        self._planner = Planner(self._host, guard)
        self._wakeups: dict[ServiceId, asyncio.Event] = {}
        """The services that have a task."""
        self._vacant: set[ServiceId] = set()
        """The services that are waiting to expire, as they have no container."""
        self._returning: dict[ServiceId, tuple[Address, float]] = {}
        """The VIP of each removed service of a command, and the end of the wait for other hosts."""
        self._troubles: dict[ServiceId, Trouble] = {}
        self._last_hosts: dict[ServiceId, set[str]] = {}
        """In a locked mesh, the hosts of the containers that last declared each service."""

    def update(self, id_: ServiceId, *, is_commanded: bool) -> None:
        """Plan again for a service whose definition or backends may have changed."""
        if id_ not in self._wakeups:
            if is_commanded and id_ not in self._troubles:
                return
            self._wakeups[id_] = asyncio.Event()
            self._tasks.spawn(self._follow(id_))
        self._wakeups[id_].set()

    def expect_return(self, id_: ServiceId, vip: Address) -> None:
        """Note the removal of a command's service that local containers declare."""
        self._returning[id_] = vip, clock.now() + _ELECTION_S

    async def declare_early(self, declaration: Declaration, subnet: Network | None) -> None:
        """Create the service of a container that has yet to start, which retries on a failure."""
        if declaration.id in self._vacant:
            await self._remove_if_misplaced(declaration.id, subnet)
        if declaration.id not in self._services.directory.services:
            with contextlib.suppress(*_ERRORS):
                await self._services.put(*declaration, subnet)

    def troubles(self) -> Iterator[Trouble]:
        return iter(self._troubles.values())

    async def _follow(self, id_: ServiceId) -> None:
        wakeup = self._wakeups[id_]
        try:
            while True:
                if id_ in self._returning:
                    await asyncio.sleep(self._returning[id_][1] - clock.now())
                wakeup.clear()
                candidates = await self._list_candidates(id_)
                if candidates and id_ in self._vacant:
                    await self._remove_if_misplaced(id_, self._find_own_subnet(candidates))
                    self._vacant.discard(id_)
                service = self._services.directory.services.get(id_)
                plan = self._planner.plan(id_, service, candidates, clock.now())
                if plan.action:
                    await self._execute(id_, plan)
                elif plan.due_at is not None:
                    if candidates == []:
                        self._vacant.add(id_)
                        self._troubles.pop(id_, None)
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(wakeup.wait(), plan.due_at - clock.now())
                elif not wakeup.is_set():
                    self._settle(id_, candidates or [])
                    return
        finally:
            del self._wakeups[id_]

    async def _list_candidates(self, id_: ServiceId) -> list[Candidate] | None:
        """Return the containers that declare a service, or None if only other hosts have any."""
        declaring = [each for each in self._services.directory.list_backends(id_) if each.ports]
        mesh, last_hosts = self._endpoints.mesh, self._last_hosts.pop(id_, None)
        if not declaring:
            if last_hosts and last_hosts.isdisjoint(m["name"] for m in mesh.members()["members"]):
                self._planner.abandon(id_, clock.now())
            return []
        if mesh.is_locked:
            self._last_hosts[id_] = {str(each.host) for each in declaring}
        found = []
        if any(each.host == self._host for each in declaring):
            found = [c async for b in iter_cooperatively(declaring) if (c := self._load(id_, b))]
        return found if any(each.host == self._host for each in found) else None

    def _load(self, id_: ServiceId, backend: Backend) -> Candidate | None:
        entry = self._endpoints.table.get(backend.host, backend.id)
        with contextlib.suppress(ValueError):  # A later release may have more labels.
            if entry and (declaration := parse_declaration(entry)) and declaration.id == id_:
                is_reachable = backend.state != UNREACHABLE
                fields = entry.since, backend.host, backend.id, declaration.definition
                return Candidate(*fields, is_reachable)
        return None

    async def _execute(self, id_: ServiceId, plan: Plan) -> None:
        try:
            if (own := plan.candidate) is None:
                await self._services.remove(id_)
            elif id_ in self._services.directory.services:
                await self._services.put(id_, own.definition)
            else:
                former_vip = self._returning[id_][0] if id_ in self._returning else plan.former_vip
                await self._create(id_, own, former_vip)
        except _ERRORS as error:
            if plan.candidate is not None:
                text = f"cannot write the service {id_} that labels declare: {reason_of(error)}"
                advice = "Remove the cause. The node keeps retrying."
                trouble = Trouble(
                    "service-not-declared",
                    text,
                    about=id_.key,
                    advice=advice,
                    lasts_s=_ERROR_GRACE_S,
                )
                self._troubles[id_] = trouble

    async def _create(self, id_: ServiceId, own: Candidate, former_vip: Address | None) -> None:
        subnet = self.find_subnet(own.id)
        if former_vip is not None and (subnet is None or former_vip in subnet):
            with contextlib.suppress(*_ERRORS):  # The address has a new user.
                await self._services.put(id_, own.definition, former_vip)
                return
        await self._services.put(id_, own.definition, subnet)

    async def _remove_if_misplaced(self, id_: ServiceId, subnet: Network | None) -> None:
        """Remove a vacant service whose network has been created again with another subnet."""
        service = self._services.directory.services.get(id_)
        vips = service.vips if service is not None and service.definition.is_declared else ()
        if vips and subnet is not None and not any(each in subnet for each in vips):
            with contextlib.suppress(*_ERRORS):
                await self._services.remove(id_)

    def _find_own_subnet(self, candidates: list[Candidate]) -> Network | None:
        return self.find_subnet(max(each for each in candidates if each.host == self._host).id)

    def find_subnet(self, record_id: str) -> Network | None:
        """Return the subnet of a local container's first address within the range, or None."""
        status, addresses = self._endpoints.get_status(record_id), self._endpoints.addresses
        for each in status.interfaces if status is not None else ():
            if (range_ := addresses.range_with(each.ip)) is not None:
                return max(each.network, range_, key=lambda network: network.prefixlen)
        return None

    def _settle(self, id_: ServiceId, candidates: list[Candidate]) -> None:
        self._vacant.discard(id_)
        self._returning.pop(id_, None)
        self._troubles.pop(id_, None)
        reachable = [each for each in candidates if each.is_reachable]
        newest = max(reachable, default=None)
        for each in reachable:
            if newest and each.host == self._host and each.definition != newest.definition:
                one, other = self._describe(each), self._describe(newest)
                text = f"{one} declares the service {id_} differently from {other}: each serves "
                text += "its own ports, and the other options are those of the latter"
                advice = "Give all its containers the same labels, or different service names."
                self._troubles[id_] = Trouble(
                    "service-labels-conflict",
                    text,
                    about=id_.key,
                    advice=advice,
                    lasts_s=_CONFLICT_GRACE_S,
                )
                return

    def _describe(self, candidate: Candidate) -> str:
        entry = self._endpoints.table.get(candidate.host, candidate.id)
        if entry is None:
            return to_attachment_id(candidate.id)
        return self._endpoints.describe(candidate.host, entry)
