"""Builds a mesh from the hosts of a simulated `Cluster`, and drives and inspects those hosts."""

from collections.abc import Iterable
from functools import partial

from meshnet.core.gossip.state.fragments import Head
from meshnet.core.topology.records import TOPOLOGY
from meshnet.ids import PeerName
from meshnet.testing import Host
from support.samples import BROADCAST, ethernet, mac

STREAM_INTERVAL_S = 0.01


def connect_star(hosts: list[Host], *, hub: int = 0) -> list[Host]:
    """Make the host at index ``hub`` the dial target of all the others, and return ``hosts``."""
    for host in hosts:
        if host is not hosts[hub]:
            host.connect(hosts[hub])
    return hosts


def form_mesh(
    hosts: list[Host], *, within_s: float, every_s: float = 0.0, settle_s: float = 0.0, hub: int = 0
) -> list[Host]:
    """Connect ``hosts`` in a star, run until they are meshed and ``settle_s`` more; return them."""
    cluster = connect_star(hosts, hub=hub)[0].cluster
    cluster.run_until(cluster.meshed, within_s=within_s, every_s=every_s)
    if settle_s:
        cluster.run_for(settle_s)
    return hosts


def announce_macs(hosts: list[Host]) -> None:
    """Broadcast a frame from each host, so that all hosts learn the addresses of `stream`."""
    for number, host in enumerate(hosts):
        host.send(ethernet(BROADCAST, mac(number), b"here"))
        host.cluster.run_for(0.05)


def stream(source: Host, to: Host, *, for_s: float) -> None:
    """Schedule one frame every 10 ms, like `ping -i 0.01`."""
    cluster = source.cluster
    macs = [mac(cluster.hosts.index(host)) for host in (to, source)]

    def send(number: int) -> None:
        if source.up:
            source.send(ethernet(*macs, b"%d" % number))

    for number in range(round(for_s / STREAM_INTERVAL_S)):
        cluster.clock.call_after(number * STREAM_INTERVAL_S, partial(send, number))


def remove_peer(at: Host, peer: PeerName, *, data: bool = False) -> int:
    """Run `rmpeer` on a host, and return the number of replicated entries that it removed."""
    entries = at.engine.remove_peer(peer, at.cluster.now, data=data)
    at.drain()
    return entries


def get_record_head(host: Host) -> Head:
    """Return the head of the latest peer record that ``host`` has published."""
    fragment = host.engine.gossip.replica.get(TOPOLOGY, host.name)
    assert fragment is not None
    return fragment.head


def have_same_state(hosts: Iterable[Host]) -> bool:
    """Return True if all running hosts hold the same replicated state."""
    return len({host.engine.gossip.replica.index.digest for host in hosts if host.up}) == 1
