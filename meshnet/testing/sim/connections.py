"""The emulated TCP connections of a cluster: setup, data transfer and teardown."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from attrs import define

from meshnet.aio.driver.driver import MAX_LINK_BACKLOG_BYTES
from meshnet.core.engine.dialer import Dial
from meshnet.core.engine.engine import Engine
from meshnet.core.links.link import LinkId, LinkOutput
from meshnet.ids import Endpoint
from meshnet.testing.clock import Clock, Timer
from meshnet.testing.emulator import Network, Stream, StreamEnd, Transport
from meshnet.testing.sim.addressing import AddressTable
from meshnet.testing.sim.invariants import BrokenInvariantError
from meshnet.testing.sim.machine import Machine
from meshnet.testing.sim.nat import Nat

# The timeout and its message match the real driver's, and the SYN retransmission interval Linux's.
DIAL_TIMEOUT_S = 3.0
DIAL_TIMEOUT_REASON = "the TCP connection timed out"
SYN_RETRANSMISSION_S = 1.0
# As in asyncio, writing pauses above this backlog. The backlog is then polled at this interval.
SEND_BUFFER_BYTES = 65536
SEND_BUFFER_POLL_S = 0.02


@define(eq=False)
class _End:
    """One end of an emulated TCP connection, owned by one ``engine`` of a host."""

    host: Machine
    engine: Engine
    link: LinkId
    out: Stream
    """The stream of data that this end sends."""
    remote: Endpoint
    at: Endpoint
    """The local address to which this end is bound."""
    nat: Nat | None
    times_rebound: int
    """The NAT's rebind count at connection setup. A later rebind discards the mapping."""
    other: _End | None = None
    open: bool = True
    is_paused: bool = False
    """True while backpressure keeps the engine from writing."""
    has_replied: bool = False
    """True if data was written since the last read, and thus carried its ACK."""
    delivery: Timer | None = None
    """The timer for the next delivery from ``out``."""


