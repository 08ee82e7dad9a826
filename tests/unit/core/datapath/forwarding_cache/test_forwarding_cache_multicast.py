"""Multicast on the offloaded data path: a copy for each subscriber, whatever its path."""

import pytest

from meshnet.testing import Cluster
from meshnet.wire.offload.tx_buffer import TxBuffer
from meshnet.wire.offload.virtio import NO_OFFLOAD_HEADER
from support.data_path_pair import split_burst
from support.multicast import Station, build_data
from support.samples import mac

GROUP, SAME_MAC = "ff15::7", "ff18::7"


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [300, 1316])
@pytest.mark.parametrize("is_coalesced", [True, False])
def test_direct_relayed_and_flooded_peers_each_get_every_frame_once(is_coalesced, size_bytes):
    cluster = Cluster(config={"multicast_snooping": True})
    source, direct, relayed, bystander = cluster.add_many(4)
    flooded = cluster.add("flooded", multicast_snooping=False)
    cluster.datagram_filter = lambda _source, _to, data: len(data) <= 1472
    cluster.cut(source, relayed)
    for host in (source, direct, relayed, flooded):
        host.connect(bystander)
    cluster.run_until(cluster.meshed, within_s=20)
    Station(direct, mac(2)).join(GROUP)
    Station(relayed, mac(3)).join(GROUP)
    source.send(build_data(mac(1), "ff02::1", bytes(size_bytes)))  # Starts path MTU discovery.
    cluster.run_for(5)
    flows, buffer = source.engine.data_path.tx_flows, TxBuffer(1376)
    frames = [build_data(mac(1), GROUP, bytes((number,)) * size_bytes) for number in range(30)]
    other = build_data(mac(1), SAME_MAC)
    for host in cluster.hosts:
        host.frames.clear()
    for first in range(0, 30, 10):
        packets = [NO_OFFLOAD_HEADER + frame for frame in frames[first : first + 10]]
        if is_coalesced:
            bursts = flows.send_multicast(buffer.coalesce(packets), cluster.now)
        else:
            bursts = flows.send_packets([*packets, NO_OFFLOAD_HEADER + other], cluster.now)
        for burst in bursts:
            for datagram in split_burst(burst):
                cluster.carry_datagram(source, datagram, burst[2])
        source.drain()
        cluster.run_for(0.05)
    assert direct.frames == relayed.frames == frames
    assert [frame for frame in flooded.frames if frame != other] == frames
    assert bystander.frames == []
