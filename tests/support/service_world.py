"""Simulated nodes that run the real `Addresses`, `Endpoints` and `Services`."""

import asyncio
import contextlib
import functools
import inspect
import logging
from collections.abc import Callable
from ipaddress import ip_network

from meshnet import Addresses, Services
from meshnet.errors import MeshError
from meshnet.features.endpoints import Entry
from meshnet.features.endpoints.endpoints import Endpoints
from meshnet.features.ipam.allocations import Use
from meshnet.ids import SUPPORTS_SERVICES, Address
from meshnet.testing import Cluster, Host
from support.simulated_mesh import SimulatedMesh, run_simulated

RANGE = ip_network("10.32.0.0/28")
CAPACITY = RANGE.num_addresses - 2


class Node:
    """A host with its containers, which outlast its node. An ``is_old`` one lacks services."""

    def __init__(self, host: Host, range_, *, is_old: bool) -> None:
        self.host, self.range, self.is_old = host, range_, is_old
        self.containers: dict[str, Address] = {}
        self.stolen: list[Use] = []
        """The allocations to containers of an address that this node knew as a VIP just then."""
        self.is_running = False

    def __repr__(self) -> str:
        return self.host.nickname

    async def start(self) -> None:
        if not self.host.up:
            self.host.start()
        self.mesh, self._stack = SimulatedMesh(self.host), contextlib.AsyncExitStack()
        enter = self._stack.enter_async_context
        self.addresses = await enter(Addresses(self.mesh, self.range))
        self.endpoints = await enter(Endpoints(self.addresses))
        if not self.is_old:
            self.services = await enter(Services(self.endpoints))
            self._watch_allocations()
        self.is_running = True

    def _watch_allocations(self) -> None:
        uses, index = self.addresses._allocator.uses, self.services.registry._index
        add = uses.add

        def add_checked(use: Use) -> None:
            if not use.id.startswith("meshnet.service/") and index.list_services(use.address):
                self.stolen.append(use)
            add(use)

        uses.add = add_checked

    async def crash(self) -> None:
        self.is_running = False
        self.mesh.crash()
        await self._stack.aclose()

    async def run_container(self, name: str, timeout_s: float = 3.0) -> Address:
        address = await self.addresses.allocate(name, timeout_s=timeout_s)
        self.containers[name] = address
        await self.endpoints.put(Entry(name, "container", addresses=(address,), names=(name,)))
        return address

    async def stop_container(self, name: str) -> None:
        del self.containers[name]
        await self.endpoints.remove(name)
        await self.addresses.release(name)

    async def fill_range(self) -> set[Address]:
        """Run containers until no address is left, and return the new ones' addresses."""
        addresses = set()
        with contextlib.suppress(TimeoutError):
            while True:
                addresses.add(await self.run_container(f"fill{len(self.containers)}"))
        return addresses

    async def remove_peer(self, other: Node, *, data: bool) -> None:
        """Run `rmpeer` as soon as the other node counts as unreachable."""

        def try_removal() -> bool:
            with contextlib.suppress(MeshError):
                self.mesh.remove_peer(other.host.name, data=data)
                return True
            return False

        await wait_until(try_removal)
        await self.mesh.steps_done()

    def get_services(self) -> dict:
        return dict(self.services.directory.services)

    def list_troubles(self) -> list[str]:
        return sorted(trouble.id for trouble in self.services.troubles())


class World:
    """A cluster of nodes, of which each dials all earlier ones."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.nodes: list[Node] = []

    @property
    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.is_running]

    async def add(self, *, is_old: bool = False, range_=RANGE, is_alone: bool = False) -> Node:
        capabilities = 0 if is_old else SUPPORTS_SERVICES
        host = self.cluster.add(f"host{len(self.nodes)}", capabilities=capabilities)
        for other in () if is_alone else self.nodes:
            host.connect(other.host)
        self.nodes.append(node := Node(host, range_, is_old=is_old))
        await node.start()
        return node

    async def add_many(self, count: int) -> list[Node]:
        nodes = [await self.add() for _ in range(count)]
        await self.converge()
        return nodes

    async def partition(self, *side: Node) -> None:
        self.cluster.partition([node.host for node in side])
        inside = {node.host.name for node in side}
        outside = [node for node in self.running if node not in side]
        await wait_until(lambda: all(inside.isdisjoint(n.mesh.connected_peers()) for n in outside))

    async def converge(self) -> None:
        """Heal the network, and wait until all nodes have had the same services for a while."""
        self.cluster.mend()
        await wait_until(self._has_converged, hold_s=3.0)

    def _has_converged(self) -> bool:
        views = [node.get_services() for node in self.running if not node.is_old]
        has_range = all(node.addresses.ranges for node in self.running)
        return self.cluster.meshed() and has_range and all(view == views[0] for view in views)

    def list_allocations(self) -> list[tuple[str, Address]]:
        """Return the IPAM allocations of VIPs on all running nodes."""
        uses = (use for node in self.running for use in node.addresses.uses)
        return sorted(
            (use.id, use.address) for use in uses if use.id.startswith("meshnet.service/")
        )


async def wait_until(condition: Callable[[], object], *, hold_s: float = 0.0) -> None:
    """Wait up to 300 virtual seconds until ``condition`` has been true for ``hold_s``."""
    loop = asyncio.get_running_loop()
    deadline, false_at = loop.time() + 300, loop.time()
    while not (is_true := condition()) or loop.time() - false_at < hold_s:
        assert loop.time() < deadline, "the condition was not met"
        await asyncio.sleep(0.25)
        if not is_true:
            false_at = loop.time()


def simulate(main, seed: int = 1) -> None:
    """Run ``main(world)``, and fail if any background task has failed."""
    world, errors = World(Cluster(seed=seed, keep_packets=10)), []
    handler = logging.Handler(logging.ERROR)
    handler.emit = lambda record: errors.append(logging.Formatter().format(record))

    async def run() -> None:
        try:
            await main(world)
        finally:
            for node in world.running:
                await node.crash()

    logging.getLogger().addHandler(handler)
    try:
        run_simulated(world.cluster, run)
    finally:
        logging.getLogger().removeHandler(handler)
        assert not errors, "\n".join(errors)


def simulated(test):
    """Turn ``async def test(world, ...)`` into a test function."""

    def run(**arguments) -> None:
        simulate(functools.partial(test, **arguments))

    run.__name__, run.__doc__ = test.__name__, test.__doc__
    signature = inspect.signature(test)
    run.__signature__ = signature.replace(parameters=list(signature.parameters.values())[1:])
    return run
