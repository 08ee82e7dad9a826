"""Fault schedules for a simulated cluster, drawn from a seed or written manually."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from typing import Any

from attrs import define, field

from meshnet.testing.emulator import BurstLoss, Transport
from meshnet.testing.rng import SeededRng
from meshnet.testing.sim.cluster import Cluster, Host


class FaultKind(enum.Enum):
    """A kind of fault that a simulation can inject."""

    IMPAIR = "impair"
    """Change the network conditions between two hosts, or everywhere if none is given."""
    CUT = "cut"
    CUT_ONE_WAY = "cut one way"
    CUT_UDP = "cut UDP"
    """Block UDP but not TCP, as a firewall might."""
    PARTITION = "partition"
    RESET = "reset"
    CRASH = "crash"
    """Kill the process, and start it again when the fault ends."""
    CRASH_SILENTLY = "crash silently"
    """Kill the whole machine, so that its connections are not reset."""
    RESTART = "restart"
    LOSE_DISK = "lose disk"
    """Restart with an empty disk, and therefore as a new peer."""
    SET_BACK = "set back"
    """Restart with the disk rolled back to its initial state, as if restored from a backup."""
    LEAVE = "leave"
    """Shut down gracefully, and start again when the fault ends."""
    JOIN = "join"
    """Add a host that connects to an existing one."""

    def __repr__(self) -> str:
        """Return valid Python, so that the faults of a failed run can be pasted into a test."""
        return str(self)


@define(frozen=True)
class Fault:
    """A scheduled fault that begins after ``at_s`` seconds and lasts for ``for_s`` seconds.

    ``hosts`` are indices into the cluster's hosts, modulo their number.
    """

    kind: FaultKind
    at_s: float
    for_s: float = 0.0
    hosts: tuple[int, ...] = ()
    changes: dict[str, Any] = field(factory=dict)
    """The fields of `Conditions` to change, for an IMPAIR fault."""

    def begin(self, cluster: Cluster) -> None:
        """Inject this scheduled fault into the simulated cluster."""
        hosts = [cluster.hosts[number % len(cluster.hosts)] for number in self.hosts]
        if self.kind is FaultKind.PARTITION:
            cluster.partition(hosts)
        elif self.kind is FaultKind.JOIN:
            cluster.add(f"joined{len(cluster.hosts) + 1}").connect(hosts[0])
        elif self.kind is FaultKind.IMPAIR:
            cluster.impair(*hosts, **self.changes)
        elif len(hosts) == 2:
            self._begin_between(cluster, hosts[0], hosts[1])
        else:
            self._begin_on(hosts[0])

    def end(self, cluster: Cluster) -> None:
        """Remove this fault from ``cluster``, leaving recovery to the mesh."""
        hosts = [cluster.hosts[number % len(cluster.hosts)] for number in self.hosts]
        if self.kind is FaultKind.IMPAIR:
            cluster.restore(*hosts)
        elif self.kind in _CUTS:
            cluster.mend(*hosts)
        elif self.kind is FaultKind.PARTITION:
            for one in hosts:
                for other in cluster.hosts:
                    cluster.mend(one, other)
        elif self.kind in _DOWN and not hosts[0].up:
            hosts[0].start()

    def _begin_between(self, cluster: Cluster, one: Host, other: Host) -> None:
        if self.kind is FaultKind.RESET:
            cluster.reset(one, other)
        else:
            only = Transport.UDP if self.kind is FaultKind.CUT_UDP else None
            cluster.cut(one, other, one_way=self.kind is FaultKind.CUT_ONE_WAY, only=only)

    def _begin_on(self, host: Host) -> None:
        if not host.up:
            return  # Another fault has already stopped the host.
        if self.kind is FaultKind.LEAVE:
            host.stop()
        elif self.kind in _DOWN:
            host.crash(silent=self.kind is FaultKind.CRASH_SILENTLY)
        elif self.kind is FaultKind.LOSE_DISK:
            host.lose_disk()
        elif self.kind is FaultKind.SET_BACK:
            host.set_back()
        else:
            host.restart()


_CUTS = {FaultKind.CUT, FaultKind.CUT_ONE_WAY, FaultKind.CUT_UDP}
_DOWN = {FaultKind.CRASH, FaultKind.CRASH_SILENTLY, FaultKind.LEAVE}
_BETWEEN_TWO = {FaultKind.RESET, *_CUTS}


def draw_faults(
    rng: SeededRng, *, hosts: int, count: int, duration_s: float, joins: int = 0
) -> list[Fault]:
    """Draw ``count`` random faults and ``joins`` host joins within ``duration_s``, sorted by time.

    Each fault has its own random stream, so adding one does not change the others.
    """
    kinds = [kind for kind in FaultKind if kind is not FaultKind.JOIN]
    faults = [_draw_fault(rng.stream(n), kinds, hosts, duration_s) for n in range(count)]
    faults += [
        _draw_fault(rng.stream("join", n), [FaultKind.JOIN], hosts, duration_s)
        for n in range(joins)
    ]
    return sorted(faults, key=lambda fault: fault.at_s)


def schedule(cluster: Cluster, faults: Iterable[Fault]) -> None:
    """Schedule the start and end of each fault, relative to the cluster's current time."""
    for fault in faults:
        _schedule_fault(cluster, fault)


