"""`Balancer`: keeps the host's kernel in line with the directory of services."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Collection, Iterator
from ipaddress import ip_address
from typing import NamedTuple, NoReturn, Self

from meshnet.aio import clock
from meshnet.aio.shield import call_in_thread
from meshnet.aio.tasks import Tasks, wait_readable, watch_events
from meshnet.errors import MeshError, TapError, reason_of
from meshnet.events import ChannelChanged, PeerRemoved
from meshnet.feature import Node
from meshnet.features.attach import provide_ports
from meshnet.features.endpoints import CHANNEL as ENDPOINTS
from meshnet.features.endpoints import get_catalog
from meshnet.features.firewall import provide_firewall
from meshnet.features.ipam import service_of
from meshnet.features.policy import provide_policy
from meshnet.features.services.balancer import has_tables, published, rules
from meshnet.features.services.balancer.compiler import Compiler, Publication
from meshnet.features.services.balancer.flow_cleaner import FlowCleaner
from meshnet.features.services.balancer.flows import Invalidation
from meshnet.features.services.balancer.host import BalancerHost, Obstacle
from meshnet.features.services.model import ServiceId
from meshnet.ids import Address, Interface, Network
from meshnet.linux import kernel
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.incremental.snapshot import TableSnapshots
from meshnet.linux.firewall.incremental.writer import ModelWriter
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.service_rules import HAIRPIN_SET, get_hairpin_table_id
from meshnet.linux.firewall.tables import IP_FAMILIES
from meshnet.troubles import Trouble
from meshnet.wire.packets import VIP_MAC
lazy from meshnet.features.services.library import Services

# No event reports a new listener on a published port, or the end of a grace period.
_POLL_INTERVAL_S = 2.0
# The table outlasts the last service by this time, to reset its active connections.
_LINGER_S = 2.0
# Compiling yields to the event loop, which forwards frames, after this time.
_SLICE_S = 0.001
# A host that has just joined needs a moment to allocate its address.
_TROUBLE_GRACE_S = 2.0
# Twice what a node waits for its first peer. Only a stalled balancer takes longer.
_FIRST_PASS_TIMEOUT_S = 5.0
_PROTOCOL_NAMES = {number: name for name, number in rules.PROTOCOLS.items()}


class Balancer:
    """Balances the connections of one host and its containers, as an async context manager.

    The rules stay in the kernel after the exit, and until a later run has loaded its directory.
    """

    def __init__(self, node: Node, services: Services) -> None:
        self.write_error = ""
        """Why the last pass could not write the table, or ""."""
        self._node = node
        self._mesh = node.mesh
        self._services = services
        self._can_balance: bool | None = None if node.mesh.interface else True
        """None until a pass has had a service to balance. If False, DNS answers with backends."""
        self._compiler = Compiler(services.directory, self._mesh.name, self._mesh.interface)
        self._writer: ModelWriter | None = None
        self._inheritance: Inheritance | None = None
        self._addresses: tuple[Interface, ...] = ()
        self._obstacle: Obstacle | None = None
        self._policy_troubles: list[Trouble] = []
        self._changed: set[ServiceId] = set()
        self._others = published.OtherHosts(services.endpoints)
        self._rejections = RejectionReader(self._compiler.table.id)
        self._polled_at = -math.inf
        self._polled_ports: list[object] = []
        self._unneeded_at = -math.inf
        """When the table may go, if there is no service by then."""
        self._is_in_use = False
        self._waiters: list[asyncio.Event] = []
        self._wakeup = asyncio.Event()
        self._stack = contextlib.AsyncExitStack()

    async def __aenter__(self) -> Self:
        if self._mesh.interface:
            await self._open(self._mesh.interface)
        tasks = Tasks("services")
        self._stack.push_async_callback(tasks.cancel_all)
        tasks.spawn(self._report_first_pass())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def _open(self, interface: str) -> None:
        firewall = await self._node.shared(provide_firewall).start()
        ports = await self._node.shared(provide_ports).start()
        ipam = await self._node.shared(service_of).start()
        self._host = BalancerHost(firewall, ports, ipam)
        self._conflicts = published.PortConflicts(ports, self._mesh.state)
        self._cleaner = FlowCleaner(
            self._compiler, self._services.endpoints, self._host.list_local_addresses
        )
        if has_tables(interface):
            self._inheritance = found = await asyncio.to_thread(read_inheritance, interface)
            self._host.resume(found.hairpin_ports, has_published_ports=found.has_published_ports)
        await self._conflicts.load(self._inheritance.published if self._inheritance else None)
        self._stack.enter_context(firewall.on_applied.subscribe(self._wakeup.set))
        self._mesh.set_neighbours(self._find_mac)
        self._stack.callback(self._stop_proxying)
        self._stack.callback(self._reserve_ports)

    async def _report_first_pass(self) -> None:
        try:
            await asyncio.wait_for(self.wait_applied(), _FIRST_PASS_TIMEOUT_S)
        except TimeoutError:  # An earlier run's rules are still in force.
            get_catalog(self._mesh).set_balancing(not self.error)
        else:
            get_catalog(self._mesh).set_balancing(self._can_balance)

    @property
    def error(self) -> str:
        """Why this host cannot balance, and the remedy; "" if it can, or has nothing to balance."""
        if self._obstacle is None:
            return ""
        return f"{self._obstacle.reason}: {self._obstacle.advice}"

    async def run(self) -> NoReturn:
        """Apply each change of the services and of the host, until cancelled."""
        if not self._mesh.interface:
            await asyncio.Event().wait()
        await self._wait_until_loaded()
        with contextlib.suppress(OSError, MeshError):  # The ports' reconciler retries and reports.
            await self._host.ports.sync()
        self._changed.update(self._services.directory.services, self._compiler.list_services())
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch_services())
            tasks.create_task(self._watch_hosts())
            tasks.create_task(self._watch_policy())
            tasks.create_task(self._cleaner.run())
            while True:
                self._wakeup.clear()
                waiters = list(self._waiters)
                if await self._reconcile():
                    for waiter in waiters:
                        waiter.set()
                await self._wait_for_change()
        raise AssertionError("the loop never ends")

    async def wait_applied(self) -> None:
        """Wait until the directory's current state is in force, or `error` says why it is not."""
        if self._mesh.interface:
            self._waiters.append(waiter := asyncio.Event())
            self._wakeup.set()
            try:
                await waiter.wait()
            finally:
                self._waiters.remove(waiter)

    async def collect_rejections(self) -> dict[Rejection, int]:
        """Return the number of packets to VIPs that this host has rejected since the last call."""
        if not self._is_in_use:
            return {}
        overlay = [each.network for each in self._addresses]
        return await asyncio.to_thread(self._rejections.collect, overlay)

    def report(self) -> dict[str, object]:
        """Return the balancer's part of the node's report."""
        return {
            "error": self.error,
            "frontends": len(self._compiler.frontends),
            "deleted_flows": self._cleaner.deleted if self._mesh.interface else 0,
        }

    def troubles(self) -> Iterator[Trouble]:
        """Yield the health warnings about this host's balancing."""
        if not self._mesh.interface:
            return
        if self._obstacle is not None:
            reason, advice, command = self._obstacle
            text = f"this host cannot balance services, so its DNS gives their backends: {reason}"
            yield Trouble(
                "services-not-balanced",
                text,
                advice=advice,
                command=command,
                lasts_s=_TROUBLE_GRACE_S,
            )
        if reason := self._cleaner.error:
            text = f"UDP flows stay with a service's former backends, as conntrack fails: {reason}"
            advice, command = kernel.CTNETLINK.remedy
            yield Trouble("service-flows-stale", text, advice=advice, command=command)
        yield from self._conflicts.iter_troubles()
        yield from self._policy_troubles

    def _find_mac(self, address: Address) -> bytes | None:
        """Return the MAC address with which the node answers ARP and ND for an address."""
        packed = address.packed
        if self._inheritance is not None:
            is_vip = packed in self._inheritance.vips
        else:
            is_vip = self._compiler.table.has_element(f"vips{address.version}", packed)
        return VIP_MAC if is_vip else self._services.endpoints.mac_of(address)

    def _reserve_ports(self) -> None:
        """Keep the published ports from later sockets, even if the exit removes the rules."""
        ports = self._conflicts.reserved, self._conflicts.taken_on_loopback
        self._host.firewall.leave_behind(rules.build_reservation(self._mesh.interface, *ports))

    def _stop_proxying(self) -> None:
        with contextlib.suppress(MeshError):  # The mesh has already stopped.
            self._mesh.set_neighbours(self._services.endpoints.mac_of)

    async def _wait_until_loaded(self) -> None:
        """Wait for the directory, and meanwhile restore an earlier run's table after a flush."""

        async def keep_table() -> None:
            with contextlib.suppress(OSError):  # The first write reports the cause.
                snapshots = await call_in_thread(lambda: TableSnapshots([self._compiler.table.id]))
                with contextlib.closing(snapshots):
                    while True:
                        await wait_readable([snapshots.fileno()])
                        await call_in_thread(snapshots.restore)

        async with asyncio.TaskGroup() as tasks:
            keeper = tasks.create_task(keep_table()) if self._inheritance is not None else None
            await self._services.loaded.wait()
            if keeper is not None:
                keeper.cancel()

    async def _wait_for_change(self) -> None:
        """Wait for a wakeup, for an nftables transaction, or for the next poll."""
        loop, is_in_use = asyncio.get_running_loop(), self._is_in_use
        with contextlib.ExitStack() as stack, contextlib.suppress(TimeoutError):
            if self._writer is not None and is_in_use:
                loop.add_reader(self._writer.fileno(), self._wakeup.set)
                stack.callback(loop.remove_reader, self._writer.fileno())
            async with asyncio.timeout(_POLL_INTERVAL_S if is_in_use else None):
                await self._wakeup.wait()

    async def _watch_services(self) -> None:
        async for ids in self._services.changes():
            self._changed |= ids
            self._wakeup.set()

    async def _watch_hosts(self) -> None:
        """Poll immediately if a host's record has changed, as it may list a taken port."""
        async for event in watch_events(self._mesh, ChannelChanged, PeerRemoved):
            if not isinstance(event, ChannelChanged):
                self._others.invalidate(())
            elif (
                event.channel == ENDPOINTS
                and self._polled_ports
                and self._others.invalidate(change.host for change in event.changes)
            ):
                self._polled_at = -math.inf
                self._wakeup.set()

    async def _watch_policy(self) -> NoReturn:
        policy = await self._node.shared(provide_policy).started()
        while True:
            is_relevant = policy.has_policies and self._compiler.table.list_elements("hosts")
            publications = self._list_publications() if is_relevant else []
            # The policy reports a slow enforcer itself, and the balancer must go on meanwhile.
            with contextlib.suppress(TapError):
                self._policy_troubles = await published.find_policy_troubles(
                    policy, publications, self._host.list_local_addresses()
                )
            await asyncio.sleep(_POLL_INTERVAL_S)

    def _list_publications(self) -> list[Publication]:
        return [each for own in self._compiler.publications.values() for each in own]

    async def _reconcile(self) -> bool:
        """Apply the current state; return False if that must wait for the firewall's next pass."""
        compiler, host = self._compiler, self._host
        if compiler.frontends or self._inheritance is not None:
            self._unneeded_at = clock.now() + _LINGER_S
        has_services = bool(self._services.directory.services)
        is_needed = self._is_in_use = has_services or clock.now() < self._unneeded_at
        await self._set_addresses(host.addresses if is_needed else ())
        await self._compile()
        if is_needed:
            has_ports = bool(compiler.publications)
            is_ready = await host.prepare(compiler.local_backends, has_published_ports=has_ports)
            if not is_ready or host.addresses != self._addresses:
                return False
        await self._describe_host()
        error = self.write_error = await self._write()
        if not is_needed:
            await host.release()
        self._obstacle = host.find_obstacle(error) if has_services else None
        self._set_can_balance(self._obstacle is None if has_services else None)
        return True

    async def _set_addresses(self, addresses: tuple[Interface, ...]) -> None:
        if addresses != self._addresses:
            self._addresses = addresses
            self._changed |= self._compiler.set_addresses(addresses)
            if self._inheritance is None and not self._compiler.frontends:
                await self._write()  # Netlink fills an empty table three times as fast as `nft`.

    async def _compile(self) -> None:
        changed, self._changed = self._changed, set()
        yield_at = clock.now() + _SLICE_S
        for id_ in changed:
            self._compiler.compile(id_, now := clock.now())
            if now >= yield_at:
                await asyncio.sleep(0)
                yield_at = clock.now() + _SLICE_S
        self._compiler.expire(clock.now())

    async def _describe_host(self) -> None:
        """Update the sets that depend on this host and on the other hosts' records."""
        compiler, publications = self._compiler, self._list_publications()
        compiler.set_elements("via_host", self._host.list_via_host(compiler.local_backends))
        ports: list[object] = [each.port for each in publications]
        if ports == self._polled_ports and clock.now() < self._polled_at + _POLL_INTERVAL_S / 2:
            return
        self._polled_ports, self._polled_at = ports, clock.now()
        conflicts, others = self._conflicts, self._others
        await conflicts.update(publications, self._host.list_local_addresses())
        await conflicts.announce(self._services.endpoints)
        await others.update(is_needed=bool(ports))
        was_taken = compiler.table.list_elements("taken")
        for key in [key for key in compiler.invalidation.removed if key in was_taken]:
            del compiler.invalidation.removed[key]  # The flows belong to the port's other user.
        changed = compiler.set_elements("taken", conflicts.taken)
        changed |= compiler.set_elements("taken_at", conflicts.taken_on_loopback | others.taken)
        for key in changed:
            compiler.invalidation.add_frontend(key)
        for name, keys in conflicts.reserved.items():
            compiler.set_elements(name, keys)
        compiler.invalidation.hints |= compiler.set_elements("hosts", others.addresses)

    async def _write(self) -> str:
        """Write the table, and have conntrack follow it; return the reason for a failure, or ""."""
        compiler, is_inherited = self._compiler, self._inheritance is not None
        if self._inheritance is not None:
            self._take_over(self._inheritance)
        try:
            if self._writer is None:
                self._writer = ModelWriter([compiler.table, *compiler.timeouts])
                self._stack.callback(self._writer.close)
                self._writer.keep_existing(compiler.timeouts)
            writer, replacements = self._writer, self._writer.replacements[compiler.table.id]
            await call_in_thread(lambda: _write_and_repair(writer))
        except OSError as error:
            return reason_of(error)
        if compiler.table.id in writer.errors:
            return writer.errors[compiler.table.id]
        invalidation, compiler.invalidation = compiler.invalidation, Invalidation()
        if writer.replacements[compiler.table.id] != replacements:
            # Flows may have begun, or passed untranslated, without the rules.
            invalidation.has_lapsed = not is_inherited and bool(compiler.frontends)
            for key in compiler.frontends:
                invalidation.add_frontend(key)
        self._cleaner.submit(invalidation)
        return ""

    def _take_over(self, inheritance: Inheritance) -> None:
        """Treat the services that were removed while the node was stopped as just removed."""
        compiler, self._inheritance = self._compiler, None
        for key in inheritance.backends.keys() - compiler.frontends.keys():
            compiler.invalidation.removed[key] = inheritance.backends[key]
            compiler.invalidation.add_frontend(key)
        for vip in inheritance.vips:
            if not compiler.table.has_element(f"vips{rules.get_suffix(vip)}", vip):
                compiler.retire(vip, clock.now())
        for backend in inheritance.remote_published:
            compiler.keep_marking(backend, clock.now())

    def _set_can_balance(self, can_balance: bool | None) -> None:
        if can_balance != self._can_balance:
            self._can_balance = can_balance
            get_catalog(self._mesh).set_balancing(can_balance)


