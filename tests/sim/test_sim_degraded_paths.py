"""A direct path that works badly is left or reported, and a congested one is not."""

import pytest

from meshnet.core.engine.diagnostics import find_troubles
from meshnet.core.engine.symptoms import Symptoms
from meshnet.errors import DropReason
from meshnet.events import SessionEstablished
from meshnet.testing import Cluster, Transport
from support.clusters import connect_star
from support.matrix import deep_only, seeds
from support.traffic import Conversation, get_path, list_causes

pytestmark = pytest.mark.slow


def start_conversation(count: int, seed: int = 1) -> Conversation:
    cluster = Cluster(seed=seed, keep_packets=50)
    conversation = Conversation(*connect_star(cluster.add_many(count))[-2:])
    conversation.wait_for_path("direct", within_s=5.0)
    return conversation


def list_troubles(host) -> list[str]:
    return [each.id for each in find_troubles(host.engine.parts, Symptoms(), host.cluster.now)]


def send_bursts(conversation: Conversation, duration_s: int, frames: int = 12) -> int:
    """Send a burst of large frames every second, and return how many frames arrive."""
    conversation.server.frames.clear()
    for _ in range(duration_s):
        conversation.client.send(*[conversation.build_request(bytes(1300))] * frames)
        conversation.cluster.run_for(1.0)
    return len(conversation.server.frames)


def wait_for_relay(conversation: Conversation) -> None:
    for _ in range(60):
        if conversation.paths == {"relay"}:
            return
        send_bursts(conversation, 5)
    pytest.fail(str(conversation.cluster))


@deep_only(cases=["1-True"])
@pytest.mark.parametrize("one_way", [False, True])
@pytest.mark.parametrize("seed", seeds(1))
def test_lossy_path_is_left_for_a_relay_until_it_recovers(seed, one_way) -> None:
    conversation = start_conversation(3, seed)
    client, server, cluster = conversation.client, conversation.server, conversation.cluster
    cluster.impair(client, server, loss=0.3, one_way=one_way)
    wait_for_relay(conversation)
    assert "probe_loss" in list_causes(server, client)
    client.events.clear()
    assert send_bursts(conversation, 100, frames=1) == 100
    assert client.events_of(SessionEstablished) == []
    cluster.restore(client, server)
    cluster.run_until(lambda: conversation.paths == {"direct"}, within_s=100.0, every_s=1.0)


@deep_only
def test_lossy_path_is_used_again_if_the_relay_fails() -> None:
    conversation = start_conversation(3)
    conversation.cluster.impair(conversation.client, conversation.server, loss=0.3)
    wait_for_relay(conversation)
    conversation.cluster.hosts[0].crash(silent=True)
    conversation.wait_for_path("direct", within_s=60.0)


@deep_only
@pytest.mark.parametrize("seed", range(1, 4))
def test_path_is_kept_if_the_loss_affects_the_relay_too(seed) -> None:
    conversation = start_conversation(3, seed)
    relay, client, server = conversation.cluster.hosts
    for other in (relay, server):
        conversation.cluster.impair(client, other, loss=0.3)
    for _ in range(40):
        send_bursts(conversation, 5)
        assert not any(
            state.hold_down
            for host in (relay, client, server)
            for state in host.engine.parts.sessions
        )


def test_path_that_a_firewall_blocks_in_one_direction_is_not_called_lossy() -> None:
    conversation = start_conversation(3)
    client, server, cluster = conversation.client, conversation.server, conversation.cluster
    cluster.cut(client, server, only=Transport.UDP, one_way=True)
    # The client still receives, so its probes are lost while its session remains direct.
    [state] = (each for each in client.engine.parts.sessions if each.peer == server.name)
    for _ in range(3):
        state.record_probe(answered=False)
    conversation.wait_for_path("relay", within_s=30.0)
    assert "probe_loss" not in list_causes(client, server)


@pytest.mark.parametrize("is_overloaded", [False, True])
def test_policer_that_passes_probes_is_reported_by_a_receiver_that_keeps_up(is_overloaded) -> None:
    conversation = start_conversation(2)
    server, cluster = conversation.server, conversation.cluster
    cluster.impair(rate_bytes_per_s=40e3, queue_bytes=10_000)
    for _ in range(10):
        send_bursts(conversation, 5)
        server.engine.counters.drops[DropReason.RECEIVE_BUFFER_FULL] += is_overloaded
    assert list_troubles(server) == ([] if is_overloaded else ["packets-lost"])
    cluster.run_for(45.0)
    assert list_troubles(server) == []


def test_loss_of_a_congestion_controlled_stream_is_not_reported() -> None:
    conversation = start_conversation(3)
    client, server = conversation.client, conversation.server
    conversation.cluster.impair(client, server, rate_bytes_per_s=40e3, queue_bytes=20_000)
    window, sent, arrived = 10, 0, 0
    for _ in range(60):
        count = send_bursts(conversation, 1, window)
        sent, arrived = sent + window, arrived + count
        window = window + 1 if count == window else window * 7 // 10
        assert (list_troubles(server), get_path(client, server)) == ([], "direct")
    assert arrived < sent


def test_size_limit_is_reported_while_it_lasts_and_forced_tcp_avoids_it() -> None:
    conversation = start_conversation(2)
    client, cluster = conversation.client, conversation.cluster
    for max_bytes, troubles in ((500, ["packets-lost"]), (1472, []), (500, ["packets-lost"])):
        cluster.datagram_filter = lambda _source, _to, data, limit=max_bytes: len(data) <= limit
        send_bursts(conversation, 15 if troubles else 0, frames=1)
        cluster.run_for(20.0)
        assert list_troubles(client) == troubles
    client.crash()
    client.start(force_tcp=True)
    conversation.wait_for_path("tcp", within_s=10.0)
    assert (send_bursts(conversation, 1), list_troubles(client)) == (12, [])