def end_faults(cluster: Cluster) -> None:
    """Remove all network faults, and start every host that is down."""
    cluster.end_of_faults()
    for host in cluster.hosts:
        if not host.up:
            host.start()


def _schedule_fault(cluster: Cluster, fault: Fault) -> None:
    # The clock preserves this order if both deadlines are equal.
    cluster.clock.call_after(fault.at_s, lambda: fault.begin(cluster))
    cluster.clock.call_after(fault.at_s + fault.for_s, lambda: fault.end(cluster))


def _draw_fault(rng: SeededRng, kinds: Sequence[FaultKind], hosts: int, duration_s: float) -> Fault:
    draw = rng.draw
    kind = draw.choice(kinds)
    at_s = draw.uniform(0.0, duration_s)
    # Round to milliseconds, because users read these values and paste them into tests.
    at_s, for_s = round(at_s, 3), round(draw.uniform(0.2, max(duration_s - at_s, 0.3)), 3)
    chosen: tuple[int, ...]
    changes: dict[str, Any] = {}
    if kind is FaultKind.PARTITION:
        chosen = tuple(sorted(draw.sample(range(hosts), draw.randint(1, max(1, hosts // 2)))))
    elif kind is FaultKind.IMPAIR:
        chosen = tuple(draw.sample(range(hosts), 2)) if draw.random() < 0.7 else ()
        changes = _draw_changes(rng)
    elif kind in _BETWEEN_TWO:
        chosen = tuple(draw.sample(range(hosts), 2))
    else:
        chosen = (draw.randrange(hosts),)
    has_duration = kind in _DOWN or kind in _CUTS or kind in (FaultKind.IMPAIR, FaultKind.PARTITION)
    return Fault(kind, at_s, for_s if has_duration else 0.0, chosen, changes)


def _draw_changes(rng: SeededRng) -> dict[str, Any]:
    """Draw one or two random network impairments."""
    draw = rng.draw
    all_changes: dict[str, Any] = {
        "loss": round(draw.uniform(0.02, 0.5), 3),
        "burst_loss": BurstLoss(
            enter=round(draw.uniform(0.01, 0.2), 3), leave=round(draw.uniform(0.05, 0.5), 3)
        ),
        "delay_s": round(draw.uniform(0.01, 0.4), 3),
        "jitter_s": round(draw.uniform(0.01, 0.3), 3),
        "duplicate": round(draw.uniform(0.05, 0.8), 3),
        "reorder": round(draw.uniform(0.05, 0.6), 3),
        "rate_bytes_per_s": float(draw.randint(4_000, 100_000)),
        "segment_bytes": draw.randint(1, 200),
    }
    return {
        name: all_changes[name] for name in draw.sample(sorted(all_changes), draw.randint(1, 2))
    }
