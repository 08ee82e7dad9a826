"""Shortcuts that start a simulation with peers that already know each other.

Forming a mesh of 1,000 peers takes a million record updates. Later phases can be measured without
that cost by seeding each peer with the records that it would have learnt.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from unittest import mock

from meshnet.core.discovery.rings import Rings, count_rings
from meshnet.core.engine import routing
from meshnet.core.gossip.state.codec import pack_delta
from meshnet.core.gossip.state.merkle import EMPTY
from meshnet.core.gossip.sync.neighbour import Neighbour
from meshnet.core.gossip.sync.plumtree import Plumtree
from meshnet.core.gossip.sync.receiver import Receiver
from meshnet.core.topology.cost import (
    COST_UNIT_S,
    HOP_COST,
    cost_to_step,
    pack_cost,
    step_to_cost,
)
from meshnet.core.topology.records import TOPOLOGY, link_key
from meshnet.ids import ChannelId, PeerName, network_id
from meshnet.testing import Host
from meshnet.testing.sim.cluster import NETWORK
from meshnet.wire.messages import MessageType

# Time after which all peers have established their desired links.
LINKS_ESTABLISHED_S = 1.5


def seed_journals(hosts: Sequence[Host], degree: int, rtt_s: float) -> None:
    """Seed each host's journal with the peer records of all other hosts.

    Each record announces links to the host's ring neighbours, with an RTT of ``rtt_s``. The hosts
    must be running and must not have sent anything yet. They are all stopped on return.
    """
    rings = Rings(network_id(NETWORK), count_rings(degree))
    for host in hosts:
        rings.add(host.name)
    cost = pack_cost(step_to_cost(cost_to_step(HOP_COST + round(rtt_s / COST_UNIT_S))))
    records = {
        host.name: _build_record(host, dict.fromkeys(rings.get_neighbours(host.name), cost))
        for host in hosts
    }
    for host in hosts:
        if host.engine.config.multicast_snooping:  # Persist the group list for the restart.
            host.engine.handle_timer(host.cluster.now)
            host.engine.save(host.cluster.now)
            host.drain()
        host.crash()
        host.disk.journal.append([record for name, record in records.items() if name != host.name])


@contextmanager
def suppress_gossip() -> Iterator[None]:
    """Disable gossip relaying and anti-entropy, so peers send only their own records.

    Route computation is also deferred until the links are established, so that it runs only once.
    """

    def drop_updates(plumtree: Plumtree, now: float) -> None:
        plumtree.batcher.pop_due(now)

    def ignore_digest(_receiver: Receiver, _peer: Neighbour, _digest: bytes, _now: float) -> None:
        pass

    with (
        mock.patch.object(Plumtree, "relay_updates", drop_updates),
        mock.patch.object(Receiver, "receive_digest", ignore_digest),
        mock.patch.object(routing, "ROUTES_DELAY_S", LINKS_ESTABLISHED_S),
    ):
        yield


def inject_records(hosts: Sequence[Host], now: float, channel: ChannelId = TOPOLOGY) -> None:
    """Deliver every host's fragment to every other host, as if a neighbour had relayed it."""
    records = {}
    for host in hosts:
        own = host.engine.gossip.replica.get(channel, host.name)
        assert own is not None, "a peer publishes its record at startup"
        records[host.name] = own.head, pack_delta(channel, own, EMPTY)
    for host in hosts:
        link = next(iter(host.engine.links.by_peer.values()))
        for name, (head, record) in records.items():
            stored = host.engine.gossip.replica.get(channel, name)
            if stored is None or stored.head.raw != head.raw:
                host.engine.links.owner.message_received(link, MessageType.DELTA, record, now)
        host.drain()


def _build_record(host: Host, linked: dict[PeerName, bytes]) -> bytes:
    gossip = host.engine.gossip
    own = gossip.replica.get(TOPOLOGY, host.name)
    assert own is not None, "a peer publishes its record at startup"
    tree = own.tree.updated((link_key(peer), cost) for peer, cost in linked.items())
    return pack_delta(TOPOLOGY, gossip.sign(TOPOLOGY, tree), EMPTY)
