"""A takeover in a simulated mesh whose hosts have fake kernels: pause, loss and ESP keys."""

import json
from collections.abc import Iterator
from contextlib import closing

import pytest

from meshnet.core.fastpath.handover import FastPathHandover
from meshnet.core.fastpath.manager import HOLD_S, RENEGOTIATE_S, FastPaths
from meshnet.ids import Endpoint
from meshnet.ports import EspKey, FlowDiff, Seal
from meshnet.testing import Cluster, Host, MemoryFastPath
from meshnet.wire.fast_path import compute_heartbeat_mac
from support.clusters import form_mesh
from support.matrix import deep_only
from support.samples import BROADCAST, ethernet

TICK_S = 0.02
TUNNEL_PORT = 6784
MAX_PAUSE_S = 1.0
"""The protocol's share of the 2 s for which a takeover may pause traffic in user space."""


class Machine:
    """A simulated host with a kernel that outlives its nodes, driven as `FastPathIO` does."""

    def __init__(self, host: Host, wire: dict[Endpoint, MemoryFastPath]) -> None:
        self.host = host
        at = Endpoint(host.address.host, TUNNEL_PORT)
        self.kernel = MemoryFastPath(wire, at, compute_heartbeat_mac(host.name), can_seal=True)
        self.mac = self.kernel.host_mac[:5] + bytes((self.kernel.host_mac[5] ^ 1,))
        self.paths: FastPaths | None = None
        self._retired: set[EspKey] = set()

    def open_fast_path(self, handover: FastPathHandover | None = None) -> None:
        engine, cluster = self.host.engine, self.host.cluster
        self.paths = engine.data_path.receiver.fast_paths = FastPaths(
            engine.name,
            engine.data_path,
            vni=5,
            port=TUNNEL_PORT,
            can_seal=True,
            any_port=True,
            rng=cluster.rng.stream("fast path", self.host.life),
            now=cluster.now,
        )
        self.paths.adopt(handover.tunnels if handover is not None else (), cluster.now)
        self.host.send(ethernet(BROADCAST, self.mac))

    def sync_kernel(self) -> None:
        if self.paths is None:
            return
        while (diff := self.paths.flows.take_diff(3)) is not None or self.paths.flows.has_pending:
            if diff is not None:
                self._apply(diff)
        for frame in self.paths.frames_to_inject():
            self.kernel.inject(frame)
        self.paths.receive_frames(self.kernel.misses())
        self.paths.frames_offloaded = self.kernel.frames_sent()
        self.host.drain()

    def _apply(self, diff: FlowDiff) -> None:
        """Apply a diff as the kernel would: an SA is identified by its SPI, and never returns."""
        seals: dict[str, Seal | None] = {}
        for address, seal in diff.seals.items():
            installed = self.kernel.seals.get(address)
            before = installed.outbound if installed is not None else None
            after = seal.outbound if seal is not None else None
            if before is not None and after is not None and before.spi == after.spi:
                after = before
            elif before is not None:
                self._retired.add(before)
            assert after is None or (after.secret and after not in self._retired)
            seals[address] = seal._replace(outbound=after) if seal is not None else None
        self.kernel.apply(diff.replaced(seals=seals))
        for flow in self.kernel.flows.values():
            assert flow.goes_by is None or self.kernel.seals[flow.goes_by.host].outbound, (
                "plaintext"
            )


