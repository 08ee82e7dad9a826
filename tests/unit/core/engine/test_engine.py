"""One engine against a scripted peer: admission, record handling and reports."""

import json
from typing import get_type_hints

import pytest

from meshnet.core.discovery.backoff import REJECTED_DELAY_S
from meshnet.core.engine.components import HANDSHAKE_COUNTERS_PER_GENERATION
from meshnet.core.engine.engine import PERSIST_INTERVAL_S
from meshnet.core.gossip.state.codec import (
    Entries,
    Nodes,
    Want,
    pack_want,
    parse_index_entry,
    parse_nodes,
)
from meshnet.core.gossip.state.fragments import MAX_SEQUENCE, Head
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.links.manager import (
    HANDSHAKE_TIMEOUT_S,
    LINK_KEEPALIVE_S,
    LINK_TIMEOUT_S,
    MAX_HANDSHAKE_S,
)
from meshnet.core.membership import local_state
from meshnet.core.topology.records import PeerRecord
from meshnet.errors import CloseCode
from meshnet.events import (
    DialFailed,
    IdentityConflict,
    LinkEstablished,
    LinkLost,
    LinkRefused,
    PeerDiscovered,
)
from meshnet.ids import ChannelId, Endpoint, PeerName
from meshnet.report import ConnectionReport, PeerReport
from meshnet.testing import Cluster, Host
from meshnet.wire.link import HELLO_BYTES, FrameKind, LinkAuthenticated
from meshnet.wire.messages import MessageType
from support.link_pair import LinkEnd, frame, hello
from support.matrix import deep_only
from support.records import (
    TOPOLOGY,
    UNKNOWN,
    build_entries,
    endpoint_bytes,
    fragment,
    parse_delta_head,
    parse_peer_record,
    record,
    replay_deltas,
)
from support.samples import (
    ALICE,
    BOB,
    CAROL,
    OTHER_PSK,
    endpoint,
    identity,
    link_config,
)
from support.scripted_peer import NOW, ScriptedPeer, create_engine


def guest(**changes: object) -> ScriptedPeer:
    return ScriptedPeer(create_engine(**changes)).dial()  # type: ignore[arg-type]


def dialled(remote: ScriptedPeer) -> ScriptedPeer:
    """Make the engine dial the guest, and leave the dial unanswered."""
    remote.engine.connect(remote.at.host, remote.at.port, remote.now)
    remote.drain()
    return remote


def get_row(remote: ScriptedPeer, address: Endpoint | None = None) -> ConnectionReport:
    [row] = [
        row
        for row in remote.engine.reports.connections()
        if address is None or row["address"] == str(address)
    ]
    return row


def get_rejection(remote: ScriptedPeer) -> LinkRefused:
    [event] = [event for event in remote.events if isinstance(event, LinkRefused)]
    return event


def own_records(remote: ScriptedPeer) -> list[tuple[Head, PeerRecord]]:
    """Return the peer records that the engine has published about itself, oldest first."""
    received = replay_deltas(remote.messages(MessageType.DELTA), remote.engine.name)
    return [(head, parse_peer_record(head, tree)) for head, tree in received]


def parse_heads(nodes: Nodes) -> dict[PeerName, Head]:
    """Return the topology channel's heads from a complete index response."""
    [(_, received)] = nodes.nodes
    assert isinstance(received, Entries)
    heads = [parse_index_entry(entry) for entry in received.entries]
    return {head.writer: head for channel, head in heads if channel == TOPOLOGY}


def request_nodes(remote: ScriptedPeer, want: Want) -> Nodes:
    """Send a WANT to the engine and return its response."""
    remote.send_message(MessageType.WANT, pack_want(want))
    return parse_nodes(remote.messages(MessageType.NODES)[-1])


# Links.


