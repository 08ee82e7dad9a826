"""A sans-IO network emulator that impairs datagrams and streams, per direction.

The caller submits a packet, and the emulator returns its arrival times. A `Way` is the
unidirectional path between two hosts. Each impairment can be changed at any time, and has its own
random stream, so it does not affect the others' draws. The terms are those of `tc netem`, except
that jitter preserves packet order: only ``reorder`` changes it.

TCP is modelled as a reliable, ordered byte stream that segment loss delays. Segments,
acknowledgements and windows are not emulated, so the results say nothing about throughput.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Collection, Hashable
from typing import Any, Literal, NamedTuple

from attrs import define, evolve, field, validators

from meshnet._util.backoff import compute_backoff_s
from meshnet.testing.rng import SeededRng

# The retransmission timeout of RFC 6298 section 5, with Linux's minimum and maximum.
FIRST_RETRANSMISSION_S = 0.2
LAST_RETRANSMISSION_S = 120.0
"""The maximum retransmission timeout."""
# A segment always passes after this many consecutive losses; only `cut` blocks a stream.
_MAX_SEGMENT_LOSSES = 8

_PROBABILITY = [validators.ge(0.0), validators.le(1.0)]
_POSITIVE = validators.optional(validators.gt(0))


class Transport(enum.Enum):
    """The transport protocol of an emulated packet."""

    UDP = "udp"
    TCP = "tcp"


@define(frozen=True)
class BurstLoss:
    """The Gilbert-Elliott burst loss model: a good and a bad state, updated for each datagram.

    ``enter`` and ``leave`` are the probabilities of entering and leaving the bad state, so the mean
    burst has 1 / ``leave`` datagrams. ``loss_in`` and ``loss_out`` are the states' loss rates.
    """

    enter: float = field(validator=_PROBABILITY)
    leave: float = field(validator=_PROBABILITY)
    loss_in: float = field(default=1.0, validator=_PROBABILITY)
    loss_out: float = field(default=0.0, validator=_PROBABILITY)

    @property
    def share(self) -> float:
        """The long-term average packet loss rate of the burst loss model, from 0 to 1."""
        bad = self.enter / (self.enter + self.leave) if self.enter else 0.0
        return bad * self.loss_in + (1.0 - bad) * self.loss_out


@define(frozen=True)
class Conditions:
    """The impairments of one unidirectional network path. Probabilities range from 0 to 1.

    A datagram is delayed by ``delay_s`` plus up to ``jitter_s``, and stays in order. With
    probability ``reorder``, it is held back for ``reorder_s``, so that others overtake it.
    ``rate_bytes_per_s`` (None for unlimited) applies to each stream separately, and to all
    datagrams together, which share a tail-drop queue of ``queue_bytes``.

    On a stream, loss causes a retransmission delay instead. With ``segment_bytes``, stream data
    arrives in chunks of 1 up to that many bytes, regardless of how it was written.
    """

    delay_s: float = field(default=0.001, validator=validators.ge(0.0))
    jitter_s: float = field(default=0.0, validator=validators.ge(0.0))
    loss: float = field(default=0.0, validator=_PROBABILITY)
    burst_loss: BurstLoss | None = None
    duplicate: float = field(default=0.0, validator=_PROBABILITY)
    reorder: float = field(default=0.0, validator=_PROBABILITY)
    reorder_s: float = field(default=0.02, validator=validators.ge(0.0))
    rate_bytes_per_s: float | None = field(default=None, validator=_POSITIVE)
    queue_bytes: int = field(default=65536, validator=validators.ge(0))
    segment_bytes: int | None = field(default=None, validator=_POSITIVE)


class Fate(NamedTuple):
    """The outcome of sending a datagram: zero to two arrival times, and the fault that hit it."""

    arrivals: tuple[float, ...]
    fault: Literal["", "cut", "lost", "lost in a burst", "queue full", "duplicated", "reordered"]


class Way:
    """The emulated unidirectional path from one host to another."""

    __slots__ = ("_bad", "_fault_rngs", "_free_at", "_last_arrival_at", "_rng", "conditions", "cut")

    def __init__(self, conditions: Conditions, rng: SeededRng) -> None:
        self.conditions = conditions
        self.cut: frozenset[Transport] = frozenset()
        """The transports whose packets this path silently drops."""
        self._rng = rng
        self._fault_rngs: dict[str, SeededRng] = {}
        self._bad = False
        # The time at which the queue empties, and the arrival time of the last in-order datagram.
        self._free_at = 0.0
        self._last_arrival_at = 0.0

    def send_datagram(self, size_bytes: int, now: float) -> Fate:
        """Emulate a datagram's delay and faults. On arrival, recheck that the path is not cut."""
        conditions = self.conditions
        if Transport.UDP in self.cut:
            return Fate((), "cut")
        if conditions.loss and self._chance("loss", conditions.loss):
            return Fate((), "lost")
        if conditions.burst_loss is not None and self._lost_in_burst(conditions.burst_loss):
            return Fate((), "lost in a burst")
        leaves = now
        if conditions.rate_bytes_per_s is not None:
            starts = max(now, self._free_at)
            waiting_bytes = (starts - now) * conditions.rate_bytes_per_s
            if waiting_bytes + size_bytes > conditions.queue_bytes:
                return Fate((), "queue full")
            self._free_at = leaves = starts + size_bytes / conditions.rate_bytes_per_s
        arrives = leaves + self.delay()
        if conditions.reorder and self._chance("reorder", conditions.reorder):
            return Fate((arrives + conditions.reorder_s,), "reordered")
        self._last_arrival_at = arrives = max(arrives, self._last_arrival_at)
        if conditions.duplicate and self._chance("duplicate", conditions.duplicate):
            return Fate((arrives, arrives), "duplicated")
        return Fate((arrives,), "")

    def delay(self) -> float:
        """Draw the one-way delay of a packet in seconds, excluding queueing."""
        conditions = self.conditions
        if not conditions.jitter_s:
            return conditions.delay_s
        return conditions.delay_s + self._get_rng("jitter").random() * conditions.jitter_s

    def segment_delay(self) -> float:
        """Draw the one-way delay of a TCP segment in seconds, including retransmissions."""
        conditions, delay_s = self.conditions, self.delay()
        for retries in range(_MAX_SEGMENT_LOSSES):
            lost = conditions.loss and self._chance("segment loss", conditions.loss)
            # Use the average loss rate, because a burst ends before TCP retransmits.
            if not lost and conditions.burst_loss is not None:
                lost = self._chance("segment burst", conditions.burst_loss.share)
            if not lost:
                break
            delay_s += _compute_rto_s(retries)
        return delay_s

    def pieces(self, data: bytes) -> list[bytes]:
        """Split stream data into the chunks that successive reads of the receiver return."""
        max_bytes = self.conditions.segment_bytes
        if max_bytes is None:
            return [data]
        draw, pieces, at = self._get_rng("pieces").draw, [], 0
        while at < len(data):
            size = draw.randint(1, int(max_bytes))
            pieces.append(data[at : at + size])
            at += size
        return pieces

    def _lost_in_burst(self, burst: BurstLoss) -> bool:
        self._bad = (
            not self._chance("burst", burst.leave)
            if self._bad
            else self._chance("burst", burst.enter)
        )
        return self._chance("burst loss", burst.loss_in if self._bad else burst.loss_out)

    def _chance(self, fault: str, probability: float) -> bool:
        return self._get_rng(fault).random() < probability

    def _get_rng(self, fault: str) -> SeededRng:
        if fault not in self._fault_rngs:
            self._fault_rngs[fault] = self._rng.stream(fault)
        return self._fault_rngs[fault]


