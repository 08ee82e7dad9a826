"""Cached flows never use keys that are removed, exhausted or expired."""

from meshnet.errors import DropReason
from meshnet.wire.session import Session
from support.cached_flows import (
    CIPHER,
    WITHIN_TTL_S,
    CallCounter,
    Flow,
    FlowReceiver,
    add_peer_session,
)
from support.data_path_pair import DataPathEnd, as_read
from support.object_counts import collect_reachable_ids
from support.samples import ALICE, BOB, endpoint, flip


def test_next_frame_uses_the_new_keys_after_a_rekey(flow: Flow) -> None:
    assert flow.warm_up().index == 2
    add_peer_session(flow.path, BOB, endpoint(2), 11)
    sent = flow.send()
    assert sent is not None
    assert sent.index == 12


def test_removed_session_does_not_send(ends: tuple[DataPathEnd, DataPathEnd], flow: Flow) -> None:
    flow.warm_up()
    flow.path.remove_session(ends[0].session)
    assert flow.send() is None


def test_removed_session_sends_no_mtu_probe(ends: tuple[DataPathEnd, DataPathEnd]) -> None:
    path, session = ends[0].path, ends[0].session
    path.pmtud.on_sent(session, 1400, 1.0)
    assert path.pmtud.next_deadline() is not None
    path.remove_session(session)
    assert path.pmtud.next_deadline() is None


def test_receive_only_session_does_not_send(
    ends: tuple[DataPathEnd, DataPathEnd], flow: Flow
) -> None:
    flow.warm_up()
    flow.path.stop_using(ends[0].session)
    assert flow.send() is None


def test_removed_session_does_not_receive(arrival: FlowReceiver) -> None:
    arrival.warm_up()
    arrival.path.remove_session(arrival.session)
    assert arrival.receive() == 0
    assert arrival.drops.keys() == {DropReason.UNKNOWN_SESSION}


def test_first_frame_under_new_keys_confirms_the_session(arrival: FlowReceiver) -> None:
    """Confirmation lets the receiver start sending with the new keys too."""
    add_peer_session(arrival.path, ALICE, endpoint(1), 11, use=False)
    count = arrival.warm_up()
    rekeyed = arrival.path.sessions.by_index[11]
    theirs = Session(
        BOB.name, 12, 11, CIPHER, rekeyed.receive_key, rekeyed.send_key, endpoint(2), 0.0
    )
    arrival.flow.path.add_session(theirs)
    arrival.flow.path.use_session(theirs)
    assert theirs.path_mtu is not None
    sent = arrival.flow.send()
    assert sent is not None
    first = sent.datagrams[:1] if arrival.flow.is_small else sent.datagrams
    burst = arrival.build_burst(first)
    assert arrival.path.rx_flows.receive(as_read(burst), 1.0) is None, (
        "the driver must handle the event"
    )
    assert arrival.path.receiver.confirmed == [rekeyed]
    arrival.path.frames_to_deliver()
    assert arrival.receive() == count


def test_removed_session_is_no_longer_referenced(arrival: FlowReceiver) -> None:
    """Its keys could decrypt recorded traffic."""
    arrival.warm_up()
    for path in (arrival.path, arrival.flow.path):
        [session] = path.sessions.by_index.values()
        path.remove_session(session)
        path.transmitter.unanswered.clear()  # The driver drains these after each burst.
        path.receiver.confirmed.clear()
        path.pmtud.handle_timer(session.expires_at)
        assert id(session) not in collect_reachable_ids(path)


def test_expired_keys_do_not_send(ends: tuple[DataPathEnd, DataPathEnd], flow: Flow) -> None:
    expires_at = ends[0].session.expires_at
    flow.warm_up(expires_at - WITHIN_TTL_S)
    assert flow.send(expires_at) is None


def test_expired_keys_do_not_receive(arrival: FlowReceiver) -> None:
    expires_at = arrival.session.expires_at
    arrival.warm_up(expires_at - WITHIN_TTL_S)
    sent = arrival.flow.send(expires_at - WITHIN_TTL_S)
    assert sent is not None
    assert arrival.receive_sent(sent, expires_at) == 0
    assert arrival.drops.keys() == {DropReason.EXPIRED_KEY}


def test_exhausted_counters_stop_sending(ends: tuple[DataPathEnd, DataPathEnd], flow: Flow) -> None:
    session = ends[0].session
    session.cipher = session.cipher.replaced(max_datagrams=200)
    flow.warm_up()
    while session.send_counter < 200:
        assert flow.send() is not None
    assert flow.send() is None


def test_counters_beyond_the_limit_are_dropped(arrival: FlowReceiver) -> None:
    session = arrival.session
    session.cipher = session.cipher.replaced(max_datagrams=200)
    arrival.warm_up()
    while arrival.flow.path.sessions.by_peer[BOB.name].send_counter < 200:
        arrival.receive()
    assert arrival.receive() == 0
    assert arrival.drops.keys() == {DropReason.EXPIRED_KEY}


def test_datagram_after_a_loss_still_bypasses_the_switch(arrival: FlowReceiver) -> None:
    count = arrival.warm_up()
    lookups = CallCounter(arrival.path.switch, "from_peer")
    arrival.flow.send()
    assert (arrival.receive(), lookups.count) == (count, 0)


def test_varying_the_unused_header_fields_creates_no_entries(arrival: FlowReceiver) -> None:
    """A peer could otherwise pin the views of a thousand entries."""
    arrival.warm_up()
    [datagram, *_] = arrival.flow.send().datagrams
    flagged = flip(datagram, 8)  # The flag of a train, which has an entry of its own.
    for original, entries in ((datagram, 1), (flagged, 2)):
        for varied in (original, *(flip(original, bit) for bit in range(9, 32))):
            arrival.path.rx_flows.receive(as_read(arrival.build_burst([varied])), 1.0)
        assert len(arrival.path.rx_flows.flows) == entries