@pytest.mark.parametrize("outbound", [True, False])
def test_link_is_established_and_reported(outbound: bool) -> None:
    remote = ScriptedPeer(create_engine())
    if outbound:
        [dial] = dialled(remote).dials
        assert (dial.host, dial.port) == remote.at
        remote.accept(dial)
    else:
        remote.dial()
    assert remote.established()
    assert [event for event in remote.events if isinstance(event, LinkEstablished)] == [
        LinkEstablished(BOB.name, remote.at, outbound)
    ]
    assert get_row(remote)["state"] == "connecting", "no session yet"


def test_new_peer_receives_our_record_and_can_fetch_all_others() -> None:
    first = guest(discovery=False)
    bodies = {remote.name: record(remote, sequence=1) for remote in (BOB, CAROL)}
    for body in bodies.values():
        first.send_message(MessageType.DELTA, body)
    newcomer = first.add_peer(identity(9), at=endpoint(9)).dial()
    [ours, *_] = own_records(newcomer)
    index = request_nodes(newcomer, Want(None, bytes(32), ("",)))
    heads = parse_heads(index)
    assert heads.keys() == {ALICE.name, BOB.name, CAROL.name}
    for name, body in bodies.items():
        head = parse_delta_head(body)
        assert heads[name] == head
        [(path, received)] = request_nodes(newcomer, Want((TOPOLOGY, name), head.root, ("",))).nodes
        assert isinstance(received, Entries)
        assert (path, MerkleTree.from_entries(received.entries).digest) == ("", head.root)
    assert ours[1].name == ALICE.name


@pytest.mark.parametrize(
    ("answering", "code"),
    [
        (link_config(BOB, psk=OTHER_PSK), CloseCode.WRONG_PASSWORD),
        (link_config(BOB, network="other"), CloseCode.OTHER_NETWORK),
        (link_config(ALICE, life=99), CloseCode.SAME_IDENTITY),
    ],
    ids=["password", "network", "same identity"],
)
def test_rejection_is_reported_with_its_cause_and_retried_slowly(
    answering: object, code: CloseCode
) -> None:
    remote = dialled(ScriptedPeer(create_engine()))
    remote.end = LinkEnd.listener(answering)  # type: ignore[arg-type]
    remote.open_link(target_id=remote.dials[0].target_id)
    event = get_rejection(remote)
    assert (event.code, event.remote, event.outbound) == (code, remote.at, True)
    row = get_row(remote)
    assert (row["state"], row["reason"], row["peer"]) == ("failed", code.text, "")
    assert len(remote.dials) == 1
    remote.wait(REJECTED_DELAY_S - 0.1)
    assert len(remote.dials) == 1
    remote.wait(0.2)
    assert len(remote.dials) == 2


@pytest.mark.parametrize(
    ("dialling", "code"),
    [
        (link_config(BOB, psk=OTHER_PSK), CloseCode.WRONG_PASSWORD),
        (link_config(BOB, network="other"), CloseCode.OTHER_NETWORK),
    ],
)
def test_inbound_rejection_sends_the_code_and_emits_an_event(
    dialling: object, code: CloseCode
) -> None:
    remote = ScriptedPeer(create_engine())
    remote.end = LinkEnd.dialler(dialling)  # type: ignore[arg-type]
    remote.dial()
    event = get_rejection(remote)
    assert (event.code, event.outbound) == (code, False)
    assert remote.end.close_code is code
    assert remote.closed()
    assert remote.engine.reports.connections() == []


def test_incompatible_version_is_rejected() -> None:
    remote = dialled(ScriptedPeer(create_engine()))
    remote.engine.link_opened(1, remote.at, remote.dials[0].target_id, remote.now)
    remote.send_raw_bytes(hello(lowest=2, highest=3))
    assert get_rejection(remote).code is CloseCode.OTHER_VERSION
    assert get_row(remote)["state"] == "failed"
    assert "theirs 2 to 3" in get_row(remote)["reason"]