class StreamEnd(enum.Enum):
    """The connection events that a stream delivers in order with its data."""

    OPENED = "opened"
    """The connection is established. This is always the first item."""
    CLOSED = "closed by the other end"
    RESET = "connection reset"


class Stream:
    """One direction of an emulated TCP connection, which delivers data once and in order.

    While its path is cut, the stream stalls and retransmits with exponential backoff.
    Acknowledgements are not emulated, so cutting the opposite direction has no effect on it.
    """

    __slots__ = ("_free_at", "_in_flight", "_retries", "_retry_at", "way")

    def __init__(self, way: Way) -> None:
        self.way = way
        self._in_flight: deque[tuple[float, bytes | StreamEnd]] = deque()
        self._free_at = 0.0
        self._retry_at = 0.0
        self._retries = 0

    def write(self, item: bytes | StreamEnd, now: float) -> None:
        """Queue data or a connection event on the emulated TCP stream, after earlier writes."""
        leaves = now
        rate = self.way.conditions.rate_bytes_per_s
        if rate is not None and isinstance(item, bytes):
            self._free_at = leaves = max(now, self._free_at) + len(item) / rate
        arrives = leaves + self.way.segment_delay()
        if self._in_flight:
            arrives = max(arrives, self._in_flight[-1][0])
        self._in_flight.append((arrives, item))

    def backlog_bytes(self, now: float) -> float:
        """Return the number of bytes that a rate limit or an outage holds in the send buffer."""
        rate = self.way.conditions.rate_bytes_per_s
        waiting_bytes = max(0.0, self._free_at - now) * rate if rate is not None else 0.0
        if self._retry_at > now:
            # The stream is stalled, so all overdue data awaits retransmission.
            late = (item for at, item in self._in_flight if at <= now)
            waiting_bytes += sum(len(item) for item in late if isinstance(item, bytes))
        return waiting_bytes

    def next_deadline(self) -> float | None:
        """Return when the emulated TCP stream may next deliver data, or None if it is idle."""
        return max(self._in_flight[0][0], self._retry_at) if self._in_flight else None

    def read(self, now: float, *, reachable: bool = True) -> list[bytes | StreamEnd]:
        """Return the TCP data and events that arrived by ``now``; stall if unreachable."""
        if not self._in_flight or self._in_flight[0][0] > now or self._retry_at > now:
            return []
        if Transport.TCP in self.way.cut or not reachable:
            self._retry_at = now + _compute_rto_s(self._retries)
            self._retries += 1
            return []
        self._retry_at, self._retries = 0.0, 0
        arrived: list[bytes | StreamEnd] = []
        pending = bytearray()
        resegment = self.way.conditions.segment_bytes is not None
        while self._in_flight and self._in_flight[0][0] <= now:
            item = self._in_flight.popleft()[1]
            if resegment and isinstance(item, bytes):
                pending += item
                continue
            arrived += self.way.pieces(bytes(pending))
            pending.clear()
            arrived.append(item)
        arrived += self.way.pieces(bytes(pending))
        return [item for item in arrived if item != b""]


