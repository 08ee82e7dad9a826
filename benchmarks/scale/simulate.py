"""Simulates meshes of full engines in virtual time, through a sequence of measured phases.

An abstract model of the protocol would be cheaper, but would only measure the model.
"""

import resource
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any, TypedDict

from attrs import define

from meshnet.core.switch.mac_owners import MACS
from meshnet.core.topology.records import TOPOLOGY, read_record
from meshnet.crdt import LwwMap
from meshnet.ids import ChannelId, PeerName
from meshnet.testing import Cluster, Host, SeededRng
from meshnet.testing.sim.cluster import MAX_WAKES_PER_INSTANT
from scale.beginnings import inject_records, seed_journals, suppress_gossip
from scale.traffic import TrafficMeter

CHANNEL = "bench"
CHANNEL_ID = ChannelId(CHANNEL, LwwMap.name)
# Sampling interval for the propagation of an update.
SAMPLE_INTERVAL_S = 0.005
# After this long without an update, nothing is in flight and every link has seen traffic.
QUIET_S = 30.0
# Time for peers with seeded journals to establish their links, measure them and announce the costs.
SETTLED_S = 4.0
# Time after which no peer is still delaying updates to batch them.
BATCHES_FLUSHED_S = 5.0
# Above this number of peers, convergence during a partition is short-circuited by injecting
# records.
MAX_PEERS_FOR_FULL_PARTITION = 200
# A peer that learns that half of the mesh is unreachable selects new links, which the others must
# learn in a further round.
RELINK_ROUNDS = 2
# The maximum number of peers that write the entries.
WRITERS = 50
DEFAULT_DEGREE = 32
# Hosts poll the network at this interval, and process all input that has arrived as one batch.
TICK_S = 0.005
# Delay before an update is signed, in a batch with others.
SIGN_DELAY_S = 2 * TICK_S

Curve = list[tuple[float, float]]
"""Points of (seconds, fraction of peers that have the update)."""


class OutOfTimeError(Exception):
    """The simulation has exceeded its wall-clock time budget."""


class Propagation(TypedDict):
    """Times at which an update reached 50 %, 99 % and 100 % of the peers, or None on timeout."""

    t50_s: float | None
    t99_s: float | None
    t100_s: float | None
    curve: Curve


@define
class Options:
    """Simulation parameters. ``budget_s`` is wall-clock time; all other times are virtual."""

    peers: int
    entries: int
    degree: int = DEFAULT_DEGREE
    seed: int = 1
    delay_s: float = 0.01
    jitter_s: float = 0.005
    changes: int = 5
    idle_s: float = 60.0
    partition_s: float = 60.0
    budget_s: float = 3600.0
    snooping: bool = False


