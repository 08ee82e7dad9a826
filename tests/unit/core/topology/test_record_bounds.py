"""Tests that a peer record with too many links is ignored."""

import pytest

from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.topology.records import MAX_RECORD_ENTRIES, TOPOLOGY, link_key
from meshnet.errors import DropReason
from meshnet.testing import Cluster
from support.samples import identity


@pytest.mark.slow
def test_record_with_too_many_links_is_ignored() -> None:
    cluster = Cluster(seed=4)
    a, b = cluster.add_many(2)
    b.connect(a)
    cluster.run_until(cluster.meshed, within_s=5)
    cluster.run_for(1)
    gossip = b.engine.gossip
    fragment = gossip.replica.get(TOPOLOGY, b.name)
    assert fragment is not None
    links = ((link_key(identity(n).name), b"") for n in range(1000, 1000 + MAX_RECORD_ENTRIES))
    gossip.publish(
        TOPOLOGY, gossip.sign(TOPOLOGY, MerkleTree.from_entries([*fragment.tree, *links]))
    )
    b.drain()
    cluster.run_for(2)
    assert a.engine.counters.drops[DropReason.BAD_ENTRY] == 1
    assert a.engine.views.find_peers(b.nickname) == []
