"""Workers forward cached flows over lanes, and punt everything else to their node."""

import pytest

from meshnet.core.workers.worker import MAX_PROBE_ATTEMPTS, PROBE_INTERVAL_S, REFRESH_S
from meshnet.errors import DropReason
from meshnet.wire.datagram import PartType, pack_part
from meshnet.wire.key_lifetime import KeyLifetime
from meshnet.wire.offload.rx_buffer import Burst, RxBuffer
from support.lane_pair import B_AT, OURS, THEIRS, LanePair
from support.samples import ALICE, BOB, BROADCAST, CAROL, ethernet, mac

NEW = mac(3)
FRAME = ethernet(THEIRS, OURS)


def test_cached_flow_uses_the_lane_once_it_is_up() -> None:
    lane = LanePair()
    lane.alice_worker.receive_frames([FRAME], lane.now)
    assert lane.alice_worker.punted == [FRAME]
    lane.run_for(0.1)
    lane.alice_worker.resume(BOB.name, lane.now)
    lane.alice_worker.receive_frames([FRAME] * 3, lane.now)
    lane.exchange_datagrams()
    assert lane.pop_delivered(lane.bob_worker) == [FRAME] * 3
    assert lane.alice_worker.punted == [FRAME]
    assert lane.alice_worker.counters.frames_sent == lane.bob_worker.counters.frames_received == 3


def test_switchover_does_not_overtake_punted_frames() -> None:
    lane = LanePair()
    lane.alice_worker.receive_frames([FRAME], lane.now)
    lane.exchange_datagrams()
    lane.run_for(0.04)
    assert lane.alice_worker.switching == [BOB.name]
    numbered = [FRAME + bytes((number,)) for number in range(5)]
    lane.alice_worker.receive_frames(numbered[:3], lane.now)
    lane.exchange_datagrams()
    assert lane.alice_worker.punted == [FRAME]
    assert lane.pop_delivered(lane.bob_worker) == []
    lane.alice_worker.resume(BOB.name, lane.now)
    lane.alice_worker.receive_frames(numbered[3:], lane.now)
    lane.exchange_datagrams()
    assert lane.pop_delivered(lane.bob_worker) == numbered


@pytest.mark.parametrize(
    "frame",
    [ethernet(BROADCAST, OURS), ethernet(NEW, OURS), ethernet(THEIRS, NEW), ethernet(OURS, THEIRS)],
    ids=["broadcast", "unknown destination", "unknown source", "moved source"],
)
def test_cache_miss_is_punted_to_the_node(frame: bytes) -> None:
    lane = LanePair()
    lane.run_for(0.1)
    lane.alice_worker.receive_frames([frame], lane.now)
    lane.exchange_datagrams()
    assert lane.alice_worker.punted == [frame]
    assert lane.pop_delivered(lane.bob_worker) == []


def test_new_locations_are_reported_immediately_and_known_ones_periodically() -> None:
    lane = LanePair()
    lane.run_for(0.1)
    lane.alice_worker.pop_location_updates(lane.now)
    lane.alice_worker.receive_frames([FRAME], lane.now)
    assert lane.alice_worker.pop_location_updates(lane.now) == {}
    assert lane.alice_worker.pop_location_updates(lane.now + REFRESH_S) == {OURS: None}
    lane.exchange_datagrams()
    lane.bob_worker.update_locations({OURS: None}, (), lane.now)
    lane.alice_worker.receive_frames([FRAME], lane.now)
    lane.exchange_datagrams()
    assert lane.bob_worker.pop_location_updates(lane.now) == {OURS: ALICE.name}


def test_stale_location_is_not_reported_after_a_move() -> None:
    lane = LanePair()
    lane.run_for(0.1)
    lane.alice_worker.receive_frames([FRAME], lane.now)
    assert lane.alice_worker.pop_location_updates(lane.now) == {}
    lane.alice_worker.update_locations({OURS: BOB.name}, (), lane.now)
    assert lane.alice_worker.pop_location_updates(lane.now + REFRESH_S) == {}