def _write_and_repair(writer: ModelWriter) -> None:
    writer.write()
    if writer.check():
        writer.write()


class Inheritance(NamedTuple):
    """An earlier run's state. ``backends`` holds the packed addresses by frontend key."""

    vips: frozenset[bytes]
    backends: dict[bytes, set[bytes]]
    hairpin_ports: frozenset[str]
    has_published_ports: bool
    remote_published: frozenset[bytes]
    published: frozenset[bytes]
    """The keys of the frontends with backends whose port nothing else on the host has taken."""


def read_inheritance(interface: str) -> Inheritance:
    """Read the balancer's state from the kernel. A missing or unreadable set counts as empty."""
    table = rules.get_table_id(interface)
    backends: dict[bytes, set[bytes]] = {}
    taken = _read(table, "taken")
    for name in rules.BACKEND_MAPS:
        for key, data in _read(table, name).items():
            if (frontend := key[: -rules.SLOT.size]) not in taken:
                backends.setdefault(frontend, set()).add(data[: -rules.TARGET_PORT.size])
    pairs = _read(get_hairpin_table_id(interface), HAIRPIN_SET)
    return Inheritance(
        frozenset((*_read(table, "vips4"), *_read(table, "vips6"))),
        backends,
        frozenset(pair.partition(b"\0")[0].decode() for pair in pairs),
        bool(_read(table, "published_backends")),
        frozenset(_read(table, "remote_published")),
        frozenset(key for key in backends if key[-rules.PORT.size :] not in taken),
    )


