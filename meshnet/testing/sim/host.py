"""A simulated machine, and the driver of the engine that runs on it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar

from meshnet.core.engine.config import EngineConfig
from meshnet.core.engine.engine import Engine
from meshnet.core.gossip.channels.manager import LatticeT, OpenChannel
from meshnet.crdt.dots import Origin
from meshnet.errors import LocalProtocolError, StateError
from meshnet.events import Event
from meshnet.ids import Endpoint, PeerName
from meshnet.report import ConnectionReport
from meshnet.testing.clock import Timer, TimeStandsStillError
from meshnet.testing.fakes.journal import MemoryJournal
from meshnet.testing.fakes.state import MemoryState
from meshnet.testing.sim.accounting import SentOnWire
from meshnet.wire.identity import Identity

if TYPE_CHECKING:
    from meshnet.testing.sim.cluster import Cluster

E = TypeVar("E")
P = ParamSpec("P")

MAX_WAKES_PER_INSTANT = 5000
"""The wake-ups at one instant that indicate a livelock. The largest fragment takes half as many."""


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
        self.engine = Engine(config, rng.stream("engine"), self.cluster.now)
        self.engine.nat.observations.is_local_host = lambda host: host == self.address.host
        self.up = self.reachable = True
        self.events.clear()
        self.frames.clear()
        self.engine.load(self.disk.journal.records(), self.cluster.now)
        for host, port in self.told:
            self.engine.connect(host, port, self.cluster.now)
        self.drain()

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
        absences = self.engine.attendance.leases.durations(self.cluster.now)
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

    def channel(self, name: str, kind: type[LatticeT]) -> OpenChannel[LatticeT]:
        """Open a replicated CRDT channel on this host. Its ``value`` is the shared state."""
        return self.engine.open_channel(name, kind, self.cluster.now)

    def update(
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

    def events_of(self, kind: type[E]) -> list[E]:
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
