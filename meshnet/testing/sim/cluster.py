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
from typing import Any

from attrs import define, field

from meshnet.core.nat.spare_ports import bind_endpoint
from meshnet.ids import Endpoint
from meshnet.testing.clock import Clock
from meshnet.testing.emulator import Conditions, Fate, Network, Transport
from meshnet.testing.fakes.state import MemoryState
from meshnet.testing.rng import SeededRng
from meshnet.testing.sim.addressing import AddressTable
from meshnet.testing.sim.connections import Connections
from meshnet.testing.sim.host import Host
from meshnet.testing.sim.invariants import InvariantChecker
from meshnet.testing.sim.nat import Nat
from meshnet.testing.sim.trace import Packet, Trace

NETWORK = "test"
PSK = b"\x07" * 32
PORT = 6783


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

    def _on_stream_write(self, source: Host, to: Host, data: bytes) -> None:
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
        self, host: Host, to: str, transport: Transport, data: bytes, fault: str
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