@pytest.mark.parametrize("data", [b"GET / HTTP/1.1\r\n", bytes(1000)])
def test_garbage_closes_the_link_without_a_response(data: bytes) -> None:
    remote = ScriptedPeer(create_engine())
    remote.engine.link_opened(1, remote.at, None, remote.now)
    remote.engine.receive_link_bytes(1, data, remote.now)
    [output] = remote.engine.links_to_send()
    assert (output.data, output.close) == (b"", True)
    remote.drain()
    assert get_rejection(remote).code is CloseCode.PROTOCOL_ERROR


def test_idle_unauthenticated_connection_times_out() -> None:
    remote = ScriptedPeer(create_engine())
    remote.engine.link_opened(1, remote.at, None, remote.now)
    remote.send_raw_bytes(hello()[:-1])
    remote.wait(HANDSHAKE_TIMEOUT_S - 0.1)
    assert not remote.closed()
    remote.wait(0.2)
    assert remote.closed()
    assert get_rejection(remote).code is CloseCode.TIMEOUT


def test_overloaded_node_extends_the_handshake_timeout_within_a_limit() -> None:
    remote = ScriptedPeer(create_engine())
    opened_at = remote.now
    remote.engine.link_opened(1, remote.at, None, remote.now)
    while not remote.closed():
        assert remote.now - opened_at <= LINK_TIMEOUT_S
        remote.now = remote.engine.next_deadline() + 0.5
        remote.engine.handle_timer(remote.now)
        remote.drain()
    assert remote.now - opened_at > 3 * HANDSHAKE_TIMEOUT_S


def test_overloaded_node_waits_longer_after_the_hello_but_not_for_ever() -> None:
    remote = ScriptedPeer(create_engine())
    opened_at = remote.now
    remote.engine.link_opened(1, remote.at, None, remote.now)
    remote.send_raw_bytes(hello() + (1000).to_bytes(2, "big"))
    while not remote.closed():
        assert remote.now - opened_at <= MAX_HANDSHAKE_S
        remote.send_raw_bytes(b"\1")
        remote.now = remote.engine.next_deadline() + 0.5
        remote.engine.handle_timer(remote.now)
        remote.drain()
    assert remote.now - opened_at > MAX_HANDSHAKE_S - 2 * HANDSHAKE_TIMEOUT_S
    assert get_rejection(remote).code is CloseCode.TIMEOUT


def test_dial_to_a_host_that_dies_after_a_prompt_hello_times_out_as_a_link_does() -> None:
    remote = dialled(ScriptedPeer(create_engine()))
    remote.engine.link_opened(1, remote.at, remote.dials[0].target_id, remote.now)
    remote.wait(0.01)
    remote.send_raw_bytes(hello())
    remote.wait(2 * HANDSHAKE_TIMEOUT_S)
    assert not remote.closed()
    remote.wait(LINK_TIMEOUT_S - 2 * HANDSHAKE_TIMEOUT_S + 0.1)
    assert remote.closed()


def test_dial_to_a_trickling_host_times_out() -> None:
    remote = dialled(ScriptedPeer(create_engine()))
    opened_at = remote.now
    remote.engine.link_opened(1, remote.at, remote.dials[0].target_id, remote.now)
    remote.send_raw_bytes(hello() + (1000).to_bytes(2, "big"))
    while not remote.closed():
        assert remote.now - opened_at <= MAX_HANDSHAKE_S
        remote.wait(1.0)
        remote.send_raw_bytes(b"\1")
    assert get_rejection(remote).code is CloseCode.TIMEOUT


def test_trickling_unauthenticated_connection_times_out() -> None:
    remote = ScriptedPeer(create_engine())
    remote.engine.link_opened(1, remote.at, None, remote.now)
    for byte in hello():
        remote.send_raw_bytes(bytes((byte,)))
        remote.wait(HANDSHAKE_TIMEOUT_S / HELLO_BYTES)
    assert remote.closed()
    assert get_rejection(remote).code is CloseCode.TIMEOUT


