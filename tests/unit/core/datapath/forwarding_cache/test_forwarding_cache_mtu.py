"""Cached flows track changes of the path MTU."""

from meshnet.wire.path_mtu import MIN_DATAGRAM_BYTES, TYPICAL_DATAGRAM_BYTES
from support.cached_flows import LARGE, SMALL, WITHIN_TTL_S, Flow, send_from_peer, send_small
from support.data_path_pair import DataPathEnd, create_data_path_pair
from support.inner_frames import FROM, TO
from support.samples import endpoint, ethernet


def test_larger_path_mtu_is_used_immediately(
    ends: tuple[DataPathEnd, DataPathEnd], flow: Flow
) -> None:
    alice, bob = ends
    flow.frames = LARGE
    before, now = flow.warm_up().max_bytes, 1.0
    while alice.session.room_bytes < 2 * TYPICAL_DATAGRAM_BYTES[False]:
        flow.warm_up(now)
        alice.path.handle_timer(now)
        for path, other, source in ((alice.path, bob.path, 1), (bob.path, alice.path, 2)):
            datagrams = [(bytes(data), endpoint(source)) for data, _ in path.datagrams_to_send()]
            other.receive_datagrams(datagrams, now)
        flow.frames = LARGE * 2
        sent = flow.send(now)
        flow.frames = LARGE
        now += WITHIN_TTL_S
        assert now < 2.0, "discovery must continue while all frames hit the cache"
    assert sent is not None
    assert sent.max_bytes > before


def test_reduced_path_mtu_is_respected(ends: tuple[DataPathEnd, DataPathEnd], flow: Flow) -> None:
    """MTU probes go unacknowledged while smaller datagrams still arrive."""
    alice, bob = ends
    flow.frames, now = LARGE, 1.0
    while alice.session.room_bytes > MIN_DATAGRAM_BYTES[False]:
        flow.warm_up(now)
        send_from_peer(alice.path, bob.session, ethernet(FROM, TO), endpoint(2), now)
        alice.path.handle_timer(now)
        sent = flow.send(now)
        now += WITHIN_TTL_S
        assert now < 8.0, "the reduction must be detected while all frames hit the cache"
    assert sent is None or sent.max_bytes <= MIN_DATAGRAM_BYTES[False]


def test_device_mtu_error_reduces_the_datagram_size(flow: Flow) -> None:
    flow.frames = LARGE
    sent = flow.warm_up()
    flow.path.pmtud.on_too_big({sent.to: sent.max_bytes}, 1.0)
    shorter = flow.send()
    assert shorter is None or shorter.max_bytes < sent.max_bytes


def test_large_frame_in_a_cached_flow_starts_mtu_discovery(
    ends: tuple[DataPathEnd, DataPathEnd],
) -> None:
    """The flow was cached for a small frame."""
    alice, _ = ends
    alice.path.handle_timer(1.0)
    while alice.path.pmtud.next_deadline() is not None:
        alice.path.handle_timer(1.0 + alice.path.pmtud.next_deadline())
    send_small(alice.path, [ethernet(TO, FROM)], 1.0)
    assert alice.path.pmtud.next_deadline() is None
    alice.path.tx_flows.deadlines_changed = False
    send_small(alice.path, [ethernet(TO, FROM, bytes(1000))], 1.0)
    assert alice.path.pmtud.next_deadline() == 1.0
    assert alice.path.tx_flows.deadlines_changed, "the driver must recheck its deadlines"


def test_frame_above_the_overlay_mtu_takes_the_slow_path(
    ends: tuple[DataPathEnd, DataPathEnd],
) -> None:
    """A forwarding cached for a smaller frame must not admit it, even if the path MTU would."""
    path, max_bytes = ends[0].path, ends[0].path.switch.max_frame_bytes
    assert send_small(path, SMALL, 1.0) is not None
    oversized = ethernet(TO, FROM, bytes(max_bytes))[: max_bytes + 1]
    assert len(oversized) < ends[0].session.room_bytes
    assert send_small(path, [oversized], 1.0) is None, "`Forwarder` must reject it"


def test_bundle_of_small_frames_starts_mtu_discovery() -> None:
    """The receiver of a stream sends nothing but ACKs."""
    alice, _ = create_data_path_pair(path_bytes=MIN_DATAGRAM_BYTES[False])
    assert alice.path.pmtud.next_deadline() is None
    sent = send_small(alice.path, [ethernet(TO, FROM, bytes(60))] * 15, 1.0)
    assert sent.max_bytes <= MIN_DATAGRAM_BYTES[False]
    assert alice.path.pmtud.next_deadline() == 1.0
