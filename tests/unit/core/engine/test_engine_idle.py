"""An idle engine wakes rarely, however many peers it has."""

import pytest

from meshnet.core.sessions.prober import KEEPALIVE_S
from meshnet.testing import Cluster

PEERS = 8
SPAN_S = 30


@pytest.mark.slow
def test_keepalive_timers_of_many_peers_are_coalesced(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(seed=5)
    first, *others = [cluster.add(f"host-{number}") for number in range(PEERS + 1)]
    # Stagger the connections, or their timers would coincide anyway.
    for other in others:
        other.connect(first)
        cluster.run_for(0.37)
    cluster.run_until(cluster.meshed, within_s=10)
    cluster.run_for(10)
    woken: set[float] = set()
    handle_timer = first.engine.handle_timer

    def counted(now: float) -> None:
        woken.add(now)
        handle_timer(now)

    monkeypatch.setattr(first.engine, "handle_timer", counted)
    probes = first.engine.counters.datagrams_sent
    cluster.run_for(SPAN_S)
    # Each peer was probed, or probed us and got an ack.
    assert first.engine.counters.datagrams_sent - probes >= PEERS * SPAN_S // KEEPALIVE_S
    # Once per second, plus a few non-periodic wake-ups. Without coalescing there would be 48.
    assert SPAN_S // KEEPALIVE_S <= len(woken) <= SPAN_S + 5
