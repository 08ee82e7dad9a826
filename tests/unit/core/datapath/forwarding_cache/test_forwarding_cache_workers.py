"""Forwarding cache invalidation in workers when their node sends updates."""

import pytest

from support.cached_flows import Flow, FlowReceiver
from support.inner_frames import FROM, TO
from support.lane_pair import B_AT, OURS, THEIRS, LanePair
from support.samples import ALICE, CAROL, ethernet, mac


@pytest.fixture
def lane() -> LanePair:
    """Return a lane on which Bob's worker sends to Alice's."""
    assert (OURS, THEIRS) == (TO, FROM)
    lane = LanePair()
    lane.run_for(0.1)
    return lane


def test_worker_stops_sending_to_an_address_that_moved(lane: LanePair, form: str) -> None:
    flow = Flow(lane.bob_worker.data_path, form)
    flow.warm_up(lane.now)
    lane.bob_worker.update_locations({TO: CAROL.name}, (), lane.now)
    assert flow.send(lane.now) is None


def test_worker_stops_accepting_from_an_address_that_moved(lane: LanePair, form: str) -> None:
    arrival = FlowReceiver(Flow(lane.bob_worker.data_path, form), lane.alice_worker.data_path, B_AT)
    arrival.warm_up(lane.now)
    lane.alice_worker.update_locations({FROM: CAROL.name}, (), lane.now)
    assert arrival.receive(lane.now) == 0


def test_worker_does_not_send_during_a_switchover(lane: LanePair, form: str) -> None:
    flow = Flow(lane.bob_worker.data_path, form)
    flow.warm_up(lane.now)
    lane.bob_worker.receive_frames([ethernet(mac(3), FROM)], lane.now)
    lane.bob_worker.update_locations({mac(3): ALICE.name}, (), lane.now)
    assert lane.bob_worker.switching == [ALICE.name]
    assert flow.send(lane.now) is None
    lane.bob_worker.resume(ALICE.name, lane.now)
    assert flow.send(lane.now) is not None


def test_worker_does_not_send_after_the_lane_is_dropped(lane: LanePair, form: str) -> None:
    flow = Flow(lane.bob_worker.data_path, form)
    flow.warm_up(lane.now)
    lane.bob_worker.drop_peer(ALICE.name, lane.now)
    assert flow.send(lane.now) is None