class Simulation:
    """A simulated mesh with one method per benchmark phase. Measurements go into ``results``."""

    def __init__(self, options: Options) -> None:
        self.options = options
        self.results: dict[str, Any] = {}
        self._rng = SeededRng(options.seed, "control plane")
        self._meter = TrafficMeter()
        self._started = time.monotonic()
        self._reported_at = 0.0
        self._phase = ""
        self._memory_before = _rss_bytes()
        self.cluster = Cluster(
            seed=options.seed,
            delay_s=options.delay_s,
            jitter_s=options.jitter_s,
            tick_s=TICK_S,
        )
        self.cluster.trace = self._meter
        # Every peer may wake many times at one instant. Each host enforces its own limit.
        self.cluster.clock.max_actions_at_once = MAX_WAKES_PER_INSTANT * options.peers
        self._version = 0

    # Phases.

    def form(self) -> None:
        """Start all peers simultaneously, each with a random earlier peer as its target."""
        draw = self._rng.stream("form").draw
        self._enter("form")
        self._add_hosts()
        hosts = self.cluster.hosts
        for number, host in enumerate(hosts[1:], start=1):
            host.connect(hosts[draw.randrange(number)])
        self._measure_forming("form")

    def rush(self) -> None:
        """Start all peers simultaneously, each with the first peer as its target."""
        self._enter("rush")
        self._add_hosts()
        first, *others = self.cluster.hosts
        for host in others:
            host.connect(first)
        self._measure_forming("rush")

    def resume(self) -> None:
        """Start all peers simultaneously with each other's records on disk, as after a power
        cut."""
        self._enter("resume")
        self._start_with_journals()
        self._measure_forming("resume")

    def stand(self) -> None:
        """Set up an already converged mesh, without simulating the gossip that would form it."""
        self._enter("stand")
        with suppress_gossip():
            self._start_with_journals()
            self._run_for(SETTLED_S)
            inject_records(self.cluster.hosts, self.cluster.now)
            if self.options.snooping:
                inject_records(self.cluster.hosts, self.cluster.now, MACS)
            self._run_for(BATCHES_FLUSHED_S)
        self._measure_forming("stand")

    def fill(self) -> None:
        """Write the configured number of entries, split evenly among the writers, and time
        convergence."""
        self._enter("fill")
        hosts, entries = self.cluster.hosts[:WRITERS], self.options.entries
        for number, host in enumerate(hosts):
            keys = range(number, entries, len(hosts))
            if keys:
                self._write(host, {f"key {key}": b"first value" for key in keys})
        start = self.cluster.now
        self._run_for(SIGN_DELAY_S)
        duration_s = self._time_until(
            self._has_converged, within_s=300.0, every_s=0.25, since=start
        )
        self.results["fill"] = {"entries": entries, "settled_s": duration_s}
        self._meter.pop_totals()
        self._measure_memory()

    def idle(self) -> None:
        """Measure the background traffic of an idle mesh."""
        self._enter("idle")
        self._run_for(QUIET_S)
        self._meter.pop_totals()
        self._run_for(self.options.idle_s)
        sent, idle_s = self._meter.pop_totals(), self.options.idle_s
        rates = sorted(size * 8 / 1000 / idle_s for size in sent.by_host.values())
        self.results["idle"] = {
            "kbit_per_s_mean": statistics.mean(rates),
            "kbit_per_s_max": rates[-1],
            "packets_per_s": sent.packets / idle_s / self.options.peers,
        }

    def disseminate(self) -> None:
        """Measure the propagation latency and traffic cost of single-entry updates."""
        self._enter("disseminate")
        runs: list[Propagation] = []
        packets: list[float] = []
        size_bytes: list[float] = []
        idle_kbit = self.results.get("idle", {}).get("kbit_per_s_mean", 0.0)
        for writer in self._rng.stream("writers").draw.sample(
            self.cluster.hosts, self.options.changes
        ):
            self._run_for(2.0)
            self._meter.pop_totals()
            start = self.cluster.now
            self._change(writer)
            runs.append(self._measure_propagation([writer], within_s=30.0))
            sent, duration_s = self._meter.pop_totals(), self.cluster.now - start
            idle_bytes = idle_kbit * 1000 / 8 * duration_s * self.options.peers
            packets.append(sent.packets / self.options.peers)
            size_bytes.append((sent.bytes - idle_bytes) / self.options.peers)
        worst = max(runs, key=_get_t99_s)
        self.results["disseminate"] = {
            **worst,
            "changes": len(runs),
            "t99_median_s": statistics.median(map(_get_t99_s, runs)),
            "packets_per_peer": statistics.mean(packets),
            "bytes_per_peer": statistics.mean(size_bytes),
        }

    def partition(self) -> None:
        """Partition the mesh in half, write on both sides, heal it, and time convergence."""
        self._enter("partition")
        hosts = self.cluster.hosts
        half = self._rng.stream("halves").draw.sample(hosts, len(hosts) // 2)
        others = [host for host in hosts if host not in half]
        self.cluster.partition(half)
        if len(hosts) > MAX_PEERS_FOR_FULL_PARTITION:
            self._converge_partitions(half, others)
        else:
            self._run_for(self.options.partition_s)
        components = _find_components(hosts)
        self._change(half[0])
        self._change(others[0])
        self._run_for(QUIET_S)
        self.cluster.mend()
        start = self.cluster.now
        known = self._measure_propagation([half[0], others[0]], within_s=60.0)
        healed = self._time_until(self._has_converged, within_s=60.0, every_s=0.1, since=start)
        self.results["partition"] = {**known, "parts": len(components), "healed_s": healed}
        self._meter.pop_totals()

    def restart(self, share: float = 0.3) -> None:
        """Crash and immediately restart a fraction of the peers, and time convergence."""
        self._enter("restart")
        hosts = self.cluster.hosts
        chosen = self._rng.stream("restart").draw.sample(hosts, round(share * len(hosts)))
        for host in chosen:
            host.crash()
        for host in chosen:
            host.start()
        self.results["restart"] = {
            "peers": len(chosen),
            "settled_s": self._time_until(self._has_converged, within_s=120.0, every_s=0.25),
        }
        self._meter.pop_totals()

    def die(self, share: float = 0.8, *, silent: bool = False) -> None:
        """Crash a fraction of the peers permanently, and time how long the survivors take to
        reconnect."""
        self._enter("die")
        hosts = self.cluster.hosts
        for host in self._rng.stream("die").draw.sample(hosts, round(share * len(hosts))):
            host.crash(silent=silent)
        start = self.cluster.now
        survivors = [host for host in hosts if host.up]
        one = self._time_until(
            lambda: len(_find_components(survivors)) == 1, within_s=120.0, every_s=0.1
        )
        routed = self._time_until(self._all_routed, within_s=120.0, every_s=0.1, since=start)
        self.results["die"] = {"left": len(survivors), "one_component_s": one, "routed_s": routed}
        self._meter.pop_totals()

    # Helpers.

    def _converge_partitions(self, *parts: list[Host]) -> None:
        """Let each side of a partition detect it and relink, injecting records instead of
        gossiping.

        Gossip would relay a million records here, and this stage is not measured.
        """
        with suppress_gossip():
            self._run_for(self.options.partition_s)
            for _ in range(RELINK_ROUNDS):
                for part in parts:
                    inject_records(part, self.cluster.now)
                self._run_for(SETTLED_S)
            for part in parts:
                inject_records(part, self.cluster.now)
            self._run_for(BATCHES_FLUSHED_S)

    def _add_hosts(self) -> None:
        for number in range(1, self.options.peers + 1):
            self.cluster.add(
                f"host{number}",
                degree=self.options.degree,
                multicast_snooping=self.options.snooping,
            )

    def _start_with_journals(self) -> None:
        self._add_hosts()
        options = self.options
        rtt_s = 2 * options.delay_s + options.jitter_s
        seed_journals(self.cluster.hosts, options.degree, rtt_s)
        self._meter.pop_totals()
        for host in self.cluster.hosts:
            host.start()

    def _measure_forming(self, phase: str) -> None:
        formed_s = self._time_until(self._has_converged, within_s=120.0, every_s=0.25)
        sent, hosts = self._meter.pop_totals(), self.cluster.hosts
        self.results[phase] = {
            "settled_s": formed_s,
            "packets": sent.packets,
            "bytes_per_peer": sent.bytes / len(hosts),
            "most_links": max(len(_get_links(host)) for host in hosts),
            "links_per_peer": statistics.mean(len(_get_links(host)) for host in hosts),
        }
        self._measure_memory()

    def _write(self, host: Host, values: dict[str, bytes]) -> None:
        """Write all values in one update. Only the writers open the channel."""
        opened, origin = host.channel(CHANNEL, LwwMap), host.engine.channels.origin
        bulk = LwwMap()
        for key, value in values.items():
            bulk.apply(opened.value.put(origin, key, value))
        host.engine.update(opened, bulk, self.cluster.now)
        host.drain()

    def _change(self, host: Host) -> None:
        self._version += 1
        self._write(host, {f"changed by {host.nickname}": b"%d" % self._version})

    def _measure_propagation(self, writers: list[Host], *, within_s: float) -> Propagation:
        """Run until all peers have the latest fragments of ``writers``, and record the curve."""
        start = self.cluster.now
        self._run_for(SIGN_DELAY_S)
        expected = {host.name: _sequence(host, host.name) for host in writers}
        pending = [host for host in self.cluster.hosts if host.up]
        count = len(pending)
        curve: Curve = []
        while True:
            pending = [
                host
                for host in pending
                if any(_sequence(host, name) < number for name, number in expected.items())
            ]
            known = round(1.0 - len(pending) / count, 6)
            elapsed_s = self.cluster.now - start
            if not curve or known != curve[-1][1]:
                curve.append((round(elapsed_s, 4), known))
            if not pending or elapsed_s >= within_s:
                break
            self._run_for(SAMPLE_INTERVAL_S)
        return {
            "t50_s": _find_time_to_reach(curve, 0.5),
            "t99_s": _find_time_to_reach(curve, 0.99),
            "t100_s": _find_time_to_reach(curve, 1.0),
            "curve": curve,
        }

    def _has_converged(self) -> bool:
        """Return True if the mesh has converged.

        Every peer must have a route to every other, and a direct link if the degree allows a full
        mesh. All replicas must be identical, and the announced links must match the actual ones.
        """
        if not self._all_routed():
            return False
        up = [host for host in self.cluster.hosts if host.up]
        if any(_get_announced_links(host) != _get_links(host) for host in up):
            return False
        if len(up) <= self.options.degree and any(
            len(_get_links(host)) < len(up) - 1 for host in up
        ):
            return False
        first = up[0].engine.gossip.replica.index.digest
        return all(host.engine.gossip.replica.index.digest == first for host in up)

    def _all_routed(self) -> bool:
        up = [host for host in self.cluster.hosts if host.up]
        if any(len(host.engine.routes()) < len(up) - 1 for host in up):
            return False
        names = {host.name for host in up}
        return all(names - {host.name} <= host.engine.routes().keys() for host in up)

    def _time_until(
        self,
        condition: Callable[[], bool],
        *,
        within_s: float,
        every_s: float,
        since: float | None = None,
    ) -> float | None:
        start = since if since is not None else self.cluster.now
        limit = self.cluster.now + within_s
        while not condition():
            if self.cluster.now >= limit:
                return None
            self._run_for(every_s)
        return self.cluster.now - start

    def _run_for(self, duration_s: float) -> None:
        """Advance virtual time and report progress.

        Raises OutOfTimeError if the budget is exceeded.
        """
        end = self.cluster.now + duration_s
        while (remaining_s := end - self.cluster.now) > 1e-9:
            self.cluster.run_for(min(remaining_s, 0.05))
            for host in self.cluster.hosts:
                host.events.clear()
            elapsed_s = time.monotonic() - self._started
            if elapsed_s - self._reported_at > 5.0:
                self._report_progress(elapsed_s)
            if elapsed_s > self.options.budget_s:
                raise OutOfTimeError(
                    f"{self._phase}: exceeded the time budget of {self.options.budget_s:.0f} s"
                )

    def _enter(self, phase: str) -> None:
        self._phase = phase
        self._report_progress(time.monotonic() - self._started)

    def _report_progress(self, elapsed_s: float) -> None:
        self._reported_at = elapsed_s
        sys.stderr.write(
            f"{self.options.peers} peers, {self._phase}: {self.cluster.now - 1000:.1f} s virtual, "
            f"{elapsed_s:.0f} s real, {_rss_bytes() / 2**20:.0f} MiB\n"
        )
        sys.stderr.flush()

    def _measure_memory(self) -> None:
        grown = (_rss_bytes() - self._memory_before) / self.options.peers
        self.results["memory"] = {
            "mib_per_peer": grown / 2**20,
            "peak_rss_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024,
        }


def _sequence(host: Host, writer: PeerName) -> int:
    fragment = host.engine.gossip.replica.get(CHANNEL_ID, writer)
    return fragment.head.sequence if fragment is not None else -1


def _get_t99_s(run: Propagation) -> float:
    return run["t99_s"] if run["t99_s"] is not None else float("inf")


def _find_time_to_reach(curve: Curve, share: float) -> float | None:
    return next((at for at, known in curve if known >= share - 1e-9), None)


def _get_links(host: Host) -> set[PeerName]:
    return set(host.engine.links.by_peer)


def _get_announced_links(host: Host) -> set[PeerName]:
    """Return the peers to which the host's own peer record announces links."""
    fragment = host.engine.gossip.replica.get(TOPOLOGY, host.name)
    assert fragment is not None, "a peer publishes its record at startup"
    return set(read_record(host.name, b"", dict(fragment.tree)).links)


def _find_components(hosts: list[Host]) -> list[set[PeerName]]:
    """Return the connected components by links that are up at both ends, ignoring routing
    tables."""
    links = {host.name: _get_links(host) for host in hosts if host.up}
    unseen, parts = set(links), list[set[PeerName]]()
    while unseen:
        part, frontier = set[PeerName](), [unseen.pop()]
        while frontier:
            name = frontier.pop()
            part.add(name)
            adjacent = {other for other in links[name] & unseen if name in links[other]}
            unseen -= adjacent
            frontier += adjacent
        parts.append(part)
    return parts


def _rss_bytes() -> int:
    with open("/proc/self/statm", encoding="ascii") as statm:  # noqa: PTH123 -- a fixed procfs path
        return int(statm.read().split()[1]) * resource.getpagesize()
