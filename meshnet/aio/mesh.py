"""`Mesh`, the library's entry point: runs one peer inside an asyncio program."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn, Self, TypeVar, overload
from weakref import WeakKeyDictionary

from meshnet.aio import clock
from meshnet.aio.advertiser import Advertiser
from meshnet.aio.channel_ids import build_channel_id, check_crdt_class
from meshnet.aio.config import MeshConfig, check_config, merge_reload, parse_peer, parse_peers
from meshnet.aio.driver.driver import Driver
from meshnet.aio.engine_config import PskCache, build_engine_config, compute_advertised
from meshnet.aio.event_log import EventLog
from meshnet.aio.event_streams import EventStreams
from meshnet.aio.host_interface import NOT_STARTED
from meshnet.aio.loop_check import require_own_loop
from meshnet.aio.members.interface import MemberInterface
from meshnet.aio.messaging import MessageRouter, Reader, check_peer_name
from meshnet.aio.net.route_lookup import is_local_host, set_fwmark
from meshnet.aio.net.sockets import listen
from meshnet.aio.net.udp import UdpSocket
from meshnet.aio.persistence.journal import read_journal
from meshnet.aio.persistence.state import PersistedState, connect_persisted
from meshnet.aio.pings import PendingPings
from meshnet.aio.reaper import Reaper
from meshnet.aio.removal_hooks import RemovalHooks
from meshnet.aio.reports import build_data_path_report, build_fast_path_report, build_report
from meshnet.aio.shield import wait_shielded
from meshnet.aio.state_waits import StateWaits, poll_until
from meshnet.aio.troubles import Troubles
from meshnet.core.engine.engine import Engine
from meshnet.core.engine.event_counters import EventCounts
from meshnet.core.gossip.channels.manager import LatticeT
from meshnet.crdt.base import Lattice
from meshnet.errors import ConfigError, LocalProtocolError
from meshnet.events import (
    ChannelEvent,
    ChannelFound,
    Event,
    LinkLost,
    MeshEvent,
    MessageAnswered,
    MessageReceived,
    ProbeAnswered,
    StateSynced,
    TroubleBegan,
    TroubleEnded,
)
from meshnet.ids import ChannelId, PeerName, join_host_port
from meshnet.ports import FastPath, FramePort, Offload, StatePort
from meshnet.troubles import Trouble

if TYPE_CHECKING:
    import socket

    from meshnet.aio.channel import Channel
    from meshnet.aio.members.service import Members
    from meshnet.aio.rpc import Answer, Handler
    from meshnet.aio.workers.pool import Process, StartWorker, WorkerPool
    from meshnet.core.discovery.target import TargetHistory
    from meshnet.core.engine.config import EngineConfig
    from meshnet.core.fastpath.handover import FastPathHandover, HeldTunnel
    from meshnet.report import (
        ConnectionReport,
        Explanation,
        Report,
        RouteNote,
        TargetReport,
    )

EventT = TypeVar("EventT", bound=MeshEvent)

_log = logging.getLogger("meshnet")
# Leave log handling to the application.
_log.addHandler(logging.NullHandler())

# The generation at which each state was last started. Monotonic counters are seeded from it, so a
# generation must not be used twice.
_started_generations: WeakKeyDictionary[StatePort, int] = WeakKeyDictionary()


@require_own_loop
class Mesh(MemberInterface):
    """One peer of the overlay: maintains links and sessions, and forwards the frames of ``port``.

    Use it as an async context manager, or call `start` and `stop`. Without ``state``, each start
    generates a new identity and nothing is persisted. The caller closes ``port`` and ``state``,
    and reopens the state for each start. Entering raises ListenError if the address cannot be
    bound, and LocalProtocolError if the mesh is running or the state was already used for a start.

        async with Mesh(MeshConfig(peers=["host-b"])) as mesh:
            await mesh.wait_connected()
            [peer] = mesh.find_peers("host-b")
            await mesh.send(peer, "greetings", b"hello")
    """

    def __init__(
        self,
        config: MeshConfig | None = None,
        port: FramePort | None = None,
        state: StatePort | None = None,
    ) -> None:
        self.config = check_config(config) if config is not None else MeshConfig()
        if state is not None and not hasattr(state, "identity_seed"):
            raise ConfigError(f"invalid state {state!r}: expected FileState(DIRECTORY)")
        if port is not None and not hasattr(port, "read_frames"):
            raise ConfigError(f"invalid frame port {port!r}; the state is the third argument")
        super().__init__(port)
        self._state = state
        self._persisted: PersistedState | None = None
        self._stopping: asyncio.Future[None] | None = None
        self._udp: UdpSocket | None = None
        self._workers: WorkerPool | None = None
        self._removal_hooks: RemovalHooks | None = None
        self._reaper: Reaper | None = None
        self._listen = ("", 0)
        self._settings: EngineConfig | None = None
        self._inherited: dict[str, object] = {}
        self.no_fast_path = "it was not requested"
        """The reason why no fast path is in use; empty after `use_fast_path`."""
        self.inherited_fast_path: FastPathHandover | None = None
        """The result of a predecessor's `hand_over_fast_path`, until a fast path adopts it."""
        self.socket_mark = 0
        """The fwmark (SO_MARK) on underlay packets, for policy routing. Set it before starting."""
        self.capabilities = 0
        """The capability bits that this peer announces in its record. Set them before starting."""
        self.route_notes: list[RouteNote] = []
        """Notes on the host's routes, included in `report` and `explain`."""
        self._changed = asyncio.Event()
        self._log = EventLog(clock.now)
        self._counts = EventCounts()
        self.troubles = Troubles(self._on_trouble)
        """The registry of health warnings, to which features add their own."""
        self._advertiser = Advertiser(self, self.troubles)
        self._pings = PendingPings()
        self._channels: dict[ChannelId, Channel[Any]] = {}
        self.sync_timeout_s = 5.0
        """How long updates wait for the initial sync, and `stop` and `leave` for replication. 0
        disables these waits. Set it before starting."""
        self._waits = self._create_waits()
        self._router: MessageRouter | None = None
        self._events: EventStreams | None = None
        self.psk_cache = PskCache()
        """The keys derived from passwords. Replace it with a filled cache for a faster start."""

    def _create_waits(self) -> StateWaits:
        channels = self._channels.values()
        return StateWaits(lambda: self._running_engine, self._drain, channels, self.sync_timeout_s)

    def inherit_identity(self, earlier: Mesh) -> None:
        """Make the next start a restart of the stopped ``earlier``, which keeps its admission.

        Raises LocalProtocolError if ``earlier`` has not run, or if this mesh has a state.
        """
        if (old := earlier._settings) is None or earlier._engine or self._state is not None:
            raise LocalProtocolError("only a mesh without a state can succeed a stopped one")
        same = {"identity": old.identity, "incarnation": old.incarnation}
        self._inherited = same | {"generation": old.generation + 1}

    async def start(self) -> Self:
        """Start the peer without an ``async with`` block, as in a notebook. Call `stop` later.

        mesh = await Mesh(MeshConfig(peers=["host-b"])).start()
        """
        return await self.__aenter__()

    async def stop(self) -> None:
        """Shut the peer down gracefully. Does nothing if the peer is not running.

        A peer that has updated a channel first waits as `wait_replicated` does, while another peer
        is reachable and for at most `sync_timeout_s`. It logs a warning if that fails.
        """
        await self.__aexit__(None, None, None)

    async def __aenter__(self) -> Self:
        if self._driver is not None:
            raise LocalProtocolError("the mesh is already started; create another Mesh instead")
        config, state = self.config, self._state
        if state is not None and _started_generations.get(state) == state.generation:
            raise LocalProtocolError(
                "a mesh was already started on this state; close and reopen the state first"
            )
        listener, udp = listen(*config.listen_address(), mark=self.socket_mark)
        udp.use_offloads(Offload if config.offloads is None else config.offloads)
        self._udp, self._waits = udp, self._create_waits()
        self._loop = asyncio.get_running_loop()
        try:
            psks = await self.psk_cache.derive(config)
            self._listen = listener.getsockname()[:2]
            settings = build_engine_config(config, state, psks, self._listen, self.capabilities)
            settings = self._settings = settings.replaced(**self._inherited)
            self._inherited = {}  # No two starts may share a generation.
            journal, records = await read_journal(self._state)
            self._engine = Engine(settings, os.urandom, clock.now(), is_local_host=is_local_host)
            self._router = MessageRouter(self._engine.unicast, self._drain)
            self._engine.load(records, clock.now())
            await self._restore_owner(config, state)
            for peer in config.peers:
                self._engine.connect(*parse_peer(peer), clock.now())
            unusable = connect_persisted(state, self._engine) if state is not None else []
            self._driver = Driver(self._engine, listener, udp, self._port, journal, self._on_event)
            if state is not None:
                _started_generations[state] = state.generation
            await self._driver.start()
            self.troubles.start(self._engine, udp, self._port)
        except BaseException:
            await self._stop_members()
            self._driver = self._engine = self._loop = None
            listener.close()
            udp.close()
            raise
        if state is not None:
            # Create this last: it writes in a thread, and the caller closes the state if startup
            # fails.
            self._persisted = PersistedState(state, self._engine, unusable)
            self.troubles.follow("mesh.kept", self._persisted.troubles)
        self._advertiser.start(config.advertise, self._listen)
        lease_s = config.ephemeral_lease_s
        self._reaper = Reaper(
            self._engine, lease_s, lambda: self._hooks, lambda: self._members, self._drain
        )
        self.troubles.follow("mesh.releases", self._reaper.tracker.find_troubles)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Stop the peer gracefully, deferring cancellation for up to 1 s plus disk writes."""
        if self._driver is None:
            return
        if self._stopping is None:
            self._stopping = asyncio.ensure_future(self._stop(self._driver))
        await wait_shielded(self._stopping, self._waits.abort_handover)

    async def _stop(self, driver: Driver) -> None:
        try:
            await self._close(driver)
        finally:
            self._driver = self._engine = self._stopping = self._loop = None
            self._wake_waiters(driver)

    async def _close(self, driver: Driver) -> None:
        self._advertiser.stop()
        if self._reaper is not None:
            self._reaper.stop()
            self._reaper = None
        workers, self._workers = self._workers, None
        try:
            try:
                if self._removal_hooks is not None:
                    await self._removal_hooks.stop()
                await self._waits.hand_over()
                if driver.fast_path_io is not None:
                    await driver.fast_path_io.stop()
                if workers is not None:
                    await workers.stop()
            finally:
                await driver.stop()
        finally:
            await self._stop_members()
            if self._persisted is not None:
                await self._persisted.stop()

    def _wake_waiters(self, driver: Driver) -> None:
        if not driver.failure.done():
            driver.failure.set_result(LocalProtocolError(NOT_STARTED))
        self._changed.set()
        self._waits.wake()
        self.troubles.stop()
        if self._events is not None:
            self._events.close()
            self._events = None
        if self._router is not None:
            self._router.close()
        for channel in self._channels.values():
            channel.end()
        self._channels.clear()
        self._pings.close()
        self._removal_hooks = None

    async def reload(self, config: MeshConfig) -> list[str]:
        """Apply a new configuration, and return the changed settings that need a restart.

        ``password``, ``psk``, ``also_accept``, ``advertise``, ``trusted_subnets`` and ``peers``
        apply immediately, as do a first ``owner`` and a ``token``. Omitted peers are dropped as
        by `forget`; other connections stay up.
        """
        old = self.config
        config, needs_restart = merge_reload(old, check_config(config), self._owner_key)
        psks = await self.psk_cache.derive(config)
        engine = self._running_engine
        await self._reload_owner(config)
        engine.set_psks(psks, clock.now())
        if config.trusted_subnets != old.trusted_subnets:
            engine.set_trusted_subnets(config.subnets(), clock.now())
        old_peers, new_peers = parse_peers(old.peers), parse_peers(config.peers)
        for address in new_peers:
            if address not in old_peers:
                engine.connect(*address, clock.now())
        for address in old_peers:
            if address not in new_peers:
                engine.forget(*address, clock.now())
                self._unpersist_target(address)
        self.config = config
        if config.advertise != old.advertise:
            engine.set_endpoints(compute_advertised(config, self._listen))
            self._advertiser.start(config.advertise, self._listen)
        self._drain()
        return needs_restart

    async def wait_failed(self) -> NoReturn:
        """Wait until the running mesh has a fatal error, and raise that error.

        Raises TapError if the frame port disappears, and LocalProtocolError if the mesh stops.
        """
        if self._driver is None:
            raise LocalProtocolError(NOT_STARTED)
        raise await asyncio.shield(self._driver.failure)

    @property
    def is_ready(self) -> bool:
        """True while the mesh is running and its frame port has not failed."""
        return self._driver is not None and not self._driver.failure.done()

    @property
    def name(self) -> PeerName:
        """This peer's name, which identifies it to other peers."""
        return self._running_engine.name

    @property
    def address(self) -> str:
        """The listening ``HOST:PORT``; other peers can dial it unless the host is a wildcard."""
        _ = self._running_engine
        return join_host_port(*self._listen)

    @property
    def state(self) -> StatePort | None:
        """The peer's persistent state store, in which features can open journals, or None."""
        return self._state

    def use_workers(self, count: int, start: StartWorker) -> None:
        """Spread frame forwarding over ``count`` processes, including this one.

        ``start`` launches one worker with its own queue of the frame port's device. Raises
        MeshError if a worker cannot be started, or if the mesh already has workers.
        """
        if self._workers is not None:
            raise LocalProtocolError("the mesh already has workers")
        from meshnet.aio.workers.pool import WorkerPool

        def start_marked(number: int, channel: socket.socket, udp: socket.socket) -> Process:
            set_fwmark(udp, self.socket_mark)
            return start(number, channel, udp)

        engine, drain = self._running_engine, self._drain
        assert self._driver is not None, "a running mesh has a driver"
        send, at = self._driver.frame_io.send_punted, self._listen
        self._workers = WorkerPool(engine, at, count, start_marked, drain, self.ping, send)
        self._workers.start()
        self.troubles.follow("mesh.workers", self._workers.troubles)

    def use_fast_path(
        self, port: FastPath, held: Sequence[HeldTunnel] = (), *, owns_port: bool = False
    ) -> None:
        """Offload forwarding to the kernel via ``port``, unencrypted only if both ends agree.

        ``held`` are the tunnels that ``port`` has adopted from `inherited_fast_path`. The caller
        closes ``port`` after the mesh has stopped, unless ``owns_port`` leaves that to the mesh.
        """
        from meshnet.aio.driver.fastpath_io import FastPathIO

        engine, driver = self._running_engine, self._driver
        assert driver is not None, "a running mesh has a driver"
        if driver.fast_path_io is not None:
            raise LocalProtocolError("the mesh already has a fast path")
        self.no_fast_path, network = "", self.config.network
        driver.fast_path_io = FastPathIO(
            engine, port, network, self._drain, held, owns_port, self._listen[0]
        )
        self._drain()

    async def hand_over_fast_path(self) -> FastPathHandover | None:
        """Leave the fast path's tunnels, if any, forwarding for a successor. Stop the mesh next."""
        fast_path = self._driver.fast_path_io if self._driver is not None else None
        return await fast_path.hand_over() if fast_path is not None else None

    def connect(self, peer: str) -> None:
        """Maintain a link to the peer at ``HOST[:PORT]``, across restarts if there is a state.

        Raises ConfigError for an invalid address.
        """
        address = parse_peer(peer)
        self._running_engine.connect(*address, clock.now())
        # Do not persist configured addresses: the configuration is authoritative for them.
        if self._persisted is not None and address not in parse_peers(self.config.peers):
            self._persisted.targets.add(join_host_port(*address))
        self._drain()

    def channel(self, name: str, kind: type[LatticeT]) -> Channel[LatticeT]:
        """Open a CRDT that is replicated among all peers that open the same name and type.

            names = mesh.channel("names", LwwMap)
            await names.update(LwwMap.put, "www", b"10.32.0.5")

        ``kind`` is a class from `meshnet.crdt` or your own `Lattice`. Channels need neither a TAP
        device nor root. Raises ConfigError for an invalid channel name or type name.
        """
        check_crdt_class(kind)
        engine = self._running_engine
        opened = engine.open_channel(name, kind, clock.now())
        known = self._channels.get(opened.id)
        if known is None:
            from meshnet.aio.channel import Channel

            known = Channel(engine, opened, self._drain, self._waits.is_sync_imminent, self._loop)
            self._channels[opened.id] = known
            self._drain()
        return known

    def has_channel(self, name: str, kind: type[Lattice[Any]] | str) -> bool:
        """Return True if any peer has written to this channel, as far as this peer knows.

        ``kind`` is a CRDT class, as for `channel`, or its type name. Raises ConfigError otherwise.
        """
        return self._running_engine.views.has_channel(build_channel_id(name, kind))

    async def wait_for_channel(self, name: str, kind: type[Lattice[Any]] | str) -> None:
        """Wait until `has_channel` is true. Raises LocalProtocolError if the mesh stops."""
        await self._waits.wait_for_channel(build_channel_id(name, kind))

    @property
    def has_synced(self) -> bool:
        """True once this peer has fetched all that any one neighbour had when its link came up."""
        return self._running_engine.gossip.has_synced

    @property
    def is_syncing(self) -> bool:
        """True while this peer has a link, but `has_synced` is still false."""
        return bool(self._running_engine.gossip.neighbours) and not self.has_synced

    async def wait_synced(self) -> None:
        """Wait until `has_synced` is true. Raises LocalProtocolError if the mesh stops.

        This needs another peer, so a peer that may be alone should use `asyncio.timeout`.
        """
        await self._waits.wait_synced()

    async def wait_replicated(self, *, timeout_s: float = 10.0) -> None:
        """Wait until a linked peer confirms that it stores all of this peer's earlier updates.

        That peer propagates them to the others. Raises TimeoutError, StateError if an update could
        not be persisted, or LocalProtocolError if the mesh stops.
        """
        try:
            async with asyncio.timeout(timeout_s):
                await self._waits.wait_replicated()
        except TimeoutError:
            raise TimeoutError(
                f"no peer confirmed the updates within {timeout_s:g} s{self._format_failures()}"
            ) from None

    def get_capabilities(self) -> dict[PeerName, int]:
        """Return the `capabilities` of every known peer, reachable or not, including this one."""
        return self._running_engine.views.get_capabilities()

    def clear_capabilities(self, bits: int) -> None:
        """Stop announcing these bits of `capabilities`."""
        self.capabilities &= ~bits
        self._running_engine.own_state.clear_capabilities(bits)
        self._drain()

    def forget(self, peer: str) -> bool:
        """Stop dialling an address, and close its link unless the link is otherwise needed.

        Returns False if the address was not a target. Raises ConfigError for an invalid address.
        """
        address = parse_peer(peer)
        known = self._running_engine.forget(*address, clock.now())
        self._unpersist_target(address)
        self._drain()
        return known

    def get_target_history(self) -> dict[str, TargetHistory]:
        """Return what this peer has learned about each configured ``HOST:PORT``, for persisting."""
        return self._running_engine.parts.targets.get_history()

    def restore_target_history(self, address: str, history: TargetHistory) -> None:
        """Restore an earlier run's history of an address, if that address is still configured."""
        self._running_engine.parts.targets.restore_history(*parse_peer(address), history)

    async def targets_kept(self) -> str:
        """Wait until the dial targets added or removed at run time are persisted.

        Returns an empty string on success, or else the disk error. A failed write is retried.
        """
        if self._persisted is None:
            return ""
        await self._persisted.targets.wait_idle()
        return self._persisted.targets.error

    async def send(
        self, peer: PeerName, topic: str, payload: bytes, *, timeout_s: float = 5.0
    ) -> None:
        """Send up to 1024 bytes to the reader of ``topic`` on ``peer``, and await the ACK.

        The message is encrypted end to end, retransmitted until acknowledged, and delivered at most
        once. Raises DeliveryError on failure, although the message may have arrived if only the
        acknowledgements were lost. Raises ValueError for an oversized message. Beyond 256 pending
        messages per peer and topic, a call waits for a slot within ``timeout_s``.
        """
        check_peer_name(peer)
        await self._running_router.send(peer, topic, payload, timeout_s)

    def read(self, topic: str) -> Reader:
        """Subscribe to the messages that other peers send on ``topic``.

            async with mesh.read("greetings") as messages:
                async for message in messages:
                    print(message.peer, message.payload)

        Entering raises ConfigError if the topic already has a reader.
        """
        _ = self._running_engine
        return Reader(topic, self._running_router)

    def ask(
        self, peer: PeerName, topic: str, question: bytes = b"", *, timeout_s: float = 10.0
    ) -> Answer:
        """Send an RPC request of up to 64 KiB to ``peer``; the response may be up to 16 MiB.

            print(await mesh.ask(peer, "shout", b"hello"))

        Await the result for the whole response, or use ``async for`` to stream it with flow
        control. Raises DeliveryError if nothing arrives for ``timeout_s`` or the handler fails.
        Beyond 64 pending requests per peer, a call waits for a slot within ``timeout_s``.
        """
        check_peer_name(peer)
        if peer == self.name:
            raise LocalProtocolError("a peer cannot send a request to itself")
        return self._running_router.rpc.request(peer, topic, question, timeout_s)

    def answer(self, topic: str, handler: Handler) -> AbstractAsyncContextManager[None]:
        """Serve other peers' RPC requests on ``topic`` while the returned context is entered.

            async with mesh.answer("shout", lambda request: request.payload.upper()):
                await asyncio.sleep(3600)

        ``handler`` may be async. It takes a request with ``peer`` and ``payload``, and returns
        bytes or an async iterator of chunks. If it raises a `MeshError`, the client receives the
        message. Entering raises ConfigError if the topic already has a handler.
        """
        return self._running_router.rpc.serve(topic, handler)

    def nicknames(self) -> dict[PeerName, str]:
        """Return the nickname, or else the short name, of every known peer, including this one."""
        known = self._running_engine.views.nicknames()
        return {peer: nickname or peer.short for peer, nickname in known.items()}

    def connected_peers(self) -> list[PeerName]:
        """Return the peers that frames currently reach. Use `events` to watch for changes."""
        return self._running_engine.views.reachable_peers()

    def is_alive(self, peer: PeerName) -> bool:
        """Return True if ``peer`` has a link to this part of the mesh, even without a session."""
        return self._running_engine.attendance.is_alive(peer)

    def has_said_goodbye(self, peer: PeerName) -> bool:
        """Return True if ``peer`` is unreachable because it shut down gracefully."""
        return self._running_engine.views.get_gone_reason(peer) == "goodbye"

    async def wait_connected(self, peers: int = 1, *, timeout_s: float = 10.0) -> None:
        """Wait until frames and messages flow in both directions with at least ``peers`` peers.

        Those peers then list this one in `connected_peers`, and `find_peers` knows their nicknames.
        Raises TimeoutError with the causes, or LocalProtocolError if the mesh stops.
        """
        try:
            async with asyncio.timeout(timeout_s):
                while not self._running_engine.views.reaches(peers):
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            raise TimeoutError(
                f"{len(self.connected_peers())} of {peers} peers after {timeout_s} s"
                + self._format_failures()
            ) from None

    def _format_failures(self) -> str:
        """Format why each target has no link, as the suffix of an error message."""
        rows = self.connections()
        return "".join(f"; {row['address']}: {row['reason']}" for row in rows if row["reason"])

    @overload
    def events(self) -> AsyncIterator[MeshEvent]: ...

    @overload
    def events(self, *kinds: type[EventT]) -> AsyncIterator[EventT]: ...

    def events(self, *kinds: type[Any]) -> AsyncIterator[Any]:
        """Subscribe to the mesh's events (`meshnet.events`), optionally filtered by ``kinds``.

            async for event in mesh.events(PeerReachable, PeerGone):
                print(event)

        The stream starts with the current state: a `PeerReachable` per reachable peer and a
        `TroubleBegan` per trouble. It ends when the mesh stops. A reader that falls `MAX_BEHIND`
        events behind gets LocalProtocolError, and must subscribe again.
        """
        engine = self._running_engine
        if self._events is None:
            self._events = EventStreams(engine, self._loop)
        return self._events.open(kinds, self.troubles.current())

    def find_peers(self, text: str, *, gone: bool = False) -> list[PeerName]:
        """Find peers by name, by a name prefix of at least 8 digits, or by nickname.

        Among several matches, connected peers are preferred, or with ``gone``, unreachable ones.
        """
        return self._running_engine.views.find_peers(text, gone=gone)

    def remove_peer(self, peer: PeerName, *, data: bool = False) -> int:
        """Remove an unreachable peer mesh-wide, and return the number of entries deleted.

        This deletes its record and, with ``data``, its writes except policies and services. If
        the peer returns, it joins as a new one. `before_removal` hooks run first; see `steps_done`.
        Raises LocalProtocolError if the peer is reachable, and ConfigError if it is not a PeerName.
        """
        check_peer_name(peer)
        if self._removal_hooks is not None:
            entries = self._removal_hooks.remove_peer(peer, data=data)
        else:
            entries = self._running_engine.remove_peer(peer, clock.now(), data=data)
        self._drain()
        return entries

    def leave(self) -> None:
        """Leave the mesh permanently, so that other peers do not list this one as unreachable.

        Stop the mesh and delete its state afterwards. Other peers retain its channel data.
        `before_leaving` hooks run first, and then updates are replicated as by `stop`. Both
        `steps_done` and `stop` wait for that.
        """
        self._hooks.leave()
        self._drain()

    def before_removal(self, step: Callable[[PeerName], Awaitable[object]]) -> Callable[[], object]:
        """Register an async hook that runs before this peer removes another peer.

        Hooks run on `remove_peer` and on lease expiry, possibly on several peers concurrently. They
        run in registration order, for a few seconds each at most. A failure is logged and does not
        prevent the removal. Returns a function that unregisters the hook.
        """
        return self._hooks.before_removal.add(step)

    def before_leaving(self, step: Callable[[], Awaitable[object]]) -> Callable[[], object]:
        """Register an async hook that runs before `leave` takes effect; see `before_removal`."""
        return self._hooks.before_leaving.add(step)

    async def steps_done(self) -> None:
        """Wait until pending `remove_peer` and `leave` calls, including their hooks, complete."""
        if self._removal_hooks is not None:
            await self._removal_hooks.wait_idle()

    async def _create_members(self, owner: bytes, config: MeshConfig) -> Members:
        from meshnet.aio.members.service import Members

        def release(peer: PeerName) -> Awaitable[None]:
            return self._hooks.before_removal.run(peer)

        engine, sync = self._running_engine, self._sync_data_path
        return await Members.open(self, engine, owner, config, self._drain, release, sync)

    async def _sync_data_path(self) -> None:
        """Push the engine's state to the workers, and wait until the kernel has it too."""
        if self._workers is not None:
            self._workers.sync()

        def is_synced() -> bool:
            fast_path = self._driver.fast_path_io if self._driver is not None else None
            return fast_path.is_synced if fast_path else self.inherited_fast_path is None

        await poll_until(is_synced)

    @property
    def _hooks(self) -> RemovalHooks:
        engine = self._running_engine
        if self._removal_hooks is None:
            self._removal_hooks = RemovalHooks(engine, self._drain, self._waits)
        return self._removal_hooks

    async def ping(
        self, peer: PeerName, *, timeout_s: float = 1.0, passive: bool = False
    ) -> float | None:
        """Measure the RTT to ``peer`` in seconds, or return None without a session or a reply.

        A ``passive`` ping times out like a keepalive. Raises ConfigError unless given a PeerName.
        """
        check_peer_name(peer)
        if (probe_id := self._running_engine.ping(peer, clock.now(), passive=passive)) is None:
            return None
        self._drain()
        return await self._pings.wait_for_reply(probe_id, timeout_s)

    async def wait_idle(self) -> None:
        """Let waiting frames pass. Await this between short slices of background work."""
        await (self._driver.wait_idle() if self._driver is not None else asyncio.sleep(0))

    def targets(self) -> list[TargetReport]:
        """Return the dial targets: configured addresses and discovered peers."""
        return self._running_engine.reports.targets(clock.now())

    def connections(self, *, max_lost: int | None = None) -> list[ConnectionReport]:
        """Return the report's connections; ``max_lost`` limits those to unreachable peers."""
        return self._running_engine.reports.connections(max_lost)

    def explain(self, peer: PeerName, *, troubles: bool = True) -> Explanation:
        """Diagnose the path to ``peer``, and list its ``troubles``. Raises ConfigError."""
        check_peer_name(peer)
        found = self._running_engine.reports.explain(peer, clock.now())
        return self._add_host_diagnostics(found, troubles=troubles)

    def explain_address(self, address: str) -> Explanation | None:
        """Diagnose the connectivity to ``HOST[:PORT]``, or return None if it is not a target.

        Raises ConfigError for an invalid address.
        """
        found = self._running_engine.reports.explain_address(*parse_peer(address), clock.now())
        return self._add_host_diagnostics(found) if found is not None else None

    def _add_host_diagnostics(self, found: Explanation, *, troubles: bool = True) -> Explanation:
        from meshnet.core.engine.explain import explain_routes

        found["causes"] += explain_routes(found, self.route_notes)
        tried = [row["address"] for row in found["attempts"]]
        found["troubles"] = self.troubles.report([found["peer"], *tried]) if troubles else []
        return found

    def report(self) -> Report:
        """Return this peer's full status report, as printed by `meshnet report`."""
        engine = self._running_engine
        data_path = build_data_path_report(
            engine, self._driver, self._udp, self._port, self._workers
        )
        fast_path = build_fast_path_report(self._driver, self.no_fast_path)
        return build_report(self, engine, self._own_addresses, self._counts, data_path, fast_path)

    def _unpersist_target(self, address: tuple[str, int]) -> None:
        if self._persisted is not None:
            self._persisted.targets.remove(join_host_port(*address))

    @property
    def _running_router(self) -> MessageRouter:
        if self._router is None:
            raise LocalProtocolError(NOT_STARTED)
        return self._router

    def _on_event(self, event: Event) -> None:
        if self._events is not None:
            self._events.receive(event)
        if isinstance(event, ChannelEvent):
            channel = self._channels.get(event.channel)
            if channel is not None:
                channel.receive(event)
            return
        if isinstance(event, MessageReceived | MessageAnswered):
            self._running_router.receive(event)
            return
        if isinstance(event, ChannelFound | StateSynced):
            self._waits.wake()
        elif isinstance(event, LinkLost) and self._engine is not None:
            self._waits.handle_link_lost(self._engine)
        if self._members is not None:
            self._members.receive(event)
        if self._reaper is not None:
            self._reaper.receive(event)
        self._changed.set()
        self._counts.count(event)
        self.troubles.receive(event)
        if isinstance(event, ProbeAnswered):
            self._pings.receive(event)
        else:
            self._log.write(event)

    def _on_trouble(self, trouble: Trouble, has_begun: bool) -> None:
        if self._events is not None:
            self._events.publish(TroubleBegan(trouble) if has_begun else TroubleEnded(trouble))