class Network:
    """The emulated paths between hosts, all initially open. Any hashable identifies a host."""

    def __init__(self, rng: SeededRng, conditions: Conditions | None = None) -> None:
        self._rng = rng
        self._initial = self._default = conditions if conditions is not None else Conditions()
        self._paths: dict[tuple[Hashable, Hashable], Way] = {}
        # Paths are created lazily, because a large simulation never uses most of them.
        self._partitions: list[frozenset[Hashable]] = []
        self._overrides: dict[tuple[Hashable, Hashable], dict[str, Any]] = {}

    def way(self, source: Hashable, to: Hashable) -> Way:
        """Return the unidirectional path from ``source`` to ``to``, creating it on first use."""
        key = (source, to)
        way = self._paths.get(key)
        if way is None:
            # Seed with strings, because hashes differ between processes.
            rng = self._rng.stream(str(source), str(to))
            way = self._paths[key] = Way(self._default, rng)
            if any((source in side) != (to in side) for side in self._partitions):
                way.cut = frozenset(Transport)
        return way

    def impair_all(self, **changes: Any) -> None:
        """Set impairments (delay, loss, ...) on all paths. Per-path ones take precedence."""
        self._default = evolve(self._default, **changes)
        for key, way in self._paths.items():
            way.conditions = evolve(self._default, **self._overrides.get(key, {}))

    def restore_all(self) -> None:
        """Remove the network-wide impairments, but keep those set on individual paths."""
        self._default = self._initial
        self.impair_all()

    def impair(self, source: Hashable, to: Hashable, **changes: Any) -> None:
        """Set impairments (delay, loss, ...) on the emulated path from ``source`` to ``to``."""
        overrides = self._overrides.setdefault((source, to), {})
        way = self.way(source, to)
        way.conditions = evolve(self._default, **{**overrides, **changes})
        overrides.update(changes)

    def restore(self, source: Hashable, to: Hashable) -> None:
        """Remove the impairments set on the emulated path from ``source`` to ``to``."""
        self._overrides.pop((source, to), None)
        self.way(source, to).conditions = self._default

    def cut(self, source: Hashable, to: Hashable, *, only: Transport | None = None) -> None:
        """Drop all traffic from ``source`` to ``to``, or ``only`` that of one transport."""
        way = self.way(source, to)
        way.cut |= frozenset(Transport) if only is None else {only}

    def partition(self, side: Collection[Hashable]) -> None:
        """Drop all traffic between the hosts in ``side`` and all others, including future ones."""
        inside = frozenset(side)
        self._partitions.append(inside)
        for (source, to), way in self._paths.items():
            if (source in inside) != (to in inside):
                way.cut = frozenset(Transport)

    def mend(self, source: Hashable, to: Hashable) -> None:
        """Reopen the path from ``source`` to ``to`` after a `cut` or `partition`."""
        self.way(source, to).cut = frozenset()

    def mend_all(self) -> None:
        """Reopen all paths after any `cut` or `partition`."""
        self._partitions.clear()
        for way in self._paths.values():
            way.cut = frozenset()

    def clear(self) -> None:
        """Reset the emulated network to its initial state, without cuts or impairments."""
        self.mend_all()
        self._overrides.clear()
        self.restore_all()


def _compute_rto_s(retries: int) -> float:
    return compute_backoff_s(retries, min_s=FIRST_RETRANSMISSION_S, max_s=LAST_RETRANSMISSION_S)
