"""A cached flow must not change the boundaries of UDP datagrams."""

from meshnet.wire.offload.runs import DatagramLimits, compute_geometry
from meshnet.wire.offload.segmentation import UDP
from support.data_path_pair import create_data_path_pair, split_burst
from support.inner_frames import super_frame
from support.samples import endpoint

HEADERS_BYTES = 42


def test_datagrams_keep_their_size_after_a_send_on_a_path_with_a_smaller_mtu():
    alice, bob = create_data_path_pair()
    other_path = DatagramLimits(1232, alice.session.cipher.tag_bytes)
    shrunk_bytes = compute_geometry(HEADERS_BYTES, 1300, other_path).segment_bytes

    def read(size):
        payload = bytes(3 * size)
        return alice.read(super_frame(payload, protocol=UDP), payload, size)

    alice.path.tx_flows.send(read(shrunk_bytes), 1.0)
    read(1000).lay_out_for(other_path)
    bob.receive(split_burst(alice.path.tx_flows.send(read(1300), 1.0)), endpoint(1))
    assert [len(frame) - HEADERS_BYTES for frame in bob.delivered] == [1300] * 3
