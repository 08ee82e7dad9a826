"""Publishes the signed state of many hosts through one library peer, for a real node to load.

The hosts are reachable by their records, but their ports are closed. The node therefore has one
link, and receives every update once.
"""

import asyncio
import contextlib
import ipaddress
import os
import random
from collections.abc import AsyncIterator, Callable, Iterable
from itertools import count
from unittest.mock import patch

from meshnet import Mesh, MeshConfig
from meshnet.cli.lab.hosts import Underlay
from meshnet.core.discovery.neighbours import DEFAULT_DEGREE
from meshnet.core.gossip.state.fragments import sign_fragment
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.membership import local_state
from meshnet.core.topology.records import MANY_CHANNELS, TOPOLOGY, Description, build_record_entries
from meshnet.crdt.dots import Origin
from meshnet.features.endpoints import CHANNEL, EndpointTable, Entry
from meshnet.features.ipam import BOOK, Addresses
from meshnet.features.ipam.owner_map import OwnerMap
from meshnet.features.ipam.range_map import OwnerRecord, RangeMap
from meshnet.ids import ChannelId, Endpoint, PeerName
from meshnet.wire.identity import Identity
from support.processes import cpu_s, list_process_tree

PASSWORD = "a password of sufficient length"
RANGE = ipaddress.ip_network("10.32.0.0/12")
FEEDER_ADDRESS = Underlay.ipv4(2)
SHARE = 256
LINK_COST = 100
SETTLE_S = 3.0
BUSY_SHARE = 0.08

ListContainers = Callable[[int], list[Entry]]
"""Returns the container records of the host with a number."""


def get_address(host: int, container: int) -> ipaddress.IPv4Address:
    """Return a container's address, which follows that of its host in the host's share."""
    return RANGE[(host + 1) * SHARE + 1 + container]


class SyntheticHosts:
    """Hosts that have about `DEFAULT_DEGREE` random links each. The first links to ``mesh``."""

    def __init__(self, mesh: Mesh, hosts: list[Identity]) -> None:
        self.hosts = hosts
        self._mesh = mesh
        self._links: dict[PeerName, dict[PeerName, int]] = {each.name: {} for each in hosts}
        self._links[hosts[0].name][mesh.name] = LINK_COST
        self._sequences = count(1)
        self._donors = count()
        self._random = random.Random(0)

    def populate(self, list_containers: ListContainers) -> None:
        """Publish each host's peer record, address range and endpoints."""
        for host in self.hosts:
            self._link(host, DEFAULT_DEGREE // 2)
        owners = _build_share(0, RANGE.num_addresses, 1, self._mesh.name)
        for number, host in enumerate(self.hosts):
            first = (number + 1) * SHARE
            share = _build_share(first, SHARE, 2, host.name)
            owners.apply(share)
            self._publish_record(number)
            self.publish(host, BOOK, share.to_entries(host.name))
            self._publish_endpoints(host, first, list_containers(number))
        feeder = self._mesh._running_engine.config.identity
        self.publish(feeder, BOOK, owners.to_entries(feeder.name))
        self._mesh._drain()

    def add_host(self) -> None:
        """Publish a join: the records of a host and its neighbours, a transfer, and an endpoint."""
        host = Identity.of_seed(os.urandom(32))
        self._links[host.name] = {}
        neighbours = self._link(host, DEFAULT_DEGREE)
        self.hosts.append(host)
        for number in (len(self.hosts) - 1, *neighbours):
            self._publish_record(number)
        number = next(self._donors)
        donor = self.hosts[number]
        first = (number + 1) * SHARE
        transfer = _build_share(first + SHARE // 2, SHARE // 2, 3, host.name)
        owners = _build_share(first, SHARE, 2, donor.name)
        owners.apply(transfer)
        self.publish(donor, BOOK, owners.to_entries(donor.name))
        self.publish(host, BOOK, transfer.to_entries(host.name))
        self._publish_endpoints(host, first + SHARE // 2, [])
        self._mesh._drain()

    def publish(self, writer: Identity, channel: ChannelId, entries: dict[bytes, bytes]) -> None:
        engine = self._mesh._running_engine
        tree = MerkleTree.from_entries(entries.items())
        version = {"incarnation": 1, "sequence": next(self._sequences)}
        fragment = sign_fragment(writer, engine.config.network_id, channel, tree, **version)
        engine.gossip.publish(channel, fragment)

    def _link(self, host: Identity, links: int) -> list[int]:
        numbers = self._random.sample(range(len(self.hosts)), min(links, len(self.hosts)))
        for other in (self.hosts[number].name for number in numbers):
            if other != host.name:
                self._links[host.name][other] = self._links[other][host.name] = LINK_COST
        return numbers

    def _publish_record(self, number: int) -> None:
        host = self.hosts[number]
        closed_port = Endpoint(FEEDER_ADDRESS, 10000 + number)
        description = Description(f"node-{number}", 1376, MANY_CHANNELS, 1, (closed_port,))
        self.publish(host, TOPOLOGY, build_record_entries(description, self._links[host.name]))

    def _publish_endpoints(self, host: Identity, offset: int, containers: list[Entry]) -> None:
        own = Entry("host", "host", b"\2" + os.urandom(5), (RANGE[offset],))
        table = EndpointTable().rewrite(Origin.of_start(host.name, 1, 1), (), [own, *containers])
        self.publish(host, CHANNEL, table.to_entries(host.name))


def _build_share(first: int, size: int, version: int, owner: PeerName) -> OwnerMap:
    return OwnerMap({RANGE: RangeMap([OwnerRecord(first, first + size - 1, version, owner, 1)])})


@contextlib.asynccontextmanager
async def serve_hosts(size: int, list_containers: ListContainers) -> AsyncIterator[SyntheticHosts]:
    """Run the library peer, which also donates addresses, with the state of ``size`` hosts."""
    identities = [Identity.of_seed(os.urandom(32)) for _ in range(size)]

    def add_link(
        description: Description, costs: dict[PeerName, int], tags: Iterable[tuple[str, str]]
    ) -> dict[bytes, bytes]:
        return build_record_entries(description, costs | {identities[0].name: LINK_COST}, tags)

    with patch.object(local_state, "build_record_entries", add_link):
        async with Mesh(MeshConfig(password=PASSWORD, discovery=False, peer_lease_s=None)) as mesh:
            hosts = SyntheticHosts(mesh, identities)
            hosts.populate(list_containers)
            async with Addresses(mesh):
                yield hosts


def read_cpu_s(pid: int) -> float:
    """Return the CPU time of a process and its running descendants."""
    total_s = 0.0
    for each in list_process_tree(pid):
        with contextlib.suppress(OSError):  # The process has exited.
            total_s += cpu_s(each)
    return total_s


async def wait_until_idle(pid: int, is_loaded: Callable[[], bool]) -> float:
    """Return the CPU time of a process tree once it is idle and ``is_loaded``, which may block."""
    while True:
        before_s = read_cpu_s(pid)
        await asyncio.sleep(SETTLE_S)
        after_s = read_cpu_s(pid)
        if after_s - before_s < BUSY_SHARE * SETTLE_S and await asyncio.to_thread(is_loaded):
            return after_s