class Connections:
    """All emulated TCP connections of a cluster. ``on_write`` observes every write."""

    def __init__(
        self,
        clock: Clock,
        network: Network,
        addresses: AddressTable,
        on_write: Callable[[Machine, Machine, bytes], None],
    ) -> None:
        self._clock = clock
        self._network = network
        self._addresses = addresses
        self._on_write = on_write
        self._ends: dict[LinkId, _End] = {}
        self._next_link = 1

    def dial(self, host: Machine, dial: Dial) -> None:
        """Start an emulated TCP connect from ``host``; report the result to its engine later."""
        to, engine = Endpoint(dial.host, dial.port), host.engine
        source = self._addresses.translate_source(host, to, Transport.TCP)
        target, _ = self._addresses.find_receiver(host, to, source, Transport.TCP)
        address = target.address if target is not None else to
        forward = self._network.way(host.address, address)
        reverse = self._network.way(address, host.address)
        deadline = self._clock.now + DIAL_TIMEOUT_S

        def fail(reason: str) -> None:
            host.when_running(lambda: report_failure(reason))

        def report_failure(reason: str) -> None:
            if host.runs(engine):
                engine.dial_failed(dial.target_id, reason, self._clock.now)
                host.drain()

        def handle_syn() -> None:
            """Handle a SYN, which is retransmitted if either direction drops it."""
            silent = not (
                self._addresses.refuses_connections(to) if target is None else target.reachable
            )
            if silent or Transport.TCP in forward.cut | reverse.cut:
                retry_at = self._clock.now + SYN_RETRANSMISSION_S
                if retry_at < deadline:
                    self._clock.call_at(retry_at, handle_syn)
                else:
                    self._clock.call_at(deadline, lambda: fail(DIAL_TIMEOUT_REASON))
            elif target is None or not target.up:
                self._clock.call_after(reverse.delay(), lambda: fail("connection refused"))
            else:
                listener = target
                self._clock.call_after(reverse.delay(), lambda: connect(listener))

        def connect(listener: Machine) -> None:
            host.when_running(lambda: establish(listener))

        def establish(listener: Machine) -> None:
            if host.runs(engine):
                self._connect(host, listener, dial, to, source)

        self._clock.call_after(forward.delay(), handle_syn)

    def write(self, host: Machine, output: LinkOutput) -> None:
        """Write an engine's output to an emulated TCP connection, and close it if requested."""
        end = self._ends.get(output.link)
        if end is None or not end.open:
            return
        if output.data and end.other is not None:
            self._on_write(host, end.other.host, output.data)
            end.has_replied = True
            self._write(end, output.data)
            self._apply_backpressure(end)
        if output.close:
            end.open = False
            host.sent_on_wire.ended()
            self._write(end, StreamEnd.CLOSED)

    def _apply_backpressure(self, end: _End) -> None:
        """Pause the engine's writes while the connection's send buffer is full."""
        backlog_bytes = end.out.backlog_bytes(self._clock.now)
        if backlog_bytes > MAX_LINK_BACKLOG_BYTES:
            raise BrokenInvariantError(f"{end.host.nickname} keeps writing despite backpressure")
        if not end.is_paused and backlog_bytes > SEND_BUFFER_BYTES:
            end.is_paused = True
            end.engine.link_writable(end.link, False, self._clock.now)
            self._clock.call_after(SEND_BUFFER_POLL_S, lambda: self._poll_send_buffer(end))

    def _poll_send_buffer(self, end: _End) -> None:
        if not (end.open and end.host.runs(end.engine)):
            return
        if end.out.backlog_bytes(self._clock.now) > SEND_BUFFER_BYTES:
            self._clock.call_after(SEND_BUFFER_POLL_S, lambda: self._poll_send_buffer(end))
            return

        def resume() -> None:
            if end.open and end.host.runs(end.engine):
                end.is_paused = False
                end.engine.link_writable(end.link, True, self._clock.now)
                end.host.drain()

        end.host.when_running(resume)

    def host_died(self, host: Machine, *, silent: bool) -> None:
        """Close a dead process's connections, and reset them unless the machine died too."""
        for end in list(self._ends.values()):
            if end.host is host and end.open:
                end.open = False
                if not silent:
                    self._write(end, StreamEnd.RESET)

    def reset(self, one: Machine, other: Machine) -> None:
        """Reset both ends of every emulated TCP connection between two hosts."""
        for end in list(self._ends.values()):
            if end.host is one and end.other is not None and end.other.host is other:
                for broken in (end, end.other):
                    self._close(broken, StreamEnd.RESET.value)

    def abort_on_removed_address(self, host: Machine) -> None:
        """Abort the connections of ``host`` that are bound to an address it no longer has."""
        for end in list(self._ends.values()):
            if end.host is host and end.at != host.address:
                self._close(end, "the local address was removed")

    def invalidate_nat_mappings(self, host: Machine) -> None:
        """Invalidate the NAT mappings of all open connections of ``host``."""
        for end in self._ends.values():
            if end.host is host:
                end.times_rebound = -1

    def _connect(
        self, host: Machine, listener: Machine, dial: Dial, to: Endpoint, source: Endpoint
    ) -> None:
        """Complete the emulated TCP handshake. The listener's end opens on the next packet."""
        from_port = Endpoint(source.host, 40000 + self._next_link % 20000)
        ours = self._open_end(host, listener, to)
        theirs = self._open_end(listener, host, from_port)
        ours.other, theirs.other = theirs, ours
        host.sent_on_wire.dialled()
        listener.sent_on_wire.accepted()
        self._write(ours, StreamEnd.OPENED)
        host.engine.link_opened(ours.link, to, dial.target_id, self._clock.now)
        host.drain()

    def _open_end(self, host: Machine, other: Machine, remote: Endpoint) -> _End:
        path = self._network.way(host.address, other.address)
        nat = self._addresses.get_nat(host)
        rebound = nat.times_rebound if nat is not None else 0
        end = _End(
            host, host.engine, self._next_link, Stream(path), remote, host.address, nat, rebound
        )
        self._next_link += 1
        self._ends[end.link] = end
        return end

    def _write(self, end: _End, item: bytes | StreamEnd) -> None:
        end.out.write(item, self._clock.now)
        self._schedule(end)

    def _schedule(self, end: _End) -> None:
        """Arm the emulated TCP stream's single timer for its next delivery."""
        deadline = end.out.next_deadline()
        if deadline is not None and end.delivery is None:
            end.delivery = self._clock.call_at(deadline, lambda: self._deliver(end))

    def _deliver(self, end: _End) -> None:
        end.delivery = None
        other = end.other
        assert other is not None, "both ends are created together"
        if (
            self._has_new_nat_mapping(end)
            and not self._is_unreachable(other)
            and other.host.reachable
        ):
            # The other end does not know the segment's new source address, so it resets.
            end.host.when_running(partial(self._close, end, StreamEnd.RESET.value))
            return
        passes = other.host.reachable and not (
            self._is_unreachable(end) or self._is_unreachable(other)
        )
        for item in end.out.read(self._clock.now, reachable=passes):
            other.host.when_running(partial(self._arrive, other, item))
        self._schedule(end)
        if end.out.next_deadline() is None and not end.open:
            self._ends.pop(end.link, None)

    def _has_new_nat_mapping(self, end: _End) -> bool:
        """Return True if the NAT now maps this TCP connection end to another source address."""
        return end.at == end.host.address and not self._is_mapping_valid(end)

    def _is_unreachable(self, end: _End) -> bool:
        """Return True if a TCP connection end has lost its local address or its NAT mapping."""
        return end.at != end.host.address or not self._is_mapping_valid(end)

    def _is_mapping_valid(self, end: _End) -> bool:
        rebound = end.nat.times_rebound if end.nat is not None else 0
        return end.times_rebound == rebound

    def _arrive(self, end: _End, item: bytes | StreamEnd) -> None:
        """Deliver data or a connection event to one end of an emulated TCP connection."""
        host = end.host
        if item is StreamEnd.CLOSED or item is StreamEnd.RESET:
            self._close(end, item.value)
        elif not host.runs(end.engine):
            # The process that owned this connection has exited, so its kernel sends a RST.
            self._write(end, StreamEnd.RESET)
        elif end.open:
            if isinstance(item, bytes):
                end.has_replied = False
                end.engine.receive_link_bytes(end.link, item, self._clock.now)
                host.drain_soon(partial(self._acknowledge, end, len(item)))
            else:
                end.engine.link_opened(end.link, end.remote, None, self._clock.now)
                host.drain()

    def _acknowledge(self, end: _End, size_bytes: int) -> None:
        """Count a pure TCP ACK in the traffic statistics, unless a reply already carried it."""
        if not end.has_replied:
            end.host.sent_on_wire.acknowledged(size_bytes)

    def _close(self, end: _End, reason: str) -> None:
        """Close one end of an emulated TCP connection, and notify its engine."""
        if end.open and end.host.runs(end.engine):
            end.open = False
            end.engine.link_ended(end.link, reason, self._clock.now)
            end.host.drain()
        end.open = False
        if end.out.next_deadline() is None:
            self._ends.pop(end.link, None)
