"""Replicas keep up with a continuous writer, even after a partition leaves a large backlog."""

import pytest

from meshnet.crdt import LwwMap
from meshnet.testing import Cluster
from support.clusters import form_mesh

KEYS = 300
EVERY_S = 0.05
"""The write interval, which is shorter than the RTT."""


@pytest.mark.slow
def test_partitioned_reader_catches_up_during_continuous_writes() -> None:
    cluster = Cluster(delay_s=0.05)
    writer, reader = cluster.add_many(2)
    reader.connect(writer)
    cluster.run_until(cluster.meshed, within_s=10.0)
    written, read = writer.channel("map", LwwMap), reader.channel("map", LwwMap)
    count = 0

    def write_for(seconds: float) -> None:
        nonlocal count
        for _ in range(round(seconds / EVERY_S)):
            count += 1
            writer.update(written, LwwMap.put, f"key {count % KEYS}", b"%100d" % count)
            cluster.run_for(EVERY_S)

    def newest() -> int:
        return max(int(value) for _, value in read.value.items())

    write_for(20.0)
    assert newest() >= count - 2
    cluster.cut(writer, reader)
    write_for(30.0)
    assert newest() < count - KEYS
    cluster.mend()
    cluster.run_until(lambda: reader.name in writer.engine.links.by_peer, within_s=30.0)
    write_for(3.0)
    assert newest() >= count - 2


def test_write_is_relayed_before_path_failure_is_detected() -> None:
    cluster = Cluster(delay_s=0.01)
    hosts = form_mesh(cluster.add_many(6), within_s=20.0, settle_s=20.0)
    writer, far = hosts[2], hosts[4]
    written, read = writer.channel("map", LwwMap), far.channel("map", LwwMap)
    cluster.cut(writer, far)
    writer.update(written, LwwMap.put, "key", b"value")
    cluster.run_until(lambda: read.value.get("key") == b"value", within_s=1.0)
    assert writer.name in far.engine.links.by_peer
