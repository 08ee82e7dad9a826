"""The traffic of an idle mesh, including headers, keepalives and TCP acknowledgements."""

from itertools import pairwise

from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.sessions.prober import KEEPALIVE_S
from meshnet.ids import ChannelId
from meshnet.testing import Cluster
from support.clusters import connect_star, have_same_state
from support.matrix import deep_only

# The idle budget for a peer with as many neighbours as it has in a mesh of 1000 peers.
BUDGET_BITS_PER_S = 5000
NEIGHBOURS = 16
CHANNEL = ChannelId("names", "opaque")
# Long enough for two rekeys of every session.
SPAN_S = 240.0


def build_idle_mesh(count: int, entries: int = 0) -> Cluster:
    cluster = Cluster()
    first, *_ = connect_star(cluster.add_many(count))
    if entries:
        tree = MerkleTree.from_entries(
            (b"key %d" % number, b"value %d" % number) for number in range(entries)
        )
        first.engine.gossip.publish(CHANNEL, first.engine.gossip.sign(CHANNEL, tree))
    cluster.run_until(lambda: cluster.meshed() and have_same_state(cluster.hosts), within_s=120.0)
    cluster.run_for(30.0)
    return cluster


def measure_bits_per_s(cluster: Cluster) -> float:
    for host in cluster.hosts:
        host.sent_on_wire.clear()
    cluster.run_for(SPAN_S)
    sent = sum(host.sent_on_wire.bytes for host in cluster.hosts)
    return 8 * sent / SPAN_S / len(cluster.hosts)


@deep_only
def test_idle_peer_with_16_neighbours_is_within_budget() -> None:
    cluster = build_idle_mesh(NEIGHBOURS + 1)
    assert measure_bits_per_s(cluster) <= BUDGET_BITS_PER_S
    assert cluster.meshed()


@deep_only
def test_idle_traffic_is_independent_of_state_size() -> None:
    few, many = (measure_bits_per_s(build_idle_mesh(2, entries)) for entries in (1_000, 100_000))
    assert abs(many - few) <= 0.1 * few


def test_idle_peers_alternate_keepalives_every_10_s() -> None:
    cluster = build_idle_mesh(2)
    one, other = cluster.hosts
    probers: list[str] = []
    probe_times: dict[str, list[float]] = {one.nickname: [], other.nickname: []}
    for _ in range(600):  # Stop before the first rekey, which also sends probes.
        cluster.run_for(0.1)
        for host, peer in ((one, other), (other, one)):
            state = next(iter(host.engine.parts.sessions))
            assert state.peer == peer.name
            assert state.current is not None
            if not probe_times[host.nickname] or probe_times[host.nickname][-1] < state.probed_at:
                probe_times[host.nickname].append(state.probed_at)
                probers.append(host.nickname)
            assert cluster.now - state.current.last_received_at <= KEEPALIVE_S + 0.2
    sequence = probers[2:]
    assert len(sequence) >= 4
    assert all(before != after for before, after in pairwise(sequence)), sequence