def test_input_on_a_closed_link_is_ignored() -> None:
    remote = ScriptedPeer(create_engine())
    remote.engine.link_opened(1, remote.at, None, remote.now)
    remote.send_raw_bytes(b"nonsense")
    events = len(remote.events)
    remote.send_raw_bytes(hello())
    remote.engine.link_ended(1, "reset", remote.now)
    remote.drain()
    assert len(remote.events) == events


def test_broken_connection_is_redialled() -> None:
    remote = dialled(ScriptedPeer(create_engine()))
    remote.accept(remote.dials[0])
    remote.engine.link_ended(1, "connection reset", remote.now)
    remote.drain()
    [lost] = [event for event in remote.events if isinstance(event, LinkLost)]
    assert (lost.peer, lost.reason) == (BOB.name, "connection reset")
    assert get_row(remote)["reason"] == "connection reset"
    remote.wait(0.3)
    assert len(remote.dials) == 2


def test_failed_dial_is_reported_and_retried() -> None:
    remote = dialled(ScriptedPeer(create_engine()))
    remote.engine.dial_failed(remote.dials[0].target_id, "connection refused", remote.now)
    remote.drain()
    [failed] = remote.events
    assert isinstance(failed, DialFailed)
    assert (failed.address, failed.reason) == (str(remote.at), "connection refused")
    assert (get_row(remote)["state"], get_row(remote)["reason"]) == (
        "retrying",
        "connection refused",
    )
    remote.wait(0.3)
    assert len(remote.dials) == 2


def test_later_dial_from_the_same_peer_replaces_the_first() -> None:
    first = guest()
    second = first.add_peer(BOB)
    second.end = LinkEnd.dialler(link_config(BOB, life=1), seed=2, serial=2)
    second.dial()
    assert first.closed()
    assert first.end.close_code is CloseCode.DUPLICATE_LINK
    assert second.established()
    second.send_message(MessageType.PING, bytes(8))
    assert second.messages(MessageType.PONG) == [bytes(8)]
    assert not any(isinstance(event, LinkLost) for event in second.events)


@pytest.mark.parametrize("record", [b"\x01short", b"\x02"])
def test_malformed_message_closes_only_its_link(record: bytes) -> None:
    one = guest()
    other = one.add_peer(CAROL, at=endpoint(3)).dial()
    one.send_record(record)
    assert one.closed()
    assert one.end.close_code is CloseCode.PROTOCOL_ERROR
    other.send_message(MessageType.PING, bytes(8))
    assert other.messages(MessageType.PONG) == [bytes(8)]


def test_unknown_message_types_are_skipped() -> None:
    remote = guest()
    remote.send_message(200, b"anything")
    remote.send_message(MessageType.PING, b"12345678")
    assert remote.messages(MessageType.PONG) == [b"12345678"]


def test_idle_link_sends_keepalives() -> None:
    remote = guest()
    before = len(remote.messages(MessageType.DIGEST))
    remote.wait(LINK_KEEPALIVE_S + 0.1)
    assert len(remote.messages(MessageType.DIGEST)) == before + 1


def test_stop_sends_shutdown_and_stops_dialling() -> None:
    remote = dialled(ScriptedPeer(create_engine()))
    remote.accept(remote.dials[0])
    remote.engine.stop(remote.now)
    remote.drain()
    assert remote.end.close_code is CloseCode.SHUTDOWN
    assert remote.closed()
    dials = len(remote.dials)
    remote.wait(60.0)
    assert len(remote.dials) == dials


# Own address and identity.


def test_own_address_is_reported_and_not_redialled() -> None:
    cluster = Cluster()
    host = cluster.add("host")
    host.connect(host)
    cluster.run_for(0.5)
    row = host.connection(host)
    assert (row["state"], row["reason"]) == ("ourselves", CloseCode.SELF.text)
    sent = len(cluster.trace)
    cluster.run_for(3600.0)
    assert len(cluster.trace) == sent
    assert host.connection(host)["state"] == "ourselves"


