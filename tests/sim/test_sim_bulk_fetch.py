"""A newcomer fetches a large map in packed subtrees, also on a slow line that breaks."""

import pytest

from meshnet.core.engine import config
from meshnet.core.gossip.state.merkle import Inner, Packed
from meshnet.crdt import Batch, OrMap
from meshnet.events import LinkLost
from meshnet.testing import Cluster

ITEMS = {f"key {number}": b"%40d" % number for number in range(3000)}
SLOW_BYTES_PER_S = 32_000


def count_packed(node):
    if isinstance(node, Inner):
        return sum(map(count_packed, node.children))
    return node.count if isinstance(node, Packed) else 0


def start_fetch(seed):
    cluster, batch = Cluster(seed=seed), Batch()
    writer = cluster.add("writer")
    for key, value in ITEMS.items():
        batch.add(OrMap.put, key, value)
    writer.update(writer.channel("m", OrMap), batch)
    newcomer = cluster.add("newcomer")
    cluster.impair(writer, newcomer, rate_bytes_per_s=SLOW_BYTES_PER_S, delay_s=0.1)
    newcomer.connect(writer)
    return cluster, writer, newcomer, newcomer.channel("m", OrMap)


@pytest.mark.parametrize("has_bulk", [True, False])
def test_fetch_on_a_slow_line_keeps_the_link(has_bulk, monkeypatch):
    if not has_bulk:
        monkeypatch.setattr(config, "BULK", 0)
    cluster, writer, newcomer, read = start_fetch(seed=1)
    cluster.run_until(lambda: len(read.value) == len(ITEMS), within_s=30.0)
    assert read.value == ITEMS
    assert not writer.events_of(LinkLost) + newcomer.events_of(LinkLost)
    assert count_packed(read.trees[writer.name].root) == (len(ITEMS) if has_bulk else 0)


@pytest.mark.parametrize("seed", range(3))
def test_fetch_survives_a_reset_and_concurrent_writes(seed):
    cluster, writer, newcomer, read = start_fetch(seed)
    written = writer.channel("m", OrMap)
    for number in range(8):
        cluster.run_for(1.0)
        writer.update(written, OrMap.put, f"key {number * 300}", b"new")
        writer.update(written, OrMap.remove, f"key {number * 300 + 1}")
        if number == 2 + seed:
            assert newcomer.engine.gossip.list_fetches()
            cluster.reset(writer, newcomer)
    cluster.run_until(lambda: dict(read.value) == dict(written.value), within_s=60.0, every_s=1.0)