def test_messages_and_invented_macs_do_not_accumulate() -> None:
    lane = LanePair()
    lane.run_for(0.1)
    session = lane.bob_worker.data_path.sessions.by_peer.get(ALICE.name)
    assert session is not None
    for number in range(3000):
        body = pack_part(PartType.MESSAGE, bytes(30)) + pack_part(
            PartType.FRAME, ethernet(OURS, mac(1000 + number))
        )
        lane.bob_worker.data_path.datagrams_to_send()
        buffer, datagram = RxBuffer(), session.seal(body)
        buffer.view[: len(datagram)] = datagram
        lane.receive(lane.alice_worker, Burst(buffer, len(datagram), len(datagram), B_AT))
    assert lane.alice_worker.data_path.receiver.messages == []
    assert len(lane.alice_worker.pop_location_updates(lane.now)) < 3000
    assert lane.alice_worker.pop_location_updates(lane.now) == {}


def test_unresponsive_new_lane_is_abandoned() -> None:
    lane = LanePair()
    lane.partitioned = True
    lane.run_for(2 * PROBE_INTERVAL_S * MAX_PROBE_ATTEMPTS)
    assert lane.alice_worker.lanes_down == [BOB.name]
    lane.alice_worker.receive_frames([FRAME], lane.now)
    assert lane.alice_worker.punted == [FRAME]


def test_failed_lane_is_reported_and_dropped_within_a_second() -> None:
    lane = LanePair()
    lane.run_for(0.5)
    lane.partitioned = True
    cut_at = lane.now
    while not lane.alice_worker.lanes_down:
        lane.alice_worker.receive_frames([FRAME], lane.now)
        lane.run_for(0.02)
        assert lane.now < cut_at + 1.0
    assert lane.alice_worker.unresponsive[0][0] == BOB.name
    assert cut_at - 0.1 <= lane.alice_worker.unresponsive[0][1] <= cut_at + 0.1
    lane.alice_worker.punted.clear()
    lane.alice_worker.receive_frames([FRAME], lane.now)
    assert lane.alice_worker.punted == [FRAME]


def test_one_way_stream_keeps_its_lane() -> None:
    lane = LanePair()
    lane.run_for(0.1)
    for _ in range(200):
        lane.alice_worker.receive_frames([FRAME], lane.now)
        lane.run_for(0.02)
    assert lane.alice_worker.lanes_down == lane.bob_worker.lanes_down == []


def test_lane_with_expired_keys_is_not_used() -> None:
    lane = LanePair(key_lifetime=KeyLifetime(2.0))
    lane.run_for(3.5)
    assert lane.alice_worker.lanes_down == [BOB.name]
    lane.alice_worker.receive_frames([FRAME], lane.now)
    assert lane.alice_worker.punted == [FRAME]


def test_dropped_peer_neither_sends_nor_receives() -> None:
    lane = LanePair()
    lane.run_for(0.1)
    lane.alice_worker.drop_peer(BOB.name, lane.now)
    lane.alice_worker.receive_frames([FRAME], lane.now)
    assert lane.alice_worker.punted == [FRAME]
    lane.bob_worker.receive_frames([ethernet(OURS, THEIRS)], lane.now)
    lane.exchange_datagrams()
    assert lane.pop_delivered(lane.alice_worker) == []


def test_frames_from_a_remote_mac_are_quarantined_until_the_node_decides() -> None:
    """Source guard: Alice sends from Carol's address, first after a move and then without one."""
    lane = LanePair()
    lane.run_for(0.1)
    lane.alice_worker.update_locations({NEW: None}, (), lane.now)
    lane.bob_worker.update_locations({NEW: CAROL.name}, (), lane.now)
    frame = ethernet(THEIRS, NEW)
    lane.alice_worker.receive_frames([frame], lane.now)
    lane.exchange_datagrams()
    assert lane.pop_delivered(lane.bob_worker) == []
    assert lane.bob_worker.pop_location_updates(lane.now) == {NEW: ALICE.name}
    lane.bob_worker.update_locations({NEW: ALICE.name}, (), lane.now)
    assert lane.pop_delivered(lane.bob_worker) == [frame]
    lane.bob_worker.update_locations({NEW: CAROL.name}, (), lane.now)
    lane.alice_worker.receive_frames([frame], lane.now)
    lane.run_for(2.0)
    assert lane.pop_delivered(lane.bob_worker) == []
    assert lane.bob_worker.counters.drops[DropReason.SOURCE_GUARD] == 1
