"""Allocates mesh-wide unique IP addresses to containers and other workloads on this host.

async with Mesh(config) as mesh, Addresses(mesh) as addresses:
    print(await addresses.allocate("web"))
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterable, Iterator
from functools import partial
from ipaddress import IPv6Interface, IPv6Network, ip_network
from typing import Self
from weakref import WeakSet

from meshnet._util.option_names import adapt_options
from meshnet._util.signals import Signal
from meshnet.aio import clock
from meshnet.aio.loop_check import get_loop, require_own_loop
from meshnet.aio.mesh import Mesh
from meshnet.aio.rpc import Question
from meshnet.aio.stream import Stream
from meshnet.aio.tasks import Tasks, watch_events
from meshnet.core.timers import earliest
from meshnet.errors import ConfigError, DeliveryError, MeshError, StateError
from meshnet.events import (
    ChannelChanged,
    LinkRefused,
    MembersChanged,
    PeerGone,
    PeerReachable,
    PeerRelayed,
    PeerRemoved,
)
from meshnet.features.ipam import (
    BOOK,
    DEFAULT_RANGES,
    OBSERVED_PREFIX,
    PAIRED_RANGES,
    AddressInUse,
    is_service,
    parse_address,
    parse_range,
)
from meshnet.features.ipam.allocations import Use
from meshnet.features.ipam.allocator import Allocator, Lost
from meshnet.features.ipam.forgery import has_forged, list_forgers, read_owners, report_forgers
from meshnet.features.ipam.messages import (
    TOPIC,
    AddressRequest,
    IpamRequest,
    pack_request,
    pack_response,
    parse_request,
    parse_response,
)
from meshnet.features.ipam.owner_map import OwnerMap
from meshnet.features.ipam.ownership import list_effective_ranges
from meshnet.features.ipam.persistence import OwnerBackup, Persister, load_allocations
from meshnet.features.ipam.ranges import Twins
from meshnet.features.ipam.reclaim import OwnerReport, Reclaimer
from meshnet.ids import TRANSIENT, Address, Network, PeerName
from meshnet.troubles import Trouble
from meshnet.wire.cursor import MalformedError

DEFAULT_RANGE = DEFAULT_RANGES[0]
# RPC timeout; equal to the maximum retry backoff.
RPC_TIMEOUT_S = 2.0
# An overloaded donor needs many iterations of its event loop to persist a transfer.
RPC_RESPONSE_TIMES = 3.0
# Same retry interval as the mesh uses for its own state.
DISK_RETRY_S = 10.0
# A host that answers every probe must not keep an allocation going until the range is exhausted.
_MAX_OCCUPIED = 256

_NO_RANGE = "the hosts have not agreed on a range yet: retry in a few seconds"
_NOT_JOINED = "the range is unknown until this host has joined its mesh: see `meshnet status`"
_OWNERS_LOST = (
    "this host has lost its record of address ownership, and waits for another host to resend it; "
    "if none is left, delete the *.damaged files in the state directory and restart the node"
)
_EVENTS = (PeerReachable, PeerRelayed, PeerGone, PeerRemoved, ChannelChanged, MembersChanged)


@require_own_loop
class Addresses:
    """This host's IP address allocator, as an async context manager.

    Each allocation belongs to an ``id`` of up to 255 bytes. It is on disk when `allocate` or
    `claim` returns, and survives a restart.
    """

    def __init__(
        self,
        mesh: Mesh,
        range_: Network | str = DEFAULT_RANGE,
        *,
        found: Iterable[Use] = (),
        may_have_lost_owners: bool = False,
        may_have_lost_uses: bool = False,
        defers_initialisation: bool = False,
        is_transient: bool = False,
        ipv6_range: IPv6Network | None = None,
        is_range_configured: bool = False,
    ) -> None:
        """Create an allocator that initialises the mesh's range to ``range_`` if no peer has one.

        ``found`` lists addresses in use here, whether or not the journal records them. The paired
        IPv6 addresses are in ``ipv6_range``, if given. Raises ConfigError for an invalid range.
        When meshes merge, a default range yields to any other, unless ``is_range_configured``.

        ``may_have_lost_owners`` and ``may_have_lost_uses`` mean that the ownership records or the
        allocations may have been lost. A peer that ``is_transient`` requests no share, and loses
        each conflict over an address.
        """
        self.mesh = mesh
        self.ipv6_range = ipv6_range
        """The configured range of the paired IPv6 addresses, or None."""
        self.twins = Twins(mesh.config.network)
        self._paired_range: Network | None = None
        self.given_last: Container[Address] = ()
        """Free addresses to allocate last, because they are likely to be claimed."""
        self.expected_claims: Signal[[Address], bool] = Signal()
        """A subscriber returns True for further addresses to allocate last."""
        self.find_holder: Callable[[Address], Awaitable[str]] | None = None
        """Probes an address, and returns an id for the host that answers, or "" if none does."""
        self.defers_initialisation = defers_initialisation
        """True to leave the range unowned until `allow_initialisation`."""
        self._range = parse_range(range_)
        self._create_allocator = partial(
            Allocator,
            may_have_lost_owners=may_have_lost_owners,
            may_have_lost_uses=may_have_lost_uses,
            is_transient=is_transient,
            is_range_configured=is_range_configured or self._range not in PAIRED_RANGES,
        )
        self._refusing: set[str] = set()
        """The dial targets that have refused this peer."""
        self._found = tuple(found)
        self._wakeup = asyncio.Event()
        """Wakes `_drive`."""
        self._changed = asyncio.Event()
        """Wakes the callers that wait for an address."""
        self._tasks = Tasks("ipam")
        self._streams: WeakSet[Stream[Lost]] = WeakSet()
        self._lost: dict[str, Lost] = {}
        """Ids that lost an address in a conflict and have not received another."""
        self._stack = contextlib.AsyncExitStack()
        self._unpersisted: set[Address] = set()
        """Addresses that are allocated but not yet persisted."""
        self._unprobed: set[Address] = set()
        """Addresses that are allocated, but whose probe has not ended."""
        self._exhausted_subnet: Network | None = None
        """The subnet in which the most recent allocation failed."""
        self._has_left = False
        self._to_remove: set[PeerName] = set()
        self._removal_lock = asyncio.Lock()

    async def __aenter__(self) -> Self:
        """Load the persisted IPAM state and start allocating. Raises StateError if unreadable."""
        mesh = self.mesh
        journal, uses = await asyncio.to_thread(load_allocations, mesh.state)
        self._channel = mesh.channel(BOOK.name, OwnerMap)
        # An empty update completes once this peer's earlier state has been loaded.
        await self._channel.update(OwnerMap.write, OwnerMap())
        backup = await self._restore_ownership()
        self._update_twins(list_effective_ranges(read_owners(self._channel)))
        for use in self._found:
            address = self.twins.original(use.address)
            if address not in uses.get_addresses(use.id):
                uses.add(Use(use.id, address, use.since))
        self._allocator = self._create_allocator(
            mesh.name,
            self._range,
            uses,
            read_owners(self._channel),
            self._seems_used,
            may_initialise=not self.defers_initialisation,
            list_programs=self._list_programs,
            list_ephemeral=self.mesh.list_ephemeral_hosts,
            peer_lease_s=mesh.config.peer_lease_s or math.inf,
        )
        self._persister = Persister(self._allocator, self._channel, journal, backup)
        if backup is not None:
            await self._persister.back_up(self._channel.parts().get(mesh.name, OwnerMap()))
        self._reclaimer = Reclaimer(mesh, self._channel, self._allocator, self._persister.flush)
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(self._tasks.cancel_all)
            stack.callback(self._close_streams)
            stack.enter_context(self._channel.observe(self._merge_hidden, lambda: None))
            stack.callback(mesh.before_removal(self._remove_peer))
            stack.callback(mesh.before_leaving(self._leave))
            await stack.enter_async_context(mesh.answer(TOPIC, self._handle_rpc))
            for task in (self._drive(), self._watch_events(), self._reclaimer.run()):
                self._tasks.spawn(task)
            self._tasks.spawn(self._reclaimer.release_former_members())
            self._stack = stack.pop_all()
        return self

    def _update_twins(self, ranges: list[Network]) -> None:
        """Pair addresses in `ipv6_range`, unless the mesh allocates IPv6 addresses directly."""
        range_ = max(ranges, key=lambda each: each.version, default=self._range)
        if range_ != self._paired_range:
            self._paired_range = range_
            paired = (self.ipv6_range, range_) if range_.version == 4 else ()
            self.twins = Twins(self.mesh.config.network, *paired)

    async def _restore_ownership(self) -> OwnerBackup | None:
        """Write the ownership records that the channel has lost back to it, from their backup."""
        if self.mesh.state is None:
            return None
        backup = await asyncio.to_thread(OwnerBackup, self.mesh.state, self.mesh.name)
        owner_map = read_owners(self._channel)
        if owner_map.merge(backup.records) != owner_map:
            await self._channel.update(OwnerMap.write, backup.records)
        return backup

    async def __aexit__(self, *_: object) -> None:
        if self.mesh.state is None and all(map(is_service, self.ids())):
            # The successor adopts any VIPs. On failure, peers reclaim the ranges after the lease.
            with contextlib.suppress(MeshError):
                await self._leave()
        await self._stack.aclose()

    def allow_initialisation(self) -> None:
        """Let this peer take the range if no peer owns it, despite ``defers_initialisation``."""
        self._allocator.allow_initialisation(clock.now())
        self._notify()

    def request_share(self, subnet: Network) -> None:
        """Obtain a share of ``subnet`` in the background, as the first allocation there does."""
        self._allocator.rebalancer.add_subnet(subnet)
        self._wakeup.set()

    def _list_programs(self) -> list[PeerName]:
        return [peer for peer, bits in self.mesh.get_capabilities().items() if bits & TRANSIENT]

    def _is_joining(self) -> bool:
        """Return True if a mesh exists that may have a range of which this peer has not learnt."""
        mesh = self.mesh
        if self.ranges:
            return False
        if mesh.is_syncing or self._channel.is_behind or self._allocator.formation.is_newcomer:
            return True
        role = mesh.get_role(mesh.name)
        if role == "admin" or (mesh.has_synced and mesh.connected_peers()):
            return False
        self._refusing = {
            row["address"]
            for row in mesh.targets()
            if row["given"] and (row["state"] == "failed" or row["address"] in self._refusing)
        }
        return role is not None or mesh.config.token is not None or bool(self._refusing)

    def _seems_used(self, address: Address) -> bool:
        is_expected = any(expects(address) for expects in self.expected_claims)
        return is_expected or address in self.given_last or self.mesh.is_used_elsewhere(address)

    def _close_streams(self) -> None:
        for stream in self._streams:
            stream.end()

    async def allocate(
        self, id_: str, subnet: Network | str | None = None, *, timeout_s: float = 10.0
    ) -> Address:
        """Allocate an address to ``id_``, from ``subnet`` if specified. The call is idempotent.

        Raises TimeoutError if no address is available (the message names unreachable owners),
        StateError if the allocation cannot be persisted, ConfigError if the subnet is outside the
        range, and ValueError for an invalid id.
        """
        network = parse_range(subnet) if subnet is not None else None

        def attempt() -> Address | None:
            ranges = self.ranges
            if network is not None and ranges and not any(_contains(r, network) for r in ranges):
                raise ConfigError(f"{network} is not within the mesh's range, {self.range}")
            previous_range = next(filter(None, map(self.range_with, self.lookup(id_))), None)
            pool = network or previous_range or self.range
            return self._allocator.allocate(id_, pool, clock.now())

        existing = self._list_persisted(id_) - self._unprobed
        for _ in range(_MAX_OCCUPIED):
            address = await self._acquire(id_, attempt, timeout_s)
            if address is None:
                if timeout_s:  # With no timeout, peers had no chance to transfer space.
                    self._exhausted_subnet = network or self.range
                raise TimeoutError(self._explain_exhaustion(network or self.range))
            if address in existing or not await self._cede_if_occupied(id_, address):
                return address
        raise TimeoutError(f"hosts on the bridge answer for {_MAX_OCCUPIED} free addresses: retry")

    async def _cede_if_occupied(self, id_: str, address: Address) -> bool:
        """Give a newly allocated address to the host that answers for it, if one does."""
        self._unprobed.add(address)
        holder = await self.find_holder(address) if self.find_holder is not None else ""
        self._unprobed.discard(address)
        if holder and self.user_of(address) == id_:
            self._allocator.ownership.release(address, clock.now())
            self._allocator.adopt(Use(holder, address, clock.now()))
        return bool(holder)

    async def _release_if_abandoned(self, address: Address) -> None:
        """Release an address that was seen behind a bridge port, unless a host still answers."""
        id_ = self.user_of(address) or ""
        is_behind_port = id_.startswith(OBSERVED_PREFIX)
        is_behind_port &= id_ != OBSERVED_PREFIX + self.mesh.interface
        if not is_behind_port or self.find_holder is None or await self.find_holder(address):
            return
        if self.user_of(address) == id_:
            self._allocator.ownership.release(address, clock.now())

    async def claim(self, id_: str, address: Address | str, *, timeout_s: float = 10.0) -> None:
        """Assign a specific address to ``id_``. One outside the mesh's range is only recorded.

        Raises AddressInUse if the address is taken, TimeoutError if its owner does not respond, and
        the same errors as `allocate`.
        """
        requested = self.twins.original(parse_address(address))

        def attempt() -> Address | None:
            if not self._allocator.ownership.has_owner:
                return None  # The mesh's range is not known yet.
            if (range_ := self.range_with(requested)) and requested in (range_[0], range_[-1]):
                raise ConfigError(f"{requested} is the network or broadcast address of {range_}")
            try:
                return requested if self._allocator.claim(id_, requested, clock.now()) else None
            except AddressInUse as error:
                host = self.mesh.name if self.user_of(requested) else self.owner_of(requested)
                raise AddressInUse(f"{error} at {self._reclaimer.describe(host)}") from None

        await self._release_if_abandoned(requested)
        if await self._acquire(id_, attempt, timeout_s) is None:
            owners = self._allocator.ownership.count_with_unowned(ip_network(requested))
            owner = self._reclaimer.describe(next(iter(owners), None))
            message = (
                f"{requested} belongs to {owner}, which does not respond: reconnect or remove it"
            )
            raise TimeoutError(message if self.ranges else self._explain_no_range())

    async def adopt(self, id_: str, address: Address | str, *, age_s: float = 0.0) -> None:
        """Record that ``id_`` has already been using ``address`` for ``age_s`` seconds.

        If another peer owns the address, it is requested from that peer, which may have an older
        allocation of it; see `lost`. Raises StateError if the allocation cannot be persisted.
        """
        self._allocator.adopt(Use(id_, parse_address(address), clock.now() - age_s))
        self._notify()
        await self._persister.flush()

    async def release(self, id_: str, only: Address | None = None) -> list[Address]:
        """Release all IP addresses allocated to ``id_``, or just ``only``, and return them."""
        had = [address for address in self.lookup(id_) if only in (None, address)]
        self._allocator.release(id_, clock.now(), only)
        self._lost.pop(id_, None)
        self._notify()
        with contextlib.suppress(MeshError):  # The write is retried until the disk accepts it.
            await self._persister.flush()
        return had

    def reserve(self, id_: str, address: Address) -> None:
        """Reserve ``address`` for the id of a service, which belongs to no host.

        This peer then gives the address to no other id, and allocates it to ``id_`` whenever it
        owns it. An existing allocation stays. All peers must make the same call after each start.
        """
        self._allocator.ownership.reserve(Use(id_, address, clock.now()))
        self._wakeup.set()

    def cancel_reservation(self, address: Address) -> None:
        """Undo `reserve`, and release the address, which is then allocated last."""
        self._allocator.ownership.cancel_reservation(address, clock.now())
        self._notify()

    def lookup(self, id_: str) -> tuple[Address, ...]:
        """Return the IP addresses allocated to the workload ``id_`` on this host."""
        return self._allocator.uses.get_addresses(id_)

    def user_of(self, address: Address) -> str | None:
        """Return the id of the local workload to which an IP address is allocated, or None."""
        use = self._allocator.uses.find(address)
        return use.id if use is not None else None

    def ids(self, prefix: str = "") -> list[str]:
        """Return the ids of local workloads that have an IP address and start with ``prefix``."""
        return [id_ for id_ in self._allocator.uses.ids() if id_.startswith(prefix)]

    def owner_of(self, address: Address) -> PeerName | None:
        """Return the peer that owns ``address`` and may allocate it, or None."""
        return self._allocator.ownership.find_owner(address)

    @property
    def ranges(self) -> list[Network]:
        """The mesh's IP ranges: none at first, several if partitions chose different ones."""
        return list(self._allocator.ownership.ranges)

    @property
    def range(self) -> Network:
        """The IP range to allocate from: the mesh's once known, otherwise the configured one."""
        return next(iter(self.ranges), self._range)

    async def known_range(self, *, timeout_s: float = 10.0) -> Network:
        """Wait until the mesh has agreed on an IP range, and return it. Raises TimeoutError."""
        if await self._retry_until_ready(lambda: self.ranges or None, timeout_s) is None:
            raise TimeoutError(self._explain_no_range())
        return self.range

    def range_with(self, address: Address) -> Network | None:
        """Return the mesh's IP allocation range that contains ``address``, or None."""
        return next((range_ for range_ in self.ranges if address in range_), None)

    def is_stray(self, address: Address) -> bool:
        """Return True if ``address`` is the mesh's only allocation in a superseded range."""
        range_ = self.range_with(address)
        if range_ is None or range_ == self.range:
            return False
        is_sole_owner = self._allocator.ownership.count_by_owner(range_).keys() == {self.mesh.name}
        return is_sole_owner and sum(use.address in range_ for use in self.uses) == 1

    def twin_of(self, address: Address) -> IPv6Interface | None:
        """Return the IPv6 address paired with ``address``, or None.

        Without `ipv6_range`, only the addresses of the default ranges have one.
        """
        range_ = self.range_with(address)
        if range_ not in PAIRED_RANGES and not (range_ and self.twins.network == self.ipv6_range):
            return None
        twin = self.twins.of(address)
        return twin if self.twins.original(twin.ip) == address else None

    @property
    def news(self) -> asyncio.Event:
        """A one-shot event, set when IP ownership or allocations may change; then reread it."""
        return self._changed

    @property
    def uses(self) -> list[Use]:
        """The address allocations on this host."""
        return list(self._allocator.uses)

    def lost(self) -> AsyncIterator[Lost]:
        """Yield local IP allocations revoked in favour of older ones when partitions merge."""
        stream = Stream[Lost]("read `uses` again", get_loop(self))
        self._streams.add(stream)
        return stream

    def owners(self) -> list[OwnerReport]:
        """Return how many addresses each peer owns, largest owner first."""
        return self._reclaimer.owners()

    def report(self) -> dict[str, object]:
        """Return this host's IPAM status: range, used and free counts, and owners."""
        free = self._allocator.ownership.count_free(self.range)
        owners = {row["name"]: row["addresses"] for row in self.owners()}
        used = len(self._allocator.uses)
        return {"range": str(self.range), "used": used, "free": free, "owners": owners}

    def troubles(self) -> Iterator[Trouble]:
        """Yield IPAM health warnings for the disk, forgeries, exhaustion and lost addresses."""
        yield from report_forgers(self._channel)
        if error := self._persister.error:
            text = f"allocation is suspended, as the state cannot be written: {error}"
            advice = adapt_options("Free space on the disk of --state-dir, or replace it.")
            yield Trouble("disk", text, advice=advice)
        if self._exhausted_subnet is not None:
            yield Trouble("no-free-address", self._explain_exhaustion(self._exhausted_subnet))
        yield from self._reclaimer.report_stranded(self.range)
        for lost in self._lost.values():
            text = f"{lost.use.id} lost {lost.use.address}, used by {lost.holder} on another host"
            yield Trouble(
                "address-lost", text, about=str(lost.use.address), advice="Assign it a new address."
            )

    def _explain_no_range(self) -> str:
        if self._allocator.may_have_lost_owners:
            return _OWNERS_LOST
        return _NOT_JOINED if self._allocator.is_joining else _NO_RANGE

    def _explain_exhaustion(self, subnet: Network) -> str:
        if not self.ranges:
            return self._explain_no_range()
        return f"no free address in {subnet}; {self._reclaimer.suggest_remedy(subnet)}"

    async def _retry_until_ready[T](
        self, attempt: Callable[[], T | None], timeout_s: float
    ) -> T | None:
        """Call ``attempt`` after each IPAM change until it returns a value; None on timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while (found := attempt()) is None:
                    self._wakeup.set()
                    await self._changed.wait()
                return found
        return None

    def _list_persisted(self, id_: str) -> set[Address]:
        return set(self.lookup(id_)) - self._unpersisted

    async def _acquire(
        self, id_: str, attempt: Callable[[], Address | None], timeout_s: float
    ) -> Address | None:
        """Retry ``attempt`` until it allocates an IP address, and persist it. None on timeout."""
        persisted = self._list_persisted(id_)
        if self._persister.error and not persisted:
            await self._persister.flush()  # Allocate nothing until the disk accepts writes again.
        try:
            address = await self._retry_until_ready(attempt, timeout_s)
        finally:
            self._allocator.cancel(id_)
            self._notify()  # Other callers may wait on the same id, and more space may be needed.
        if address is None or address in persisted:
            return address
        self._unpersisted.add(address)
        try:
            await self._persister.flush()
        except StateError:
            self._allocator.release(id_, clock.now(), address)
            raise
        self._unpersisted.discard(address)
        self._lost.pop(id_, None)
        self._exhausted_subnet = None
        # The address was released concurrently, unless another peer holds it for the same service.
        if address not in self.lookup(id_) and not is_service(id_):
            return await self._acquire(id_, attempt, timeout_s)
        return address

    async def _handle_rpc(self, call: Question) -> bytes:
        request = parse_request(call.payload)
        if isinstance(request, AddressRequest):
            await self._release_if_abandoned(request.address)
        response = self._allocator.handle_request(call.peer, request, clock.now())
        self._notify()
        await self._persister.flush()
        return pack_response(response, self.mesh.name)

    async def _send_request(self, peer: PeerName, request: IpamRequest) -> None:
        response = None
        timeout_s = RPC_TIMEOUT_S + RPC_RESPONSE_TIMES * self._allocator.formation.response_s
        try:
            payload = await self.mesh.ask(peer, TOPIC, pack_request(request), timeout_s=timeout_s)
            self._reclaimer.record_participation(peer, participates=True)
            parsed = parse_response(payload, peer)
            response = None if has_forged(parsed.transfer or OwnerMap()) else parsed
        except DeliveryError as error:
            participates = error.code != DeliveryError.NO_HANDLER
            self._reclaimer.record_participation(peer, participates=participates)
        except MalformedError:
            pass  # A later release may extend the response. Treat it as no response.
        self._allocator.handle_response(peer, request, response, clock.now())
        self._notify()

    def _notify(self) -> None:
        if self.ipv6_range is not None:
            self._update_twins(self.ranges)
        self._wakeup.set()
        self._reclaimer.has_news.set()
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def _watch_events(self) -> None:
        async for event in watch_events(self.mesh, LinkRefused, *_EVENTS):
            if event is None or (isinstance(event, ChannelChanged) and event.channel == BOOK):
                self._merge_channel()
                await asyncio.sleep(0)  # Queued events arrive without a suspension.
            elif isinstance(event, LinkRefused):
                if event.outbound and not self.ranges:
                    self._wakeup.set()
            elif not isinstance(event, ChannelChanged):
                self._notify()

    def _merge_channel(self) -> None:
        self._allocator.ownership.learn(read_owners(self._channel))
        self._notify()

    def _merge_hidden(self, value: OwnerMap) -> None:
        # Records that a forged one hides do not change the value, so they cause no event.
        if has_forged(value):
            self._merge_channel()

    async def _drive(self) -> None:
        """Drive the sans-IO IP allocator: run its timers, persist changes, then send messages."""
        allocator = self._allocator
        while not self._has_left:
            self._wakeup.clear()
            now = clock.now()
            self._describe_mesh()
            allocator.handle_timer(now)
            has_delta = allocator.ownership.pending_delta is not None
            try:
                await self._persister.flush()
            except MeshError:
                await asyncio.sleep(DISK_RETRY_S)
                continue
            if has_delta:
                self._notify()

            exhausted = self._exhausted_subnet
            if exhausted is not None and allocator.ownership.count_free(exhausted):
                self._exhausted_subnet = None
            while allocator.requests:
                self._tasks.spawn(self._send_request(*allocator.requests.popleft()))
            while allocator.lost:
                self._report_loss(allocator.lost.popleft())

            deadline = allocator.next_deadline()
            formation = allocator.formation
            if formation.is_forming or formation.is_congested:  # No event marks the end of either.
                deadline = earliest(deadline, now + RPC_TIMEOUT_S + formation.response_s)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if deadline is None else deadline - clock.now()):
                    await self._wakeup.wait()

    def _describe_mesh(self) -> None:
        """Pass the current state of the mesh to the allocator."""
        allocator = self._allocator
        reachable = self.mesh.connected_peers()
        expects_peers = bool(reachable or allocator.ownership.has_owner or self.mesh.targets())
        allocator.set_peers(reachable, expects_peers=expects_peers)
        allocator.formation = self.mesh.get_formation()
        allocator.is_joining = self._is_joining()
        allocator.is_ephemeral = self.mesh.is_ephemeral

    def _report_loss(self, lost: Lost) -> None:
        if not is_service(lost.use.id):  # A service replaces its VIP automatically.
            self._lost[lost.use.id] = lost
        for stream in self._streams:
            stream.add([lost])

    async def _remove_peer(self, peer: PeerName) -> None:
        """Release a peer's addresses. Concurrent calls share their passes over the owner map."""
        self._to_remove.add(peer)
        try:
            async with self._removal_lock:
                if peer in self._to_remove:
                    await asyncio.sleep(0)
                    peers, self._to_remove = list(self._to_remove), set()
                    await self._remove_peers(peers)
        finally:
            self._to_remove.discard(peer)
        await self._persister.flush()

    async def _remove_peers(self, peers: list[PeerName]) -> None:
        forgers = list_forgers(self._channel)
        if any(self._reclaimer.is_former_member(peer) or peer in forgers for peer in peers):
            # The only record of the range that the peer initialised is deleted, or has been forged.
            if self.mesh.has_synced:
                await self._release_unknown()
            else:
                self._tasks.spawn(self._release_unknown())
        await self._reclaimer.preserve_transfers(peers)
        await self._reclaimer.release(peers)

    async def _release_unknown(self) -> None:
        """Release the addresses of unknown owner, once no record of theirs is about to arrive."""
        with contextlib.suppress(MeshError):  # The mesh has stopped.
            await self.mesh.wait_synced()
            await self._channel.wait_consistent()
            self._merge_channel()
            self._allocator.ownership.remove(None)

    async def _leave(self) -> None:
        # Otherwise this peer would ask its successor for the addresses in use here.
        self._has_left = True
        await self._remove_peer(self.mesh.name)


def _contains(range_: Network, subnet: Network) -> bool:
    return subnet[0] in range_ and subnet[-1] in range_
