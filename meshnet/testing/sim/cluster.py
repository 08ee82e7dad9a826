"""Deterministic simulation of many engines in one process, under virtual time.

A `Cluster` holds the clock and the network. Each `Host` is a machine that runs the real `Engine`,
with its codecs, ciphers and signatures, under a minimal driver: feed one input, drain the outputs,
wait. All randomness derives from one seed, and every failure prints how to reproduce it.

    cluster = Cluster(seed=1)
    a, b = cluster.add("a"), cluster.add("b")
    b.connect(a)
    cluster.run_until(cluster.meshed, within_s=2)
    a.send(frame)
    cluster.run_for(0.1)
    assert b.frames == [frame]
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Concatenate

from attrs import define, field

from meshnet.core.engine.config import EngineConfig
from meshnet.core.engine.engine import Engine
from meshnet.core.gossip.channels.manager import OpenChannel
from meshnet.core.nat.spare_ports import bind_endpoint
from meshnet.crdt.base import Lattice
from meshnet.crdt.dots import Origin
from meshnet.errors import LocalProtocolError, StateError
from meshnet.events import Event
from meshnet.ids import Endpoint, PeerName
from meshnet.report import ConnectionReport
from meshnet.testing.clock import Clock, Timer, TimeStandsStillError
from meshnet.testing.emulator import Conditions, Fate, Network, Transport
from meshnet.testing.fakes.state import MemoryJournal, MemoryState
from meshnet.testing.rng import SeededRng
from meshnet.testing.sim.accounting import SentOnWire
from meshnet.testing.sim.addressing import AddressTable
from meshnet.testing.sim.connections import Connections
from meshnet.testing.sim.invariants import InvariantChecker
from meshnet.testing.sim.machine import Machine
from meshnet.testing.sim.nat import Nat
from meshnet.testing.sim.trace import Packet, Trace
from meshnet.wire.identity import Identity

NETWORK = "test"
PSK = b"\x07" * 32
PORT = 6783


MAX_WAKES_PER_INSTANT = 5000
"""The wake-ups at one instant that indicate a livelock. The largest fragment takes half as many."""


@define(eq=False, slots=False)
class Cluster:
    """A set of simulated hosts that share an emulated network and a virtual clock.

    ``delay_s``, ``jitter_s`` and ``loss`` are every path's initial conditions; see `impair`.
    ``keep_packets`` limits the trace (None for unlimited). ``replay`` is the command that a failure
    prints, by default the current pytest test. ``tick_s`` is passed to the `Clock`.
    """

    seed: int = 1
    delay_s: float = 0.001
    jitter_s: float = 0.0
    loss: float = 0.0
    keep_packets: int | None = None
    replay: str = ""
    tick_s: float = 0.0
    network_name: str = NETWORK
    psk: bytes = field(default=PSK, repr=False)
    config: Mapping[str, Any] = field(factory=dict)
    """The default `EngineConfig` overrides for all hosts. Arguments of `add` take precedence."""
    hosts: list[Host] = field(factory=list, init=False)
    datagram_filter: Callable[[Endpoint, Endpoint, bytes], bool] = lambda _source, _to, _data: True
    """A predicate on each datagram's source, destination and data; False drops the datagram."""

    def __attrs_post_init__(self) -> None:
        conditions = Conditions(delay_s=self.delay_s, jitter_s=self.jitter_s, loss=self.loss)
        self.clock = Clock(tick_s=self.tick_s)
        self.rng = SeededRng(self.seed)
        self.network = Network(self.rng.stream("network"), conditions)
        self.trace = Trace(self.keep_packets)
        self.watch = InvariantChecker()
        self._addresses = AddressTable(self.clock)
        self.connections = Connections(
            self.clock, self.network, self._addresses, self._on_stream_write
        )

    @property
    def now(self) -> float:
        """The virtual time, in seconds."""
        return self.clock.now

    def add(self, nickname: str, *, private: tuple[Endpoint, ...] = (), **config: Any) -> Host:
        """Add a simulated host and start its engine. ``config`` overrides `EngineConfig` fields.

        The host's identity is derived from the seed and the nickname.
        """
        number = len(self.hosts) + 1
        address = Endpoint(f"10.{number // 65536}.{number // 256 % 256}.{number % 256}", PORT)
        disk = MemoryState(self.rng.stream("identity", nickname)(32))
        host = Host(
            self, nickname, address, disk=disk, private=private, config={**self.config, **config}
        )
        self.hosts.append(host)
        self._addresses.add(host)
        return host

    def add_many(self, count: int) -> list[Host]:
        """Add ``count`` running simulated hosts that are not yet connected to any peer."""
        first = len(self.hosts) + 1
        return [self.add(f"host{number}") for number in range(first, first + count)]

    # Time.

    def run_for(self, duration_s: float) -> None:
        """Run the simulation for ``duration_s`` seconds of virtual time."""
        with self._annotate_errors():
            self.clock.run_for(duration_s)

    def run_until(
        self, condition: Callable[[], bool], *, within_s: float, every_s: float = 0.0
    ) -> float:
        """Run the simulation until ``condition`` holds, and return the elapsed virtual seconds.

        The condition is checked after every event, or at intervals of ``every_s``. Raises
        AssertionError after ``within_s``.
        """
        start, limit = self.now, self.now + within_s
        with self._annotate_errors():
            while not condition():
                if every_s and self.now < limit:
                    self.clock.run_for(min(every_s, limit - self.now))
                elif every_s or not self.clock.step(limit):
                    raise AssertionError(f"the condition was not met within {within_s} s")
        return self.now - start

    def meshed(self) -> bool:
        """Return True if every running host reaches exactly the other running hosts.

        This requires a session with every peer. Above ``degree`` peers, it requires a route to
        every peer and a session with every neighbour, because other sessions are created on demand.
        """
        up = {host.name for host in self.hosts if host.up}
        return all(host.reached == up - {host.name} for host in self.hosts if host.up)

    # Faults.

    def move(self, host: Host, to: Endpoint, *, noticed: bool = False) -> None:
        """Change the address of ``host``, which silently breaks its existing connections.

        With ``noticed``, the host is notified, as a node would be by its kernel. Peers never are.
        """
        self._addresses.move(host, to)
        if noticed:
            host.notice_move()

    def put_behind(self, nat: Nat | None, *hosts: Host) -> None:
        """Place ``hosts`` behind ``nat``, or behind no NAT, which breaks their connections."""
        for host in hosts:
            self.connections.invalidate_nat_mappings(host)
            self._addresses.put_behind(host, nat)

    def impair(
        self,
        one: Host | None = None,
        other: Host | None = None,
        *,
        one_way: bool = False,
        **changes: Any,
    ) -> None:
        """Set impairments (delay, loss, ...) between two hosts, or on all paths if none is given.

        With ``one_way``, only the path from ``one`` to ``other`` changes. Changes for a pair take
        precedence over changes for all paths.
        """
        if one is None and other is None:
            self.network.impair_all(**changes)
            return
        for source, to in self._select_paths(one, other, one_way):
            self.network.impair(source, to, **changes)

    def restore(self, one: Host | None = None, other: Host | None = None) -> None:
        """Remove the impairments between two hosts, or the network-wide ones if none is given."""
        if one is None and other is None:
            self.network.restore_all()
            return
        for source, to in self._select_paths(one, other, False):
            self.network.restore(source, to)

    def cut(
        self, one: Host, other: Host, *, one_way: bool = False, only: Transport | None = None
    ) -> None:
        """Silently drop all traffic between two hosts.

        ``one_way`` affects only the path from ``one`` to ``other``, and ``only`` just UDP or TCP.
        """
        for source, to in self._select_paths(one, other, one_way):
            self.network.cut(source, to, only=only)

    def partition(self, side: Collection[Host]) -> None:
        """Drop all traffic between the hosts in ``side`` and all other hosts."""
        self.network.partition([host.address for host in side])

    def mend(self, one: Host | None = None, other: Host | None = None) -> None:
        """Undo cuts and partitions between two hosts, or everywhere if none is given."""
        if one is None and other is None:
            self.network.mend_all()
            return
        for source, to in self._select_paths(one, other, False):
            self.network.mend(source, to)

    def reset(self, one: Host, other: Host) -> None:
        """Reset both ends of every TCP connection between two hosts, as a firewall's RST does."""
        self.connections.reset(one, other)

    def end_of_faults(self) -> None:
        """Remove all cuts, partitions and impairments. Hosts that are down stay down."""
        self.network.clear()

    # Called by hosts.

    def carry_datagram(self, host: Host, data: bytes, to: Endpoint) -> None:
        """Send a datagram from ``host`` through the emulated network, with its NATs and faults."""
        host.sent_on_wire.datagram(len(data))
        source = self._addresses.translate_source(host, to, Transport.UDP)
        target, bound = self._addresses.find_receiver(host, to, source, Transport.UDP)
        name = target.nickname if target is not None else str(to)
        self.watch.datagram_sent(host.life, str(target.address if target is not None else to), data)
        if target is None:
            self._trace_packet(host, name, Transport.UDP, data, "nobody there")
            return
        path, address = self.network.way(host.address, target.address), target.address
        fate = (
            path.send_datagram(len(data), self.now)
            if self.datagram_filter(source, to, data)
            else Fate((), "lost")
        )
        self._trace_packet(host, name, Transport.UDP, data, fate.fault)

        def arrive() -> None:
            if Transport.UDP in path.cut:
                self._trace_packet(host, name, Transport.UDP, data, "cut on its way")
            elif not target.up or not target.reachable or target.address != address:
                self._trace_packet(host, name, Transport.UDP, data, "nobody there any more")
            elif bound == address:
                target.receive_datagram(data, source)
            else:
                target.receive_datagram(data, bind_endpoint(source, bound.port))

        for at in fate.arrivals:
            self.clock.call_at(at, arrive)

    def _on_stream_write(self, source: Machine, to: Machine, data: bytes) -> None:
        source.sent_on_wire.written(len(data))
        self.watch.stream_written(source.life, data)
        self._trace_packet(source, to.nickname, Transport.TCP, data, "")

    def _select_paths(
        self, one: Host | None, other: Host | None, one_way: bool
    ) -> list[tuple[Endpoint, Endpoint]]:
        if one is None or other is None:
            raise ValueError("expected two hosts, or none to select all paths")
        forward = (one.address, other.address)
        return [forward] if one_way else [forward, (other.address, one.address)]

    def _trace_packet(
        self, host: Machine, to: str, transport: Transport, data: bytes, fault: str
    ) -> None:
        self.trace.add(Packet(self.now, host.nickname, to, transport, data, fault))

    @contextmanager
    def _annotate_errors(self) -> Iterator[None]:
        """Annotate any exception with the cluster's state, last packets and replay command."""
        try:
            yield
        except Exception as error:
            error.add_note(f"{self!s}\nlast packets:\n{self.trace.text()}")
            raise

    @property
    def replay_line(self) -> str:
        """The command that reproduces this simulation: ``replay``, the pytest test or the seed."""
        test = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")[0]
        return self.replay or (f"pytest '{test}'" if test else f"Cluster(seed={self.seed})")

    def __str__(self) -> str:
        rows = (
            f"{host.nickname}: {row['state']} {row['nickname'] or row['address']} {row['reason']}"
            for host in self.hosts
            if host.up
            for row in host.engine.reports.connections()
        )
        first = f"seed {self.seed} at {self.now:.3f} s; replay: {self.replay_line}"
        return "\n  ".join([first, *rows])