def test_unauthenticated_self_close_code_does_not_stop_dialling() -> None:
    # An on-path attacker can send this unencrypted code; it must not disable a target.
    remote = dialled(ScriptedPeer(create_engine()))
    remote.engine.link_opened(1, remote.at, remote.dials[0].target_id, remote.now)
    remote.send_raw_bytes(hello() + frame(FrameKind.CLOSE, bytes((CloseCode.SELF,))))
    assert get_rejection(remote).by_peer
    remote.wait(60.0)
    assert len(remote.dials) > 1


def test_peer_announcing_our_own_address_is_still_reached() -> None:
    # Docker gives every host the same 172.17.0.1.
    cluster = Cluster()
    shared = Endpoint("172.17.0.1", 6783)
    first, *others = (cluster.add(name, private=(shared,)) for name in ("a", "b", "c", "d"))
    for host in others:
        host.connect(first)
    cluster.run_until(cluster.meshed, within_s=10.0)


def test_peer_announcing_another_peers_address_is_still_reached() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_many(3)
    b.connect(a)
    c.connect(a)
    for host, stale in ((b, c), (c, b), (b, a), (c, a)):
        host.engine.set_endpoints([stale.address, host.address])
        host.drain()
    cluster.run_until(cluster.meshed, within_s=10.0)


def test_record_from_a_lost_incarnation_is_superseded() -> None:
    remote = guest()
    forgotten = endpoint_bytes("10.0.0.66")
    remote.send_message(MessageType.DELTA, record(ALICE, sequence=10**9, endpoints=[forgotten]))
    head, rewritten = own_records(remote)[-1]
    assert head.sequence == 10**9 + 1
    assert rewritten.endpoints == (endpoint(1),)


def test_own_record_at_the_maximum_sequence_is_harmless() -> None:
    remote = guest()
    remote.send_message(MessageType.DELTA, record(ALICE, sequence=MAX_SEQUENCE))
    assert remote.established()
    remote.send_message(MessageType.PING, bytes(8))
    assert remote.messages(MessageType.PONG) == [bytes(8)]


@pytest.mark.slow
def test_duplicate_identity_does_not_cause_a_rewrite_storm() -> None:
    cluster = Cluster()
    one, other = cluster.add("one"), cluster.add("other")
    original, copy = cluster.add("twin", life=1), cluster.add("twin", life=2)
    one.connect(other)
    original.connect(one)
    copy.connect(other)
    cluster.run_for(5.0)
    sent = len(cluster.trace)
    cluster.run_for(10.0)
    # Some redialling is expected, but not a storm at line rate.
    assert len(cluster.trace) - sent < 2000


def test_peer_with_rolled_back_state_rejoins() -> None:
    # After a restore from backup, its counters start below those that its peers remember.
    cluster = Cluster()
    a, b = cluster.add_many(2)
    b.connect(a)
    cluster.run_until(cluster.meshed, within_s=2.0)
    b.crash()
    b.disk.generation = -1
    b.start(nickname="restored")
    cluster.run_for(5.0)
    assert cluster.meshed()
    assert a.engine.views.find_peers("restored") == [b.name]


def test_each_incarnation_uses_higher_sequence_numbers() -> None:
    for generation in (1, 2):
        remote = guest(generation=generation)
        [(head, _)] = own_records(remote)
        assert head.sequence == generation * HANDSHAKE_COUNTERS_PER_GENERATION + 1


# Records.


def test_peer_loaded_from_the_journal_is_reported_as_remembered() -> None:
    cluster = Cluster(seed=1)
    a, b = cluster.add("a"), cluster.add("b")
    a.connect(b)
    cluster.run_for(PERSIST_INTERVAL_S + 1)
    a.crash()
    a.start()
    c = cluster.add("c")
    c.connect(a)
    cluster.run_until(cluster.meshed, within_s=5)
    received = {e.nickname: e.remembered for e in a.events_of(PeerDiscovered)}
    assert (received["b"], received["c"]) == (True, False)


