"""Keeps the mesh's dial targets and advertised addresses in step with the cluster's Nodes."""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import struct
from collections.abc import Iterator
from itertools import islice
from typing import NoReturn

import attrs

from meshnet.aio import clock
from meshnet.aio.config import MAX_PEERS, parse_advertise
from meshnet.errors import ConfigError
from meshnet.feature import Node
from meshnet.features.ipam import service_of
from meshnet.features.kubernetes.cluster import Cluster
from meshnet.features.kubernetes.membership.targets import (
    SUCCESSORS,
    list_missing,
    map_addresses,
    select_targets,
)
from meshnet.features.kubernetes.membership.tracker import MemberTracker
from meshnet.ids import join_host_port, split_host_port
from meshnet.settings.core import ADVERTISE, PEERS
from meshnet.troubles import Trouble

# The kernel retransmits a lost SYN after one second.
PROBE_TIMEOUT_S = 1.25
# Starting this many connections delays frames by a few milliseconds.
MAX_CONCURRENT_PROBES = 64
# One link merges two groups. The others cover listeners that reject us.
MAX_LISTENERS = 8
MIN_PROBE_INTERVAL_S = 3.0
# The rate at which all reachable members together probe a Node that is down.
_CLUSTER_PROBES_PER_S = 10.0
# A listener may reject us until we have read a rotated key, or may be another program.
JOIN_TIMEOUT_S = 30.0
_JOINED_TIMEOUT_S = 3.0
_JOIN_POLL_INTERVAL_S = 0.1
# Longer than a new Node takes to pull the image and start its pod.
MISSING_TROUBLE_DELAY_S = 90.0
# A Node rarely has more than one address per family, and a peer record holds few.
_MAX_ADVERTISED = 4


class Dialler:
    """Dials other Nodes, and allows IPAM to initialise the range once no mesh can be overlooked."""

    def __init__(self, node: Node, cluster: Cluster, tracker: MemberTracker) -> None:
        self._node = node
        self._cluster = cluster
        self._tracker = tracker
        self._host, self._port = split_host_port(node.mesh.address, None)
        self._addresses: dict[str, str] = {}
        self._listening: set[str] = set()
        self._own_addresses: tuple[str, ...] = ()

    async def reconcile(self, own_addresses: tuple[str, ...]) -> None:
        """Apply the current Nodes to the mesh, in addition to the operator's settings."""
        mesh, settings, config = self._node.mesh, self._node.settings, self._node.mesh.config
        self._own_addresses = own_addresses
        self._addresses = map_addresses(self._cluster.node_name, self._cluster.nodes)
        missing = set(self._list_missing())
        self._listening &= missing
        hosts = select_targets(self._addresses, missing, self._listening)
        if not config.discovery:  # Nothing else creates links.
            hosts = list(self._addresses.values())
        # The mesh's configuration omits the configured peers that the operator has forgotten.
        configured = [peer for peer in config.peers if peer in settings[PEERS]]
        peers = dict.fromkeys((*configured, *(join_host_port(host, self._port) for host in hosts)))
        advertise = settings[ADVERTISE] or self._select_advertised()
        if (tuple(peers)[:MAX_PEERS], advertise) != (config.peers, config.advertise):
            # Unlike `connect`, this persists nothing that would outlive a deleted Node.
            await mesh.reload(
                attrs.evolve(config, peers=tuple(peers)[:MAX_PEERS], advertise=advertise)
            )

    def _select_advertised(self) -> tuple[str, ...]:
        """Return the Node's addresses; the host also has useless ones, such as Service IPs."""
        usable = []
        for address in self._own_addresses[:_MAX_ADVERTISED]:
            if self._host == "::" or (self._host == "0.0.0.0" and ":" not in address):
                with contextlib.suppress(ConfigError):
                    usable.append(str(parse_advertise(address, self._port) or address))
        return tuple(usable)

    def _list_missing(self) -> list[str]:
        return list_missing(self._addresses, self._tracker.list_reachable().values())

    def find_troubles(self) -> Iterator[Trouble]:
        """Yield a health warning for each next Node in the ring that has never joined the mesh."""
        joined = {member.node for member in self._tracker.members.values()}
        for name, address in islice(self._addresses.items(), SUCCESSORS):
            if name not in joined and address not in self._listening:
                text = f"the Node {name} is not in the mesh: nothing responds at {address}"
                advice = (
                    f"Check its meshnet pod, and that port {self._port} is open for TCP and UDP."
                )
                yield Trouble(
                    "kubernetes-node-missing",
                    text,
                    about=address,
                    advice=advice,
                    lasts_s=MISSING_TROUBLE_DELAY_S,
                )

    async def run(self) -> NoReturn:
        """Join the cluster's mesh, and then keep probing for groups that formed separately."""
        async for _ in self._cluster.changes():
            if self._cluster.is_synced:
                break
        await self.reconcile(self._own_addresses)
        await self._join()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._allow_range_initialisation())
            while True:
                interval_s = len(self._tracker.list_reachable()) / _CLUSTER_PROBES_PER_S
                await asyncio.sleep(max(MIN_PROBE_INTERVAL_S, interval_s))
                await self._probe(MAX_CONCURRENT_PROBES)
        raise AssertionError("the loop never ends")

    async def _join(self) -> None:
        """Probe all Nodes, and wait for links to those that listen.

        Every node listens before it probes, so of any two nodes, at least one finds the other. Two
        nodes thus never both conclude that they are the first, and both take the whole range.
        """
        await self._probe(len(self._addresses))
        mesh, started_at = self._node.mesh, clock.now()
        while self._listening:
            linked = {row["address"] for row in mesh.targets() if row["state"] == "established"}
            if all(join_host_port(host, self._port) in linked for host in self._listening):
                return
            if clock.now() - started_at >= (_JOINED_TIMEOUT_S if linked else JOIN_TIMEOUT_S):
                return
            await asyncio.sleep(_JOIN_POLL_INTERVAL_S)

    async def _allow_range_initialisation(self) -> None:
        service = await self._node.shared(service_of).started()
        service.addresses.allow_initialisation()

    async def _probe(self, limit: int) -> None:
        """Probe up to ``limit`` random Nodes that are missing from the mesh, and dial listeners."""
        missing = self._list_missing()
        hosts = random.sample(missing, min(limit, len(missing)))
        found: list[str] = []
        while hosts and len(found) < MAX_LISTENERS:
            batch, hosts = hosts[:MAX_CONCURRENT_PROBES], hosts[MAX_CONCURRENT_PROBES:]
            results = await asyncio.gather(*(is_listening(host, self._port) for host in batch))
            found += [host for host, is_open in zip(batch, results, strict=True) if is_open]
        self._listening = set(found[:MAX_LISTENERS])
        await self.reconcile(self._own_addresses)


async def is_listening(host: str, port: int) -> bool:
    """Return True if a TCP port accepts connections, without completing the handshake."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.setblocking(False)
            # Delay the handshake's last ACK, and close with a reset. The other node then accepts no
            # connection, and so logs no failed link.
            probe.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PROBE_TIMEOUT_S):
                    await asyncio.get_running_loop().sock_connect(probe, (host, port))
            # Ask the kernel, because a busy event loop may see the timeout before the connection.
            probe.getpeername()
    except OSError:
        return False
    return True