class Host:
    """A simulated machine that runs one engine at a time.

    The host also announces its ``private`` addresses, but peers cannot reach it through them.
    `send`, `update` and `stop` raise LocalProtocolError while the process is down.
    """

    def __init__(
        self,
        cluster: Cluster,
        nickname: str,
        address: Endpoint,
        *,
        disk: MemoryState,
        private: tuple[Endpoint, ...],
        config: dict[str, Any],
    ) -> None:
        self.cluster = cluster
        self.nickname = nickname
        self.address = address
        self.private = private
        self.disk = disk
        """The persistent state for the next start. Modify it only while the host is down."""
        self.up = False
        self.was_set_back = False
        self.reachable = True
        """True if the machine responds to packets, if only by refusing connections."""
        self.engine: Engine
        self.events: list[Event] = []
        self.frames: list[bytes] = []
        self.lives = 0
        self.sent_on_wire = SentOnWire()
        """The traffic that this machine has sent, across all restarts."""
        self._config = config
        self.told: list[Endpoint] = []
        """The dial targets passed to `connect`, which persist across restarts."""
        self._timer: Timer | None = None
        self._drain_timer: Timer | None = None
        self._drain_callbacks: list[Callable[[], None]] = []
        self._queued_inputs: list[Callable[[], None]] | None = None
        """The inputs queued while the process is paused, or None if it is not paused."""
        self.scheduling_delay_s = 0.0
        """The longest wait for the CPU. The process waits a random part of it whenever it wakes up,
        and again between running its timers and sending their output."""
        self._scheduler_rng = cluster.rng.stream("scheduler", str(address))
        self._is_preempted = False
        self._woken_at = 0.0
        self._wakes_this_instant = 0
        self.start()

    def __repr__(self) -> str:
        return f"<Host {self.nickname}{'' if self.up else ' (down)'}>"

    @property
    def name(self) -> PeerName:
        """The name of the peer that runs on this host."""
        return self.engine.name

    @property
    def peers(self) -> set[PeerName]:
        """The peers with which this host has a session."""
        return set(self.engine.views.peers_with_session())

    @property
    def reached(self) -> set[PeerName]:
        """The peers to which this host can send frames, if necessary over an on-demand session."""
        engine = self.engine
        if engine.data_path.sessions.on_demand and engine.links.by_peer.keys() <= self.peers:
            return set(engine.routes())
        return self.peers

    @property
    def degree(self) -> int:
        """The number of peers above which this host links to only a subset of them."""
        return self.engine.config.effective_degree

    @property
    def life(self) -> str:
        """A label that is unique to the current process incarnation on this host."""
        return f"{self.nickname} ({self.address.host}, life {self.lives})"

    def start(self, **changes: Any) -> None:
        """Start a new engine on this simulated host, with the same disk and dial targets.

        Keyword arguments override fields of its `EngineConfig`.
        """
        if self.lives:
            self.disk.next_life()
        self.lives += 1
        rng = self.cluster.rng.stream("host", str(self.address), self.lives)
        config = EngineConfig(
            Identity.of_seed(self.disk.identity_seed),
            self.cluster.psk,
            network=self.cluster.network_name,
            nickname=self.nickname,
            incarnation=self.disk.incarnation,
            generation=self.disk.generation,
            life=int.from_bytes(rng.stream("life")(8), "big"),
            started_ms=int(self.cluster.now * 1000),
            endpoints=(*self.private, self.address),
            durable=True,
            absent_s={PeerName.parse(name): s for name, s in self.disk.absent_s.items()},
        )
        config = config.replaced(**{**self._config, **changes})
        self.engine = Engine(
            config,
            rng.stream("engine"),
            self.cluster.now,
            is_local_host=lambda host: host == self.address.host,
        )
        self.up = self.reachable = True
        self.events.clear()
        self.frames.clear()
        self._load_state()
        for host, port in self.told:
            self.engine.connect(host, port, self.cluster.now)
        self.drain()

    def _load_state(self) -> None:
        self.engine.load(self.disk.journal.records(), self.cluster.now)

    def crash(self, *, silent: bool = False) -> None:
        """Kill the process. Its connections are reset, unless the machine dies too (``silent``)."""
        self.up = False
        self.reachable = not silent
        for timer in (self._timer, self._drain_timer):
            if timer is not None:
                timer.cancel()
        self._timer = self._drain_timer = None
        self._drain_callbacks.clear()
        self._is_preempted = False
        self.cluster.connections.host_died(self, silent=silent)

    def pause_for(self, duration_s: float) -> None:
        """Pause the process, as if stopped or starved of CPU, while its kernel keeps running.

        Inputs are queued meanwhile. Overdue timers fire before any input is read, which is the
        worst order in which an event loop can resume.
        """
        if self._queued_inputs is None:
            self._queued_inputs = []
            self.cluster.clock.call_after(duration_s, self._resume)

    def sleep_for(self, duration_s: float) -> None:
        """Suspend the machine: like `pause_for`, but incoming packets are lost."""
        self.pause_for(duration_s)
        self.reachable = False

    def notice_move(self) -> None:
        """Notify the engine that the host's address has changed, as a real node's kernel would."""
        self._check_up()

        def notify() -> None:
            if self.up:
                self.cluster.connections.abort_on_removed_address(self)
                self.engine.set_endpoints((*self.private, self.address))
                self.engine.path_changed(self.cluster.now)
                self.drain()

        self.when_running(notify)

    def _resume(self) -> None:
        self.reachable = self.reachable or self.up
        queued, self._queued_inputs = self._queued_inputs or [], None
        if self._is_preempted:
            self._is_preempted = False
            self._send_timer_output()
        elif self.up:
            self._run_timers()
        for action in queued:
            if self._is_preempted:
                self.when_running(action)
            else:
                action()

    def _wait_for_cpu(self) -> None:
        if self.scheduling_delay_s:
            self.pause_for(self.scheduling_delay_s * self._scheduler_rng.random())

    def when_running(self, action: Callable[[], None]) -> None:
        """Run ``action``, which feeds the engine, immediately or when the current pause ends."""
        self._wait_for_cpu()
        if self._queued_inputs is None:
            action()
        else:
            self._queued_inputs.append(action)

    def restart(self) -> None:
        """Kill the simulated host's process and start it again immediately."""
        self.crash()
        self.start()

    def lose_disk(self) -> None:
        """Crash and restart with an empty disk, and thus as a new peer at the same address."""
        self.crash()
        rng = self.cluster.rng.stream("disk", str(self.address), self.lives)
        self.disk = MemoryState(rng(32), int.from_bytes(rng(8), "big"))
        self.start()

    def set_back(self) -> None:
        """Crash and restart with the disk rolled back to its initial state, as from a backup."""
        self.crash()
        self.disk.generation = 0
        self.disk.journal = MemoryJournal()
        self.was_set_back = True
        self.start()

    def stop(self) -> None:
        """Shut the simulated host's process down gracefully. It can be started again."""
        self._check_up()
        for _ in range(2):  # Like the real driver: save local writes first, then remote ones.
            self.engine.save(self.cluster.now)
            self.drain()
        self.engine.stop(self.cluster.now)
        self.drain()
        absences = self.engine.membership.leases.durations(self.cluster.now)
        self.disk.keep_absent_s({str(peer): absent_s for peer, absent_s in absences.items()})
        self.crash()

    def connect(self, to: Host | Endpoint) -> None:
        """Add ``to`` as a persistent dial target. A host that is down dials it once it starts."""
        address = to.address if isinstance(to, Host) else to
        self.told.append(address)
        if not self.up:
            return
        self.engine.connect(address.host, address.port, self.cluster.now)
        self.drain()

    def channel[LatticeT: Lattice[Any]](
        self, name: str, kind: type[LatticeT]
    ) -> OpenChannel[LatticeT]:
        """Open a replicated CRDT channel on this host. Its ``value`` is the shared state."""
        return self.engine.open_channel(name, kind, self.cluster.now)

    def update[LatticeT: Lattice[Any], **P](
        self,
        channel: OpenChannel[LatticeT],
        mutator: Callable[Concatenate[LatticeT, Origin, P], LatticeT],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> int:
        """Update a CRDT channel; return a ticket that ``channel.kept`` reaches once durable."""
        self._check_up()
        delta = mutator(channel.value, self.engine.channels.origin, *args, **kwargs)
        ticket = self.engine.update(channel, delta, self.cluster.now)
        self.drain()
        return ticket

    def send(self, *frames: bytes) -> None:
        """Send frames from this host's local segment into the overlay."""
        self._check_up()

        def read() -> None:
            if self.up:
                self.engine.receive_frames(frames, self.cluster.now)
                self.drain()

        self.when_running(read)

    def receive_datagram(self, data: bytes, source: Endpoint) -> None:
        """Deliver a UDP datagram from an arbitrary source to this host's engine."""
        self._check_up()
        arrived_at = self.cluster.now

        def read() -> None:
            if self.up:
                self.engine.data_path.receiver.get_arrival_time = lambda _now: arrived_at
                self.engine.receive_datagrams([(data, source)], self.cluster.now)
                self.drain()

        self.when_running(read)

    def runs(self, engine: Engine) -> bool:
        """Return True if ``engine`` is the one that is currently running on this host."""
        return self.up and self.engine is engine

    def events_of[E](self, kind: type[E]) -> list[E]:
        """Return the engine events of type ``kind`` emitted since this host last started."""
        return [event for event in self.events if isinstance(event, kind)]

    def connection(self, address: Host | Endpoint) -> ConnectionReport:
        """Return the single row for ``address`` in this host's report of peer connections."""
        at = str(address.address if isinstance(address, Host) else address)
        [row] = [row for row in self.engine.reports.connections() if row["address"] == at]
        return row

    def drain_soon(self, then: Callable[[], None]) -> None:
        """Process engine output once this instant's link data has arrived; then call ``then``."""
        self._drain_callbacks.append(then)
        if self._drain_timer is None:
            self._drain_timer = self.cluster.clock.call_after(0.0, self.drain)

    def drain(self) -> None:
        """Process all of the engine's pending outputs like the real driver, and rearm its timer."""
        engine, cluster = self.engine, self.cluster
        if self._drain_timer is not None:
            self._drain_timer.cancel()
            self._drain_timer = None
        for output in engine.links_to_send():
            cluster.connections.write(self, output)
        while engine.tunnels.ready:
            for output in engine.tunnels_to_send(cluster.now):
                cluster.connections.write(self, output)
        for dial in engine.dials_to_make():
            cluster.connections.dial(self, dial)
        for data, to in engine.datagrams_to_send():
            cluster.carry_datagram(self, data, to)
        self.frames.extend(engine.frames_to_deliver())
        while records := engine.records_to_write():
            self._write(records)
        while (event := engine.next_event()) is not None:
            self.events.append(event)
            cluster.watch.event_seen(self.nickname, event)
        if self._drain_callbacks:
            callbacks, self._drain_callbacks = self._drain_callbacks, []
            for action in callbacks:
                action()
        cluster.watch.drained(self.nickname, engine)
        self._arm_timer()

    def _check_up(self) -> None:
        """Raise LocalProtocolError if the simulated host's process is not running."""
        if not self.up:
            raise LocalProtocolError(f"{self.nickname} is down: start it first")

    def _write(self, records: list[bytes]) -> None:
        try:
            self.disk.journal.append(records)
        except StateError as error:
            self.engine.records_refused(str(error), self.cluster.now)
        else:
            self.engine.records_written(self.cluster.now)

    def _arm_timer(self) -> None:
        """Arm the timer for the engine's deadline. A postponed deadline is noticed on expiry."""
        deadline = self.engine.next_deadline()
        if deadline is None or not self.up:
            return
        if self._timer is not None:
            if self._timer.at <= deadline:
                return
            self._timer.cancel()
        self._timer = self.cluster.clock.call_at(deadline, self._wake)

    def _wake(self) -> None:
        self._wait_for_cpu()
        if self._queued_inputs is None:  # Otherwise `_resume` runs the timers.
            self._run_timers()

    def _run_timers(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        now = self.cluster.now
        deadline = self.engine.next_deadline()
        if deadline is not None and deadline <= now:
            self._wakes_this_instant = self._wakes_this_instant + 1 if now == self._woken_at else 0
            self._woken_at = now
            if self._wakes_this_instant > MAX_WAKES_PER_INSTANT:
                raise TimeStandsStillError(
                    f"livelock: the timer of {self.nickname} keeps firing without time advancing"
                )
            self.engine.handle_timer(now)
            if self.scheduling_delay_s:
                self._is_preempted = True
                self._wait_for_cpu()
            else:
                self._send_timer_output()
        else:
            self._arm_timer()

    def _send_timer_output(self) -> None:
        self.drain()
        self.engine.timer_output_sent(self.cluster.now)