def test_discovered_peer_is_reported_once_and_dialled() -> None:
    remote = guest()
    for sequence in (1, 2, 1):
        body = record(CAROL, sequence=sequence, endpoints=[endpoint_bytes("10.0.0.3")])
        remote.send_message(MessageType.DELTA, body)
    remote.wait(1.0)
    assert [e for e in remote.events if isinstance(e, PeerDiscovered)] == [
        PeerDiscovered(CAROL.name, "")
    ]
    assert {(dial.host, dial.port) for dial in remote.dials} == {("10.0.0.3", 6783)}
    assert get_row(remote, endpoint(3))["peer"] == str(CAROL.name)


def test_learned_peer_is_not_dialled_without_discovery() -> None:
    remote = guest(discovery=False)
    remote.send_message(
        MessageType.DELTA, record(CAROL, sequence=1, endpoints=[endpoint_bytes("10.0.0.3")])
    )
    remote.wait(10.0)
    assert remote.dials == []
    assert str(CAROL.name) in {row["name"] for row in remote.engine.reports.peers(remote.now)}


def test_record_is_propagated_verbatim_but_not_to_its_writer() -> None:
    writer = guest(discovery=False)
    other = writer.add_peer(CAROL, at=endpoint(3)).dial()
    body = record(BOB, sequence=1, trailing=b"a later version's")
    writer.send_message(MessageType.DELTA, body)
    assert body in other.messages(MessageType.DELTA)
    assert replay_deltas(writer.messages(MessageType.DELTA), BOB.name) == []
    before = len(other.messages(MessageType.DELTA))
    writer.send_message(MessageType.DELTA, body)
    assert len(other.messages(MessageType.DELTA)) == before, "a duplicate is not propagated"


@pytest.mark.parametrize("channel", [TOPOLOGY, UNKNOWN], ids=["known type", "unknown type"])
def test_fragment_is_not_sent_back_to_its_sender(
    channel: ChannelId,
) -> None:
    sender = guest(discovery=False)
    other = sender.add_peer(CAROL, at=endpoint(3)).dial()
    absent = identity(9)
    body = fragment(absent, build_entries(), sequence=1, channel=channel)
    sender.send_message(MessageType.DELTA, body)
    assert body in other.messages(MessageType.DELTA)
    assert replay_deltas(sender.messages(MessageType.DELTA), absent.name, channel) == []


def test_record_is_not_propagated_to_the_writers_neighbours() -> None:
    writer = guest(discovery=False)
    other = writer.add_peer(CAROL, at=endpoint(3)).dial()
    for sequence in (1, 2):
        body = record(BOB, sequence=sequence, links=[ALICE.name, CAROL.name])
        writer.send_message(MessageType.DELTA, body)
    assert replay_deltas(other.messages(MessageType.DELTA), BOB.name) == []
    # Without the link, the writer can no longer notify that neighbour itself.
    writer.send_message(MessageType.DELTA, record(BOB, sequence=3, links=[ALICE.name]))
    [(head, _)] = replay_deltas(other.messages(MessageType.DELTA), BOB.name)
    assert head.sequence == 3


def test_peer_with_an_older_record_receives_the_newer_one() -> None:
    sender = guest(discovery=False)
    absent = identity(9)
    older, newer = (record(absent, sequence=n) for n in (1, 2))
    sender.send_message(MessageType.DELTA, newer)
    sender.send_message(MessageType.DELTA, older)
    assert newer in sender.messages(MessageType.DELTA)
    sender.send_message(MessageType.DELTA, newer)
    assert sender.messages(MessageType.DELTA).count(newer) == 1


def test_changed_addresses_are_announced_immediately() -> None:
    remote = guest()
    remote.engine.set_endpoints([endpoint(9)])
    remote.pump()
    (first, _), (second, received) = own_records(remote)
    assert (received.endpoints, second.order > first.order) == ((endpoint(9),), True)
    assert remote.engine.local_state.endpoints == (endpoint(9),)


