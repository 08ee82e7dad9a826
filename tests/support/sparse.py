"""Builders for simulated partial meshes, in which only some pairs of hosts are connected."""

import itertools
import random

from meshnet.testing import Cluster, Host
from support.samples import mac

Edges = list[tuple[int, int]]

DEGREE = 3


def line(count: int) -> Edges:
    return list(itertools.pairwise(range(count)))


def ring(count: int) -> Edges:
    return [*itertools.pairwise(range(count)), (0, count - 1)]


def chordal_ring(count: int, seed: int) -> Edges:
    """Return the edges of a ring with random chords, which survives any single cut."""
    rng = random.Random(f"knotted {seed}")
    chords = [pair for pair in itertools.combinations(range(count), 2) if pair not in ring(count)]
    return sorted({*ring(count), *rng.sample(chords, count // 2)})


def build_sparse_mesh(
    edges: Edges, count: int, *, seed: int = 1, degree: int = DEGREE
) -> list[Host]:
    """Create ``count`` hosts that are connected along ``edges``, and cut off all other pairs."""
    cluster = Cluster(seed=seed)
    hosts = [cluster.add(f"host{number}", degree=degree) for number in range(count)]
    for one, other in itertools.combinations(range(count), 2):
        if (one, other) in edges:
            hosts[other].connect(hosts[one])
        else:
            cluster.cut(hosts[one], hosts[other])
    return hosts


def wait_for_convergence(hosts: list[Host]) -> list[Host]:
    """Run until every host has a route to every peer, and a session with every neighbour."""
    cluster = hosts[0].cluster
    cluster.run_until(lambda: has_converged(hosts), within_s=20.0, every_s=0.05)
    cluster.run_for(1.0)
    return hosts


def has_converged(hosts: list[Host]) -> bool:
    up = {host.name for host in hosts if host.up}
    return all(
        host.engine.routes().keys() == up - {host.name}
        and host.peers >= host.engine.links.by_peer.keys()
        for host in hosts
        if host.up
    )


def get_host_mac(hosts: list[Host], host: Host) -> bytes:
    return mac(hosts.index(host) + 1)
