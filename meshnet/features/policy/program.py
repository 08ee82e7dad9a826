"""Runs the node's policy enforcer in a program's namespace."""

from __future__ import annotations

import asyncio
import contextlib
import select
from collections.abc import Callable, Collection, Mapping
from functools import cache
from typing import Self

from meshnet.aio.record_store import RecordStore
from meshnet.aio.tasks import wait_first, wait_readable, watch_events
from meshnet.errors import TapError
from meshnet.events import ChannelChanged, MembersChanged, PeerReachable, PeerRemoved
from meshnet.features.endpoints import CHANNEL as ENDPOINTS
from meshnet.features.endpoints import EndpointTable
from meshnet.features.ipam import Addresses
from meshnet.features.policy import TOPIC
from meshnet.features.policy.binding.binder import Binder
from meshnet.features.policy.enforcer.enforcer import MAINTENANCE_INTERVAL_S, Enforcer
from meshnet.features.policy.enforcer.refusals import RefusalLog
from meshnet.features.policy.enforcer.secondary_ports import SecondaryPortFinder
from meshnet.features.policy.engine.engine import PolicyEngine
from meshnet.features.policy.facts import FactReader
from meshnet.features.policy.messages import Refusal, SettingsFact, Status
from meshnet.features.policy.model import Direction, Verdict
from meshnet.features.policy.responder import respond
from meshnet.ids import POLICIES, PeerName
from meshnet.linux.firewall.incremental.writer import explain_table_error


class ProgramEnforcer:
    """Enforces the policies that select a program, and answers `meshnet policy`'s queries."""

    def __init__(
        self, addresses: Addresses, device: str, egress_device: str, warn: Callable[[str], None]
    ) -> None:
        self._warn = cache(warn)  # Each warning appears once.
        self._addresses = addresses
        self._mesh = mesh = addresses.mesh
        networks = tuple(map(str, (*addresses.ranges, addresses.twins.network)))
        settings = SettingsFact(device, networks=networks, egress_interface=egress_device)
        self._engine = PolicyEngine(str(mesh.name), settings)
        self._reader = FactReader(mesh, settings)
        self._binder = Binder(
            mesh, (device,), lambda address: addresses.owner_of(addresses.twins.original(address))
        )
        self._store = RecordStore(mesh, POLICIES)
        self._endpoints = mesh.channel(ENDPOINTS.name, EndpointTable)
        self._hosts: set[PeerName] = set()
        self._lock = asyncio.Lock()
        self._stack = contextlib.AsyncExitStack()

    async def __aenter__(self) -> Self:
        self._enforcer = await asyncio.to_thread(
            lambda: Enforcer(self._engine, RefusalLog(None), SecondaryPortFinder())
        )
        mesh, addresses = self._mesh, self._addresses
        await self._stack.enter_async_context(self._store)
        await self._stack.enter_async_context(
            mesh.answer(TOPIC, lambda call: respond(mesh, self, addresses, call.payload))
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def run(self) -> None:
        """Call `enforce` after each change of the policies or the endpoints, until cancelled."""
        changed = asyncio.Event()

        async def watch() -> None:
            kinds = ChannelChanged, MembersChanged, PeerReachable, PeerRemoved
            async for _ in watch_events(self._mesh, *kinds):
                changed.set()

        async def follow() -> None:
            while True:
                changed.clear()
                await self.enforce()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(changed.wait(), MAINTENANCE_INTERVAL_S)

        async def maintain() -> None:
            while True:
                await asyncio.sleep(MAINTENANCE_INTERVAL_S)
                await self._call(self._enforcer.maintain)

        async def restore() -> None:
            # libuv stops watching a socket that has overflowed (see `monitor.ChangeSocket`).
            with select.epoll() as poll:
                poll.register(self._enforcer.writer, select.EPOLLIN)
                while True:
                    await wait_readable([poll.fileno()])
                    await self._call(self._restore)

        await wait_first(watch(), follow(), maintain(), restore())

    async def load(self) -> None:
        """Like `enforce`, but not atomically, which is safe until the program has an address."""
        self._enforcer.writer.may_split = True
        await self.enforce()
        async with self._lock:
            self._enforcer.writer.may_split = False

    async def enforce(self) -> None:
        """Put the policies in force. Raises TapError if that fails, and one selects the program."""
        await self.commit()
        await self._call(self._check_in_force)

    def _restore(self) -> None:
        self._enforcer.restore()
        self._check_in_force()

    def _check_in_force(self) -> None:
        engine, enforcer = self._engine, self._enforcer
        error = engine.table_error or enforcer.writer.errors.get(engine.compiler.filter.id)
        if error and enforcer.status.isolated:
            reason = explain_table_error(error)
            raise TapError(f"the program cannot enforce a policy that selects it, as {reason}")
        if error := enforcer.writer.errors.get(engine.compiler.bindings.device_table.id):
            reason = explain_table_error(error)
            self._warn(f"other members can pose as any address to the program, as {reason}")

    async def commit(self) -> Status:
        await self._store.wait_merged()
        await self._endpoints.wait_consistent()
        async with self._lock:
            reader, table = self._reader, self._endpoints.value
            if not (self._store.records or self._enforcer.status.policies):
                return Status()
            facts = [*reader.read_policies(self._store.records), *reader.read_nicknames()]
            previous, self._hosts = self._hosts, set(table.hosts())
            for host in previous | self._hosts:
                facts += reader.read_endpoints(table, host)
            await self._binder.update(self._store.records, reader.slots)
            facts += reader.read_bindings(self._binder)
            for fact in facts:
                self._engine.handle_fact(*fact)
            if facts:
                await asyncio.to_thread(self._enforcer.commit)
            if not self._enforcer.status.error:
                self._binder.move_pins()
            return self._enforcer.status

    async def judge(
        self, direction: Direction, source: str, destination: str, protocol: str, port: int
    ) -> Verdict:
        flow = source, destination, protocol, port
        return await self._call(lambda: self._enforcer.judge(direction, *flow))

    async def list_refusals(self) -> list[Refusal]:
        return await self._call(self._enforcer.list_refusals)

    def list_disputes(self) -> Mapping[PeerName, Collection[bytes]]:
        return self._binder.list_unusable()

    async def list_subjects(self) -> dict[str, list[str]]:
        return await self._call(self._engine.list_subjects)

    async def _call[T](self, function: Callable[[], T]) -> T:
        async with self._lock:
            return await asyncio.to_thread(function)