def _read(table: TableId, name: str) -> dict[bytes, bytes]:
    with contextlib.suppress(OSError):
        return nftables.read_elements(table, name)
    return {}


class Rejection(NamedTuple):
    """A client, which is "" outside the overlay, and a VIP's port that has no backend."""

    client: str
    vip: str
    protocol: str
    port: int


class RejectionReader:
    """Turns the counters of the table's ``rejected`` sets into increments."""

    def __init__(self, table: TableId) -> None:
        self._table = table
        self._counters: dict[bytes, tuple[int, float]] = {}
        """The packet count and the remaining lifetime of each element, as last read."""

    def collect(self, overlay: Collection[Network]) -> dict[Rejection, int]:
        """Return the packets that were rejected since the last call. It blocks on netlink."""
        counters: dict[bytes, tuple[int, float]] = {}
        for version in IP_FAMILIES:
            with contextlib.suppress(OSError):  # The balancer reports a missing table.
                counters |= nftables.read_element_counters(self._table, f"rejected{version}")
        found: Counter[Rejection] = Counter()
        for key, (packets, lifetime_s) in counters.items():
            known, known_lifetime_s = self._counters.get(key, (0, 0.0))
            if packets > known:
                found[_parse_key(key, overlay)] += packets - known
            elif packets < known or lifetime_s > known_lifetime_s:  # The element was recreated.
                found[_parse_key(key, overlay)] += packets
        self._counters = counters
        return found


def _parse_key(key: bytes, overlay: Collection[Network]) -> Rejection:
    size = (len(key) - rules.PORT.size) // 2
    client, vip = ip_address(key[:size]), ip_address(key[size : 2 * size])
    protocol, port = rules.PORT.unpack_from(key, 2 * size)
    is_inside = any(client in network for network in overlay)
    return Rejection(str(client) if is_inside else "", str(vip), _PROTOCOL_NAMES[protocol], port)
