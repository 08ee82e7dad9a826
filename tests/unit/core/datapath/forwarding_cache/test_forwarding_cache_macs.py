"""Cached flows track the current location of their MAC addresses."""

import pytest

from meshnet.core.cache_epoch import FORWARDING_CACHE_TTL_S
from meshnet.core.datapath.datapath import DataPath
from meshnet.core.switch.switch import MAC_AGE_S, Verdict
from meshnet.errors import DropReason
from meshnet.ids import PeerName
from support.cached_flows import (
    WITHIN_TTL_S,
    Flow,
    FlowReceiver,
    add_peer_session,
    send_from_peer,
)
from support.data_path_pair import DataPathEnd, create_data_path_pair
from support.inner_frames import FROM, TO
from support.samples import ALICE, BOB, CAROL, endpoint, ethernet


def announce(path: DataPath, mac: bytes, peer: PeerName) -> None:
    path.switch.owners.reachable = (peer,)
    path.switch.owners.announce(mac, peer, 1)


def test_next_frame_follows_a_mac_move_to_another_peer(flow: Flow) -> None:
    carols = add_peer_session(flow.path, CAROL, endpoint(3), 21)
    flow.warm_up()
    send_from_peer(flow.path, carols, ethernet(FROM, TO), endpoint(3))
    sent = flow.send()
    assert sent is not None
    assert sent.to == endpoint(3)


def test_nothing_is_sent_to_a_mac_that_became_local(flow: Flow) -> None:
    flow.warm_up()
    flow.path.receive_frames([ethernet(FROM, TO)], 1.0)
    assert flow.send() is None


def test_local_mac_seen_remotely_is_relearned_from_its_next_frame(
    ends: tuple[DataPathEnd, DataPathEnd], flow: Flow
) -> None:
    flow.warm_up()
    send_from_peer(flow.path, ends[1].session, ethernet(TO, FROM), endpoint(2))
    assert flow.path.switch.lookup(FROM, 1.0) == BOB.name
    assert flow.send() is not None
    assert flow.path.switch.lookup(FROM, 1.0) is Verdict.LOCAL


def test_next_frame_follows_a_mac_announcement(flow: Flow) -> None:
    add_peer_session(flow.path, CAROL, endpoint(3), 21)
    flow.warm_up()
    announce(flow.path, TO, CAROL.name)
    sent = flow.send()
    assert sent is not None
    assert sent.to == endpoint(3)


def test_locally_seen_mac_overrides_a_remote_announcement(form: str) -> None:
    alice, _ = create_data_path_pair(announced=True)
    flow = Flow(alice.path, form)
    alice.path.receive_frames([ethernet(FROM, TO)], 1.0)
    alice.path.switch.unannounced.clear()  # As if the address had been announced.
    announce(alice.path, TO, BOB.name)
    flow.warm_up()
    alice.path.receive_frames([ethernet(FROM, TO)], 1.0)
    assert flow.send() is None


def test_flushed_mac_invalidates_the_flow(flow: Flow) -> None:
    flow.warm_up()
    flow.path.switch.forget_peer(BOB.name)
    assert flow.send() is None


def test_aged_out_mac_invalidates_the_flow(flow: Flow) -> None:
    old_at = 0.5 + MAC_AGE_S
    flow.path.sessions.by_peer[BOB.name].expires_at = 2 * old_at
    flow.warm_up(old_at - WITHIN_TTL_S)
    flow.path.switch.sweep(old_at + WITHIN_TTL_S)
    assert flow.send(old_at + WITHIN_TTL_S) is None


def test_macs_of_cached_flows_do_not_age_out(arrival: FlowReceiver) -> None:
    alice, bob = arrival.flow.path, arrival.path
    for path in (alice, bob):
        for session in path.sessions.by_index.values():
            session.expires_at = 2 * MAC_AGE_S
    now = 1.0
    while now < MAC_AGE_S + 2:
        assert arrival.receive(now)
        send_from_peer(alice, arrival.session, ethernet(FROM, TO), endpoint(2), now)
        now += 0.8 * FORWARDING_CACHE_TTL_S if now % 10 < 1 else 1.0
    assert alice.switch.lookup(FROM, now) is Verdict.LOCAL
    assert bob.switch.lookup(FROM, now) == ALICE.name


def test_source_seen_elsewhere_is_relearned_from_its_next_frame(arrival: FlowReceiver) -> None:
    path = arrival.path
    carols = add_peer_session(path, CAROL, endpoint(3), 21)
    count = arrival.warm_up()
    send_from_peer(path, carols, ethernet(TO, FROM), endpoint(3))
    assert path.switch.lookup(FROM, 1.0) == CAROL.name
    assert arrival.receive() == count
    assert path.switch.lookup(FROM, 1.0) == ALICE.name


def test_flushed_source_is_relearned_from_its_next_frame(arrival: FlowReceiver) -> None:
    count = arrival.warm_up()
    arrival.path.switch.forget_peer(ALICE.name)
    assert arrival.receive() == count
    assert arrival.path.switch.lookup(FROM, 1.0) == ALICE.name


def test_frames_from_a_mac_owned_by_another_peer_are_quarantined(arrival: FlowReceiver) -> None:
    arrival.warm_up()
    announce(arrival.path, FROM, CAROL.name)
    assert arrival.receive() == 0


@pytest.mark.slow
def test_frames_for_a_mac_that_moved_away_count_as_floods(arrival: FlowReceiver) -> None:
    """Storm control then prevents the sender from saturating the local segment."""
    path = arrival.path
    carols = add_peer_session(path, CAROL, endpoint(3), 21)
    count = arrival.warm_up()
    send_from_peer(path, carols, ethernet(FROM, TO), endpoint(3))
    for _ in range(11_000 // count):  # The burst limit is 10,000 frames.
        arrival.receive()
    assert arrival.drops.keys() == {DropReason.STORM}