class World:
    """Machines of which two exchange numbered frames, through their kernels where possible."""

    def __init__(
        self, seed: int, count: int = 3, *, has_kernels: bool = True, **config: int
    ) -> None:
        self.cluster = Cluster(seed, config=config)
        wire: dict[Endpoint, MemoryFastPath] = {}
        hosts = form_mesh(self.cluster.add_many(count), within_s=60, every_s=0.1)
        self.cluster.run_for(31)  # The hosts prune their links, and persist each other's records.
        self.machines = [Machine(host, wire) for host in hosts]
        self.one = self.machines[-1]
        linked = self.one.host.engine.links.by_peer
        self.two = min(self.machines[:-1], key=lambda machine: machine.host.name in linked)
        self._has_kernels = has_kernels
        self._number = 0
        self.lost: list[float] = []
        for machine in (self.one, self.two):
            if has_kernels:
                machine.open_fast_path()
        self.run_for(3)
        self.lost.clear()

    def close(self) -> None:
        for machine in self.machines:
            machine.kernel.close()

    def run_for(self, duration_s: float) -> None:
        for _ in range(round(duration_s / TICK_S)):
            self._number += 1
            sent = []
            for sender, receiver in ((self.one, self.two), (self.two, self.one)):
                frame = ethernet(receiver.mac, sender.mac, self._number.to_bytes(46, "big"))
                sent.append((frame, receiver))
                if not sender.kernel.send(frame) and sender.host.up:
                    sender.host.send(frame)
                sender.sync_kernel()
            self.cluster.run_for(TICK_S)
            if not all(f in r.kernel.received[-9:] or f in r.host.frames[-99:] for f, r in sent):
                self.lost.append(self.cluster.now)

    def stop(self, machine: Machine) -> FastPathHandover:
        """Stop a machine's node for a successor, and return what the successor receives."""
        tunnels = ()
        if machine.paths is not None:
            tunnels = machine.paths.hand_over(self.cluster.now)
            while machine.paths.is_awaiting_peers:
                self.run_for(TICK_S)
            machine.sync_kernel()
        machine.paths = None
        machine.host.stop()
        encoded = json.dumps(FastPathHandover("memory", tunnels).to_json())
        return FastPathHandover.from_json(json.loads(encoded))

    def start(
        self, machine: Machine, handover: FastPathHandover, open_after_s: float = 0.0
    ) -> None:
        machine.host.start()
        machine.host.engine.path_changed(self.cluster.now)
        machine.host.drain()
        self.run_for(open_after_s)
        if self._has_kernels:
            machine.open_fast_path(handover)

    def is_negotiated(self) -> bool:
        return all(
            machine.paths is not None and machine.paths.is_up(other.host.name)
            for machine, other in ((self.one, self.two), (self.two, self.one))
        )


@pytest.fixture
def world() -> Iterator[World]:
    with closing(World(1)) as created:
        yield created


@pytest.mark.slow
@deep_only(cases=["1", "3", "4", "5", "6"])
@pytest.mark.parametrize("seed", range(1, 7))
def test_overlapping_takeovers_lose_no_frame_and_replace_the_keys(seed: int) -> None:
    partial_mesh = {"count": 9, "degree": 4} if seed < 2 else {}
    with closing(World(seed, **partial_mesh)) as world:
        draw = world.cluster.rng.stream("schedule")
        keys = world.one.kernel.seals[world.two.host.address.host]
        world.cluster.impair(loss=0.05)
        stopped: dict[Machine, FastPathHandover] = {}
        for step in range(8):
            machine = (world.one, world.two)[draw(1)[0] % 2]
            if machine in stopped:
                world.start(machine, stopped.pop(machine), draw(1)[0] / 500)
            elif step < 6:
                stopped[machine] = world.stop(machine)
            world.run_for(draw(1)[0] / 200)
        for machine, handover in stopped.items():
            world.start(machine, handover)
        world.cluster.restore()
        world.run_for(HOLD_S + 1)
        assert world.lost == []
        assert world.is_negotiated()
        assert not set(keys[:2]) & set(world.one.kernel.seals[world.two.host.address.host][:2])


def test_tunnel_is_removed_if_no_successor_comes(world: World) -> None:
    world.stop(world.one)
    world.run_for(HOLD_S - 1)
    assert world.lost == []
    world.run_for(2)
    assert not world.two.kernel.seals
    assert not any(flow.goes_by for flow in world.two.kernel.flows.values())


def test_crash_is_not_held(world: World) -> None:
    world.one.paths = None
    world.one.host.crash(silent=True)
    world.run_for(1)
    assert not world.two.kernel.send(ethernet(world.one.mac, world.two.mac))


def test_mac_address_that_moves_leaves_the_held_tunnel(world: World) -> None:
    world.stop(world.one)
    [third] = [each for each in world.machines if each not in (world.one, world.two)]
    third.host.send(ethernet(BROADCAST, world.one.mac))
    world.run_for(1)
    assert not world.two.kernel.send(ethernet(world.one.mac, world.two.mac))


def test_tunnel_that_breaks_during_the_takeover_is_given_up(world: World) -> None:
    handover = world.stop(world.one)
    world.one.kernel.is_cut = True
    world.start(world.one, handover)
    world.run_for(RENEGOTIATE_S + 2)
    world.lost.clear()
    world.run_for(1)
    assert world.lost == []


@pytest.mark.slow
@deep_only(cases=["full-1", "partial-1"])
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("size", [{}, {"count": 12, "degree": 4}], ids=["full", "partial"])
def test_user_space_resumes_promptly(seed: int, size: dict[str, int]) -> None:
    with closing(World(seed, has_kernels=False, **size)) as world:
        stopped_at = world.cluster.now
        handover = world.stop(world.one)
        world.run_for(0.1)
        world.start(world.one, handover)
        world.run_for(5)
        assert world.lost[-1] - stopped_at < MAX_PAUSE_S
