"""Frames travel through TCP tunnels if no route has UDP (wire.md section 3.8)."""

from unittest.mock import Mock

import pytest

from meshnet.core.engine.diagnostics import find_troubles
from meshnet.core.engine.symptoms import Symptoms
from meshnet.errors import DropReason
from meshnet.events import LinkLost, SessionEstablished, SessionLost
from meshnet.ids import Endpoint
from meshnet.testing import Cluster, Nat, Transport
from support.clusters import connect_star
from support.matrix import deep_only, sample
from support.samples import ethernet, mac
from support.traffic import Conversation, get_path, list_causes


def build_star(count: int, seed: int = 1, **config):
    cluster = Cluster(seed=seed, delay_s=0.005, config=config)
    hosts = [
        cluster.add(f"h{k}", private=tuple(Endpoint(f"172.17.{n}.{k}", 6783) for n in range(3)))
        for k in range(1, count + 1)
    ]
    return connect_star(hosts)


def block_udp(host, direction: str = "both") -> None:
    for other in host.cluster.hosts:
        if other is not host:
            ends = (other, host) if direction == "inbound" else (host, other)
            host.cluster.cut(*ends, only=Transport.UDP, one_way=direction != "both")


def start_tunnelled() -> Conversation:
    listener, dialler = build_star(2)
    block_udp(dialler)
    conversation = Conversation(dialler, listener)
    conversation.wait_for_path("tcp", within_s=10.0)
    conversation.count_lost()
    return conversation


def count_tunnels(cluster) -> int:
    return sum(link.is_tunnel for host in cluster.hosts for link in host.engine.links)


@pytest.mark.slow
@deep_only(cases=["40.0-0.0-inbound", "40.0-0.0-outbound", "40.0-20.0-both", "40.0-20.0-outbound"])
@pytest.mark.parametrize("direction", ["both", "inbound", "outbound"])
@pytest.mark.parametrize("healthy_s", [0.0, 20.0])
@pytest.mark.parametrize("outage_s", sample([40.0, 3.0, 47.0, 55.0, 200.0], 1))
def test_frames_fall_back_to_tcp_and_return_without_loss(direction, healthy_s, outage_s) -> None:
    listener, dialler = build_star(2)
    cluster, conversation = listener.cluster, Conversation(listener, dialler)
    cluster.run_for(healthy_s)
    block_udp(dialler, direction)
    conversation.wait_for_path("tcp", within_s=10.0)
    conversation.count_lost()
    assert list_causes(listener, dialler)[0] == "tcp_fallback"
    conversation.run_for(outage_s)
    cluster.mend()
    conversation.wait_for_path("direct", within_s=30.0)
    assert conversation.count_lost() == 0
    cluster.run_for(30.0)
    assert count_tunnels(cluster) == 0
    assert listener.events_of(LinkLost) == []


@deep_only
@pytest.mark.parametrize(
    ("direction", "is_client", "degree"),
    [
        (direction, is_client, degree)
        for direction in ("both", "inbound", "outbound")
        for degree in (32, 4)
        for is_client in (False, True)
    ],
)
def test_host_with_many_neighbours_does_not_try_each_as_a_relay(direction, is_client, degree):
    *others, blocked = build_star(16, degree=degree)
    blocked.cluster.run_for(40.0)
    other = min(others, key=lambda host: host.name in blocked.engine.links.by_peer)
    conversation = Conversation(*((blocked, other) if is_client else (other, blocked)))
    conversation.wait_for_path("direct", within_s=5.0)
    block_udp(blocked, direction)
    conversation.wait_for_path("tcp", within_s=10.0)
    conversation.run_for(5.0)
    blocked.send(broadcast := ethernet(b"\xff" * 6, mac(16), b"to all"))
    blocked.cluster.run_for(2.0)
    assert [host.frames.count(broadcast) for host in others] == [1] * len(others)


def test_relay_is_preferred_to_tcp() -> None:
    _relay, one, other = build_star(3)
    one.cluster.cut(one, other, only=Transport.UDP)
    one.cluster.run_for(30.0)
    Conversation(one, other).wait_for_path("relay", within_s=1.0)
    assert count_tunnels(one.cluster) == 0


@pytest.mark.parametrize("blocked_count", [1, 2])
def test_hosts_behind_nat_tunnel_through_a_third_host(blocked_count, monkeypatch) -> None:
    hub, *hosts = build_star(3)
    for number, host in enumerate(hosts, start=1):
        hub.cluster.put_behind(Nat(f"203.0.113.{number}"), host)
    for host in hosts[:blocked_count]:
        block_udp(host)
    conversation = Conversation(*hosts)
    conversation.wait_for_path("tcp", within_s=10.0)
    receiver = hub.engine.data_path.receiver
    monkeypatch.setattr(
        receiver, "receive_tunnelled", spy := Mock(wraps=receiver.receive_tunnelled)
    )
    hosts[0].send(secret := conversation.build_request(b"confidential"))
    hub.cluster.run_for(1.0)
    assert secret in hosts[1].frames
    seen_by_hub = b"".join(each for call in spy.call_args_list for each in call.args[0])
    assert len(seen_by_hub) > len(secret)
    assert b"confidential" not in seen_by_hub


