"""Updates for a slow link coalesce, so its backlog is bounded by the size of the state."""

import pytest

from meshnet.core.gossip.sync.exchange import SEND_BUDGET_BYTES
from meshnet.crdt import LwwMap
from meshnet.testing import Cluster
from meshnet.testing.sim.connections import SEND_BUFFER_BYTES
from support.clusters import form_mesh, have_same_state

RATE_BYTES_PER_S = 4000.0
WRITERS = 4


@pytest.mark.slow
def test_backlog_of_slow_link_is_coalesced_and_bounded() -> None:
    cluster = Cluster()
    hub, slow, *writers = form_mesh(cluster.add_many(WRITERS + 2), within_s=30.0)
    for host in (hub, *writers):
        cluster.impair(host, slow, one_way=True, rate_bytes_per_s=RATE_BYTES_PER_S)
    maps = [host.channel("map", LwwMap) for host in writers]
    peak_bytes = pauses = 0.0
    for number in range(100):
        for host, opened in zip(writers, maps, strict=True):
            host.update(opened, LwwMap.put, "key", bytes(3000) + b"%d" % number)
        cluster.run_for(0.05)
        for end in cluster.connections._ends.values():
            peak_bytes = max(peak_bytes, end.out.backlog_bytes(cluster.now))
            pauses += end.is_paused
        for host in (hub, *writers):
            due = host.engine.gossip._neighbours[slow.name].due
            assert len(due) <= host.engine.gossip.replica.fragments
    assert pauses, "the test requires backpressure on the link"
    assert peak_bytes <= SEND_BUFFER_BYTES + 2 * SEND_BUDGET_BYTES
    written = 100 * WRITERS * 3000
    assert written > 100 * RATE_BYTES_PER_S, "the writes must exceed the link's capacity"
    read = slow.channel("map", LwwMap)
    cluster.run_until(lambda: _get_value(read.value) == bytes(3000) + b"99", within_s=120.0)
    cluster.run_until(
        lambda: have_same_state(cluster.hosts),
        within_s=60.0,
        every_s=0.5,
    )


def _get_value(value: LwwMap) -> bytes | None:
    found = value.get("key")
    return found if isinstance(found, bytes) else None