def test_unchanged_addresses_do_not_trigger_an_early_record() -> None:
    remote = guest()
    remote.engine.set_endpoints(remote.engine.local_state.endpoints)
    remote.pump()
    assert len(own_records(remote)) == 1


# Reports.


def test_reports_match_their_declared_types() -> None:
    remote = guest()
    remote.engine.connect("10.9.9.9", 1, remote.now)
    remote.open_session()
    connections, peers = (
        remote.engine.reports.connections(),
        remote.engine.reports.peers(remote.now),
    )
    assert {frozenset(row) for row in connections} == {frozenset(get_type_hints(ConnectionReport))}
    assert {frozenset(row) for row in peers} == {frozenset(get_type_hints(PeerReport))}
    assert json.loads(json.dumps([connections, peers])) == [connections, peers]


def test_session_is_reported_with_address_path_and_cipher() -> None:
    remote = guest()
    remote.open_session()
    row = get_row(remote)
    assert (row["state"], row["path"], row["encrypted"]) == ("established", "direct", True)
    assert (row["address"], row["direction"], row["reason"]) == (str(remote.at), "inbound", "")
    assert row["cipher"] == "AEGIS-128L"
    assert remote.engine.views.peers_with_session() == [BOB.name]


def test_overlay_mtu_mismatch_is_reported() -> None:
    remote = guest(overlay_mtu=1300)
    remote.send_message(MessageType.DELTA, record(BOB, sequence=1))
    remote.open_session()
    assert "1300 here, 1376 there" in get_row(remote)["reason"]


def test_configured_and_discovered_peer_has_one_row() -> None:
    remote = dialled(ScriptedPeer(create_engine()))
    remote.accept(remote.dials[0])
    remote.send_message(
        MessageType.DELTA, record(BOB, sequence=1, endpoints=[endpoint_bytes("10.0.0.2")])
    )
    assert len(remote.engine.reports.connections()) == 1
    remote.engine.link_ended(1, "reset", remote.now)
    assert len(remote.engine.reports.connections()) == 1


def test_peer_is_found_by_name_prefix_or_nickname() -> None:
    remote = guest()
    for peer in (BOB, CAROL):
        remote.send_message(MessageType.DELTA, record(peer, sequence=1))
    find = remote.engine.views.find_peers
    assert find(str(BOB.name)) == [BOB.name]
    assert find(str(BOB.name)[:8]) == [BOB.name]
    assert find(str(BOB.name)[:7]) == [], "the prefix is too short"
    assert sorted(find("")) == sorted([BOB.name, CAROL.name]), "both have this nickname"
    assert find("unknown") == []
    assert find(str(ALICE.name)) == [], "the local peer is excluded"
    remote.open_session()
    assert find("") == [BOB.name], "the reachable peer is preferred"


def test_ping_requires_a_session() -> None:
    remote = guest()
    assert remote.engine.ping(BOB.name, remote.now) is None
    remote.open_session()
    assert remote.engine.ping(BOB.name, remote.now) is not None


def test_input_for_unknown_links_and_dials_is_ignored() -> None:
    remote = guest()
    remote.engine.receive_link_bytes(77, b"x", remote.now)
    remote.engine.link_ended(77, "reset", remote.now)
    remote.engine.dial_failed(77, "refused", remote.now)
    remote.drain()
    assert not any(isinstance(event, (LinkLost, DialFailed)) for event in remote.events)
    assert remote.established()


def test_dial_failure_names_the_dialled_address() -> None:
    remote = ScriptedPeer(create_engine())
    remote.dial()
    addresses = [endpoint_bytes("192.0.2.71"), endpoint_bytes("192.0.2.72")]
    remote.send_message(MessageType.DELTA, record(CAROL, sequence=1, endpoints=addresses))
    remote.wait(1.0)
    [dial] = remote.dials
    assert dial.host == "192.0.2.71"
    remote.engine.dial_failed(dial.target_id, "refused", remote.now)
    remote.drain()
    [failed] = [event for event in remote.events if isinstance(event, DialFailed)]
    assert failed.address == "192.0.2.71:6783"


