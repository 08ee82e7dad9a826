"""Concurrent streams each get their own forwarding cache entry."""

from meshnet.core.datapath.forwarding import expand_runs
from meshnet.wire.offload.segmentation import TCP, UDP
from meshnet.wire.offload.tx_buffer import SuperFrame
from support.cached_flows import PAYLOAD, SEGMENT_BYTES, CallCounter, send_from_peer
from support.data_path_pair import DataPathEnd, receive_burst, split_burst
from support.inner_frames import FROM, TO, super_frame
from support.samples import endpoint, ethernet, mac


def test_interleaved_tcp_and_udp_streams_stay_cached(
    ends: tuple[DataPathEnd, DataPathEnd],
) -> None:
    path, calls = ends[0].path, CallCounter(ends[0].path.switch, "from_local")
    for iteration in range(3):
        for protocol in (TCP, UDP):
            headers = super_frame(PAYLOAD, protocol=protocol)
            packet = ends[0].read(headers, PAYLOAD, SEGMENT_BYTES)
            assert isinstance(packet, SuperFrame)
            assert path.tx_flows.send(packet, 1.0) is not None
        if not iteration:
            calls.count = 0
    assert not calls.count


def test_interleaved_streams_to_two_hosts_stay_cached(
    ends: tuple[DataPathEnd, DataPathEnd],
) -> None:
    alice, bob = ends
    bob.path.receive_frames([ethernet(FROM, mac(9))], 1.0)
    send_from_peer(alice.path, bob.session, ethernet(FROM, mac(9)), endpoint(2))
    calls = CallCounter(bob.path.switch, "from_peer")
    for iteration in range(3):
        for to in (TO, mac(9)):
            packet = alice.read(super_frame(PAYLOAD, to=to), PAYLOAD, SEGMENT_BYTES)
            assert isinstance(packet, SuperFrame)
            expected, sent = packet.frames(), alice.path.tx_flows.send(packet, 1.0)
            assert sent is not None
            frames = receive_burst(bob.path, bob.build_burst(split_burst(sent), endpoint(1)), 1.0)
            assert expand_runs(frames) == expected
        if iteration == 1:  # The first burst confirms the session, so it is not cached.
            calls.count = 0
    assert not calls.count
