"""Forwarding cache invalidation in a mesh: trusted subnets, routes and failure detection."""

from ipaddress import ip_network

import pytest

from meshnet.core.cache_epoch import FORWARDING_CACHE_TTL_S
from meshnet.core.sessions.failure_detector import LOST_S, SILENT_S
from meshnet.core.switch.ethernet import DEFAULT_OVERLAY_MTU
from meshnet.errors import DropReason
from meshnet.testing import Cluster, Host
from meshnet.wire.datagram import DatagramType
from meshnet.wire.offload.tx_buffer import SuperFrame, TxBuffer
from support.cached_flows import (
    PAYLOAD,
    SEGMENT_BYTES,
    WITHIN_TTL_S,
    Flow,
    FlowReceiver,
    Sent,
    get_datagram_type,
)
from support.data_path_pair import read_super_frame
from support.inner_frames import TO, super_frame
from support.samples import ethernet


def create_mesh(*names: str, **config: object) -> tuple[Cluster, list[Host]]:
    """Create a converged mesh in which every host dials the first."""
    cluster = Cluster(seed=5, config=config)
    hosts = [cluster.add(name) for name in names]
    for host in hosts[1:]:
        host.connect(hosts[0])
    cluster.run_until(cluster.meshed, within_s=20)
    return cluster, hosts


def send_flow(flow: Flow, host: Host) -> Sent | None:
    """Send the flow's frames and deliver the datagrams, as a driver does."""
    sent = flow.send(host.cluster.now)
    host.drain()  # Flush datagrams queued earlier, such as a RARP announcement.
    for datagram in sent.datagrams if sent is not None else ():
        host.cluster.carry_datagram(host, datagram, sent.to)
    if sent is None:
        packet = read_super_frame(
            TxBuffer(DEFAULT_OVERLAY_MTU), super_frame(PAYLOAD), PAYLOAD, SEGMENT_BYTES
        )
        assert isinstance(packet, SuperFrame)
        host.send(*(flow.frames if flow.is_small else packet.frames()))
    return sent


def test_frames_are_unencrypted_only_while_the_subnet_is_trusted(form: str) -> None:
    subnets = (ip_network("10.0.0.0/8"),)
    cluster, (one, other) = create_mesh("one", "other", trusted_subnets=subnets)
    other.send(ethernet(b"\xff" * 6, TO))
    cluster.run_for(0.1)
    flow = Flow(one.engine.data_path, form)
    flow.warm_up(cluster.now)
    assert get_datagram_type(flow.send(cluster.now)) is DatagramType.CLEAR_DATA
    one.engine.set_trusted_subnets((), cluster.now)
    assert get_datagram_type(flow.send(cluster.now)) is DatagramType.DATA


def test_unencrypted_frames_are_dropped_once_trust_is_revoked(form: str) -> None:
    subnets = (ip_network("10.0.0.0/8"),)
    cluster, (one, other) = create_mesh("one", "other", trusted_subnets=subnets)
    other.send(ethernet(b"\xff" * 6, TO))
    cluster.run_for(0.1)
    flow = Flow(one.engine.data_path, form)
    arrival = FlowReceiver(flow, other.engine.data_path, one.address)
    flow.warm_up(cluster.now)
    arrival.warm_up(cluster.now)
    other.engine.set_trusted_subnets((), cluster.now)
    assert arrival.receive(cluster.now) == 0
    assert arrival.drops.keys() == {DropReason.UNTRUSTED}


def test_unresponsive_peer_is_declared_dead_despite_a_cached_flow(form: str) -> None:
    cluster, (one, other) = create_mesh("one", "other")
    other.send(ethernet(b"\xff" * 6, TO))
    cluster.run_for(0.1)
    flow, by_peer = Flow(one.engine.data_path, form), one.engine.data_path.sessions.by_peer
    flow.warm_up(cluster.now)
    cluster.cut(one, other)
    cut_at = cluster.now
    while other.name in by_peer:
        assert send_flow(flow, one) is not None
        cluster.run_for(WITHIN_TTL_S / 3)
        assert cluster.now < cut_at + LOST_S + FORWARDING_CACHE_TTL_S
    assert flow.send(cluster.now) is None


@pytest.mark.parametrize(
    "talk_s", [0.0, SILENT_S - FORWARDING_CACHE_TTL_S, SILENT_S - WITHIN_TTL_S]
)
def test_last_frame_of_a_flow_starts_failure_detection(form: str, talk_s: float) -> None:
    """A peer that only responds goes idle when its NAT mapping expires, so it must probe.

    The flow is cached before the last datagram arrives. A failure-detector check may run in
    between.
    """
    cluster, (one, other) = create_mesh("one", "other")
    other.send(ethernet(b"\xff" * 6, TO))
    cluster.run_for(5.5)
    flow = Flow(one.engine.data_path, form)
    for delay_s in (talk_s, 2 * WITHIN_TTL_S):
        flow.warm_up(cluster.now)
        one.drain()
        other.send(ethernet(b"\xff" * 6, TO))
        cluster.run_for(delay_s)
    cluster.cut(one, other)
    one.engine.data_path.tx_flows.deadlines_changed = False
    assert flow.send(cluster.now) is not None
    if one.engine.data_path.tx_flows.deadlines_changed:
        one.drain()
    cluster.run_for(LOST_S + WITHIN_TTL_S)
    assert other.name not in one.engine.data_path.sessions.by_peer


@pytest.mark.slow
def test_next_frame_uses_the_current_best_route() -> None:
    cluster, (one, left, right, other) = create_mesh("one", "left", "right", "other")
    for host in (left, right):
        other.connect(host)
    cluster.run_for(5)
    cluster.cut(one, other)
    cluster.run_for(30)
    other.send(ethernet(b"\xff" * 6, TO))
    cluster.run_for(1)
    flow, path = Flow(one.engine.data_path, "super"), one.engine.data_path
    for _ in range(4):  # The first frames trigger path MTU discovery.
        send_flow(flow, one)
        cluster.run_for(3)
    first = flow.warm_up(cluster.now).to
    cluster.cut(left if first == left.address else right, other)
    until, next_hops = cluster.now + 5, [first]
    while cluster.now < until:
        hop = path.transmitter.get_next_hop(other.name)
        sent = send_flow(flow, one)
        if sent is not None and path.sessions.by_peer[other.name].remote == other.name:
            assert hop is not None
            assert sent.to == hop.remote
            next_hops += [sent.to] if sent.to != next_hops[-1] else []
        path.switch.epoch.advance()  # Ensure that the next frame finds a freshly cached flow.
        flow.send(cluster.now)
        cluster.run_for(WITHIN_TTL_S)
    assert len(next_hops) == 2


def test_one_way_stream_keeps_its_session(form: str) -> None:
    cluster, (one, other) = create_mesh("one", "other")
    other.send(ethernet(b"\xff" * 6, TO))
    cluster.run_for(0.1)
    flow, by_peer = Flow(one.engine.data_path, form), one.engine.data_path.sessions.by_peer
    session, until = by_peer[other.name], cluster.now + 3 * LOST_S
    while cluster.now < until:
        send_flow(flow, one)
        cluster.run_for(WITHIN_TTL_S)
    assert by_peer[other.name] is session
