"""Tests that super-frames arrive intact, except for the segments in lost datagrams."""

import random
from collections.abc import Iterator
from typing import NamedTuple
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.core.switch.ethernet import DEFAULT_OVERLAY_MTU, HEADER_BYTES, VLAN_TAG_BYTES
from meshnet.wire import inplace_aead
from meshnet.wire.ciphers import CIPHERS, CipherId
from meshnet.wire.offload.runs import HEADERS_OFFSET
from meshnet.wire.offload.segmentation import TCP, UDP, read_layout, segment_frames
from meshnet.wire.offload.tx_buffer import SuperFrame
from support.data_path_pair import create_data_path_pair, split_burst
from support.inner_frames import super_frame
from support.samples import endpoint


class Shape(NamedTuple):
    """The parameters of a super-frame. The segment size is capped by the overlay MTU."""

    ipv6: bool
    vlan: bool
    protocol: int
    segment_bytes: int
    segments: int
    missing_bytes: int


SHAPES = st.builds(
    Shape,
    st.booleans(),
    st.booleans(),
    st.sampled_from([TCP, UDP]),
    st.sampled_from([8, 100, 536, 1200, 1500]),
    st.sampled_from([2, 3, 45, 50, 64]),
    st.integers(0, 7),
)


@pytest.fixture(params=["private", "public"])
def _calls(request: pytest.FixtureRequest) -> Iterator[None]:
    """Run the test with PyNaCl's private libsodium bindings and with its public API."""
    if request.param == "private":
        assert inplace_aead.uses_private_calls(), "the private bindings do not support this PyNaCl"
        yield
    else:
        with mock.patch.object(inplace_aead, "_load_bindings", return_value=None):
            yield


@pytest.mark.slow
@pytest.mark.usefixtures("_calls")
@pytest.mark.parametrize(
    "cipher", [*CipherId, None], ids=lambda each: each.name if each else "clear"
)
def test_segments_survive_loss_and_reordering_of_other_datagrams(cipher: CipherId | None) -> None:
    tag_bytes = CIPHERS[cipher].tag_bytes if cipher else 0

    @given(st.lists(SHAPES, min_size=1, max_size=4), st.integers(0, 2**32), st.booleans())
    def check(shapes: list[Shape], seed: int, lossy: bool) -> None:
        rng = random.Random(seed)
        alice, bob = create_data_path_pair(cipher) if cipher else create_data_path_pair(clear=True)
        expected: list[bytes] = []
        sent: list[bytes] = []
        for shape in shapes:
            empty = super_frame(b"", ipv6=shape.ipv6, vlan=shape.vlan, protocol=shape.protocol)
            ethernet_bytes = HEADER_BYTES + VLAN_TAG_BYTES * shape.vlan
            max_bytes = DEFAULT_OVERLAY_MTU - (len(empty) - ethernet_bytes)
            segment_bytes = min(shape.segment_bytes, max_bytes)
            size = min(segment_bytes * shape.segments, 65000) - shape.missing_bytes
            payload = rng.randbytes(size)
            headers = super_frame(
                payload, ipv6=shape.ipv6, vlan=shape.vlan, protocol=shape.protocol
            )
            layout = read_layout(headers)
            assert layout is not None
            parsed = alice.read(headers, payload, segment_bytes)
            assert isinstance(parsed, SuperFrame)
            burst = alice.path.tx_flows.send(parsed, 1.0)
            assert burst is not None
            frames = list(segment_frames(headers, layout, payload, segment_bytes))
            datagrams = split_burst(burst)
            overhead_bytes = HEADERS_OFFSET + len(headers) + tag_bytes
            per_datagram = (burst[1] - overhead_bytes) // segment_bytes
            for number, datagram in enumerate(datagrams):
                if not (lossy and rng.random() < 0.1):
                    sent.append(datagram)
                    expected += frames[number * per_datagram : (number + 1) * per_datagram]
        in_order = list(expected)
        if lossy and len(sent) > 3:
            at = rng.randrange(len(sent) - 1)
            sent[at], sent[at + 1] = sent[at + 1], sent[at]
        bob.receive(sent, endpoint(1))
        assert sorted(bob.delivered) == sorted(expected)
        assert lossy or bob.delivered == in_order
        assert not any(bob.path.counters.drops.values())
        bob.receive(sent, endpoint(1))
        assert len(bob.delivered) == len(expected), "replayed datagrams were delivered"

    check()