def test_route_avoids_a_nearer_peer_that_lacks_the_fallback() -> None:
    cluster = Cluster(delay_s=0.002)
    old, blocked, far = cluster.add("old", tcp_fallback=False), *cluster.add_many(2)
    cluster.impair(blocked, far, delay_s=0.05)
    for host in (blocked, far):
        host.connect(old)
    cluster.run_for(120.0)
    assert blocked.engine.routes()[far.name].via == old.name
    block_udp(blocked)
    Conversation(blocked, far).wait_for_path("tcp", within_s=10.0)


def test_idle_tunnel_survives_rekeys_and_causes_no_overload() -> None:
    listener, dialler = build_star(2)
    cluster = listener.cluster
    cluster.run_for(5.0)
    block_udp(dialler)
    cluster.run_for(30.0)
    tunnel = listener.engine.tunnels.by_peer[dialler.name]
    listener.events.clear()
    cluster.run_for(400.0)
    Conversation(listener, dialler).wait_for_path("tcp", within_s=1.0)
    assert listener.engine.tunnels.by_peer[dialler.name] is tunnel
    assert listener.events_of(SessionLost) == []
    assert listener.engine.parts.sessions.local_health.estimate_response_s(cluster.now) < 0.1


@pytest.mark.parametrize(
    ("reason", "payload_bytes"),
    [(DropReason.TUNNEL_CONGESTED, size) for size in sample([1250, 300], 1)],
)
def test_saturated_tunnel_keeps_its_link_and_session(reason, payload_bytes) -> None:
    conversation = start_tunnelled()
    sender, cluster = conversation.client, conversation.cluster
    cluster.impair(rate_bytes_per_s=250e3)
    sender.events.clear()
    for _ in range(200):
        sender.send(*[conversation.build_request(bytes(payload_bytes))] * 50)
        cluster.run_for(0.05)
    assert sender.engine.counters.drops[reason] > 0
    assert len(conversation.server.frames) > 1500
    assert sender.events_of(SessionLost) == sender.events_of(LinkLost) == []
    conversation.wait_for_path("tcp", within_s=2.0)


def test_dead_peer_behind_a_tunnel_is_detected() -> None:
    conversation = start_tunnelled()
    conversation.server.crash(silent=True)
    conversation.run_for(2.0)
    assert conversation.client.events_of(LinkLost)
    assert not conversation.client.engine.tunnels.by_peer


@pytest.mark.parametrize("fault", ["dialler restarts", "listener restarts", "reset", "tunnel ends"])
def test_tunnel_returns_after_a_fault(fault) -> None:
    conversation = start_tunnelled()
    dialler, listener, cluster = conversation.client, conversation.server, conversation.cluster
    if fault == "reset":
        cluster.reset(dialler, listener)
    elif fault == "tunnel ends":
        listener.engine.tunnels.close(dialler.name, cluster.now)
        listener.drain()
    else:
        (dialler if fault == "dialler restarts" else listener).restart()
    conversation.wait_for_path("tcp", within_s=2.0)
    assert count_tunnels(cluster) == 2


@pytest.mark.parametrize("refusing", [0, 1])
def test_either_end_can_refuse_the_fallback(refusing) -> None:
    cluster = Cluster()
    one, other = (cluster.add(f"h{n}", tcp_fallback=n != refusing) for n in range(2))
    block_udp(one)
    one.connect(other)
    cluster.run_for(60.0)
    assert count_tunnels(cluster) == 0
    for near, far in ((one, other), (other, one)):
        assert (get_path(near, far), near.events_of(SessionEstablished)) == ("", [])
        assert "no_tcp_fallback" in list_causes(near, far)


@pytest.mark.parametrize(("reason", "forcing"), [(DropReason.DIRECT_REFUSED, n) for n in (0, 1)])
def test_one_end_can_force_tcp(reason, forcing) -> None:
    cluster = Cluster()
    hosts = connect_star([cluster.add(f"h{n}", force_tcp=n == forcing) for n in range(3)])
    forced, other = hosts[forcing], hosts[1 - forcing]
    Conversation(forced, other).wait_for_path("tcp", within_s=10.0)
    cluster.run_for(30.0)
    assert get_path(other, hosts[2]) == "direct"
    assert list_causes(forced, other) == list_causes(other, forced) == ["tcp_fallback"]
    assert not any(find_troubles(host.engine.parts, Symptoms(), cluster.now) for host in hosts)
    assert all(route["force_tcp"] for route in forced.engine.reports.route_list())
    assert forced.engine.counters.drops[reason] > 0
    senders = {each.source for each in cluster.trace if each.transport is Transport.UDP}
    assert forced.nickname not in senders
