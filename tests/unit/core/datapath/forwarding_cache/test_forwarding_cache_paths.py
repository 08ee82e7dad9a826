"""Cached flows track a peer's current path, whether direct or relayed."""

import pytest

from meshnet.errors import DropReason
from meshnet.ids import Endpoint
from meshnet.wire.datagram import DatagramType
from meshnet.wire.path_mtu import MIN_DATAGRAM_BYTES
from meshnet.wire.session import Session
from support.cached_flows import (
    WITHIN_TTL_S,
    Flow,
    FlowReceiver,
    add_peer_session,
    get_datagram_type,
    send_from_peer,
)
from support.data_path_pair import DataPathEnd, create_data_path_pair
from support.inner_frames import FROM, TO
from support.samples import BOB, CAROL, endpoint, ethernet, mac


def test_next_frame_follows_a_roaming_peer(
    ends: tuple[DataPathEnd, DataPathEnd], flow: Flow
) -> None:
    assert flow.warm_up().to == endpoint(2)
    send_from_peer(flow.path, ends[1].session, ethernet(FROM, TO), endpoint(9))
    sent = flow.send()
    assert sent is not None
    assert sent.to == endpoint(9)


def test_roaming_resets_the_path_mtu_and_enables_encryption(form: str) -> None:
    """Neither the MTU nor the trust agreement applies to the new address."""
    alice, bob = create_data_path_pair(clear=True)
    flow = Flow(alice.path, form)
    send_from_peer(flow.path, bob.session, ethernet(FROM, TO), endpoint(2))
    assert get_datagram_type(flow.warm_up()) is DatagramType.CLEAR_DATA
    send_from_peer(flow.path, bob.session, ethernet(FROM, TO), endpoint(9))
    sent = flow.send()
    assert sent is not None
    assert get_datagram_type(sent) is DatagramType.DATA
    assert sent.max_bytes <= MIN_DATAGRAM_BYTES[False]


def test_next_frame_uses_the_local_address_that_the_peer_last_used(
    ends: tuple[DataPathEnd, DataPathEnd], flow: Flow
) -> None:
    """`UdpSocket` signals the change with a new, equal endpoint object."""
    flow.warm_up()
    new_endpoint = Endpoint(*endpoint(2))
    send_from_peer(flow.path, ends[1].session, ethernet(FROM, TO), new_endpoint)
    sent = flow.send()
    assert sent is not None
    assert sent.to is new_endpoint


def test_new_source_address_roams_the_session_immediately(arrival: FlowReceiver) -> None:
    count = arrival.warm_up()
    arrival.source = endpoint(9)
    assert arrival.receive() == count
    assert arrival.session.remote == endpoint(9)
    assert arrival.path.receiver.roamed == [arrival.session]


def test_unencrypted_frames_are_accepted_only_from_the_agreed_address(form: str) -> None:
    alice, bob = create_data_path_pair(clear=True)
    arrival = FlowReceiver(Flow(alice.path, form), bob.path, endpoint(1))
    arrival.warm_up()
    arrival.source = endpoint(9)
    assert arrival.receive() == 0
    assert arrival.drops.keys() == {DropReason.UNTRUSTED}


def test_next_frame_follows_a_switch_between_direct_and_relayed(flow: Flow) -> None:
    add_peer_session(flow.path, CAROL, endpoint(3), 21)
    flow.path.transmitter.next_hops[BOB.name] = CAROL.name
    for index in (31, 51):
        assert flow.warm_up().to == endpoint(2)
        add_peer_session(flow.path, BOB, BOB.name, index)
        sent = flow.send()
        assert sent.to == endpoint(3)
        assert flow.warm_up().index == 22
        add_peer_session(flow.path, BOB, endpoint(2), index + 10)
        sent = flow.send()
        assert sent is not None
        assert (sent.to, sent.index) == (endpoint(2), index + 11)


@pytest.fixture
def relayed(ends: tuple[DataPathEnd, DataPathEnd]) -> tuple[Flow, Session]:
    """Return a flow from Alice to Bob via Carol, and Alice's session with Carol."""
    flow = Flow(ends[0].path, "super")
    add_peer_session(flow.path, CAROL, endpoint(3), 21)
    flow.path.transmitter.next_hops[BOB.name] = CAROL.name
    add_peer_session(flow.path, BOB, BOB.name, 31)
    return flow, flow.path.sessions.by_peer[CAROL.name]


def test_expired_next_hop_keys_stop_relaying(relayed: tuple[Flow, Session]) -> None:
    flow, hop = relayed
    flow.path.sessions.by_peer[BOB.name].expires_at += 10
    flow.warm_up(hop.expires_at - WITHIN_TTL_S)
    assert flow.send(hop.expires_at) is None


def test_exhausted_next_hop_counters_stop_relaying(relayed: tuple[Flow, Session]) -> None:
    flow, hop = relayed
    hop.cipher = hop.cipher.replaced(max_datagrams=200)
    flow.warm_up()
    while hop.send_counter < 200:
        assert flow.send() is not None
    assert flow.send() is None


def test_next_frame_uses_the_next_hops_new_keys(
    relayed: tuple[Flow, Session],
) -> None:
    flow, _ = relayed
    assert flow.warm_up().index == 22
    add_peer_session(flow.path, CAROL, endpoint(3), 41)
    sent = flow.send()
    assert sent is not None
    assert sent.index == 42


def test_first_relayed_frame_starts_failure_detection_for_the_next_hop(
    relayed: tuple[Flow, Session],
) -> None:
    """A late start would later look like a stall of the local node."""
    flow, _ = relayed
    carols = add_peer_session(flow.path, CAROL, endpoint(3), 41)
    flow.warm_up()
    flow.path.transmitter.unanswered.clear()
    send_from_peer(flow.path, carols, ethernet(FROM, mac(3)), endpoint(3))
    flow.path.tx_flows.deadlines_changed = False
    flow.send()
    assert flow.path.transmitter.unanswered == [flow.path.sessions.by_peer[CAROL.name]]
    assert flow.path.tx_flows.deadlines_changed, "the driver must recheck its deadlines"