def test_dial_serials_increase() -> None:
    engine = create_engine()
    serials: list[int] = []
    for link in (1, 2):
        dialled_guest = ScriptedPeer(engine, link=link)
        engine.connect(f"192.0.2.{link}", 1, NOW)
        [dial] = engine.dials_to_make()
        dialled_guest.accept(dial)
        serials += [
            event.serial
            for event in dialled_guest.end.events
            if isinstance(event, LinkAuthenticated)
        ]
    assert serials == [1, 2]


# Duplicate identities.


def test_contradictory_records_report_an_identity_conflict() -> None:
    remote = guest()
    for address in ("10.0.0.66", "10.0.0.77"):
        body = record(CAROL, sequence=1, endpoints=[endpoint_bytes(address)])
        remote.send_message(MessageType.DELTA, body)
    assert IdentityConflict(CAROL.name) in remote.events
    assert remote.established()


def test_record_is_rewritten_twice_immediately_then_with_backoff(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(local_state, "MAX_REWRITE_BACKOFF_S", 16.0)
    remote = guest(discovery=False)
    for _ in range(30):  # Wait until the record announces that the link has no UDP path.
        remote.wait(0.5)
        remote.send_message(MessageType.PONG, bytes(8))
    delays = []
    for _ in range(local_state.IMMEDIATE_REWRITES + 6):
        sequence = own_records(remote)[-1][0].sequence
        remote.send_message(MessageType.DELTA, record(ALICE, sequence=sequence + 5))
        # A duplicate must not trigger a second rewrite.
        remote.send_message(MessageType.DELTA, record(ALICE, sequence=sequence + 5))
        started_at = remote.now
        while own_records(remote)[-1][0].sequence == sequence:
            remote.wait(0.5)
            assert remote.now - started_at <= 20.0
            remote.send_message(MessageType.PONG, bytes(8))
        assert own_records(remote)[-1][0].sequence == sequence + 6
        delays.append(remote.now - started_at)
    assert delays == [0, 0, 2, 4, 8, 16, 16, 16]
    conflicts = [event for event in remote.events if event == IdentityConflict(ALICE.name)]
    assert len(conflicts) == 6, "the immediate rewrites may be a rollback, not a conflict"


@deep_only(cases=["True-240"])
@pytest.mark.parametrize(
    ("discovery", "most_records"),
    # With discovery, each clone takes over the other's links: one dial every 2 s (the maximum
    # backoff), and each link change produces a record at both ends.
    [(False, 20), (True, 240)],
)
def test_duplicate_identity_writes_a_bounded_number_of_records(
    discovery: bool, most_records: int
) -> None:
    cluster = Cluster()
    one, other, original, copy = (
        cluster.add(nickname, life=life, discovery=discovery)
        for nickname, life in (("one", 1), ("other", 2), ("twin", 3), ("twin", 4))
    )
    assert original.name == copy.name
    one.connect(other)
    original.connect(one)
    copy.connect(other)
    cluster.run_for(10.0)
    before, sent = own_sequence(original) + own_sequence(copy), len(cluster.trace)
    cluster.run_for(60.0)
    # Each clone supersedes the other's sequence number, so every record counts twice.
    assert own_sequence(original) + own_sequence(copy) - before <= 2 * most_records
    assert len(cluster.trace) - sent < 100 * most_records
    assert IdentityConflict(original.name) in original.events + copy.events
    assert IdentityConflict(original.name) in one.events + other.events


def own_sequence(host: Host) -> int:
    fragment = host.engine.gossip.replica.get(TOPOLOGY, host.name)
    assert fragment is not None
    return fragment.head.sequence
