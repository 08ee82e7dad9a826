"""Memory use stays constant while a peer restarts repeatedly."""

import pytest

from meshnet.testing import Cluster, Host
from support.object_counts import count_reachable_objects

RESTARTS = 40


def count_retained_objects(host: Host) -> int:
    engine = host.engine
    parts = (engine.gossip.replica, engine.gossip._context.superseded, engine.gossip._neighbours)
    handshakes = engine.parts.sessions._handshakes
    tables = (engine.parts.sessions._states, handshakes._last_stamps, handshakes._pending)
    # `links` refers to the whole engine, whose log of replaced versions fills up to a fixed limit.
    messaging = [value for name, value in vars(engine.messaging).items() if name != "links"]
    return count_reachable_objects(
        (*parts, *tables, engine.parts.records, engine.links._links, messaging)
    )


@pytest.mark.slow
def test_state_held_for_peer_does_not_grow_with_its_restarts() -> None:
    cluster = Cluster()
    one, other, restarting = cluster.add_many(3)
    other.connect(one)
    restarting.connect(one)
    cluster.run_until(cluster.meshed, within_s=10.0)
    counts: list[int] = []
    for number in range(RESTARTS):
        cluster.run_for(1.0)
        restarting.restart()
        cluster.run_until(cluster.meshed, within_s=20.0, every_s=0.5)
        cluster.run_for(1.0)
        if number >= RESTARTS // 4:
            counts.append(count_retained_objects(one))
    early, late = counts[: len(counts) // 2], counts[len(counts) // 2 :]
    assert max(late) <= 1.1 * max(early), counts
