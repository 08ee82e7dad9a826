"""Invalid input of every kind is counted under its drop reason, and never raises.

Each reason that the sans-IO core can produce is triggered by feeding real bytes to a whole engine.
"""

from collections.abc import Callable

import pytest

from meshnet.core.datapath import broadcast
from meshnet.core.datapath.broadcast import KEY_REQUEST_BURST
from meshnet.core.datapath.pending_frames import MAX_PENDING_FRAMES_PER_PEER
from meshnet.core.datapath.tx import RELAY_BURST_BYTES
from meshnet.core.gossip.state import replica
from meshnet.core.gossip.state.fragments import HEAD_BYTES
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.gossip.state.removals import pack_removal, sign_removal
from meshnet.core.links.manager import MAX_HALF_OPEN_PER_SOURCE
from meshnet.core.sessions.handshakes import COOKIELESS_BURST, HANDSHAKES_BURST
from meshnet.core.switch.mac_owners import MACS
from meshnet.core.switch.quarantine import QUARANTINE_S
from meshnet.core.switch.storm import FLOOD_BURST_COPIES
from meshnet.core.token_buckets import TokenBuckets
from meshnet.errors import CloseCode, DropReason
from meshnet.events import ContentIgnored, LinkLost
from meshnet.ids import ChannelId, PeerName
from meshnet.wire.ciphers import CipherId
from meshnet.wire.cookies import COOKIE_REPLY_BYTES, add_mac2, build_initiation, read_cookie_reply
from meshnet.wire.datagram import (
    BROADCAST_HEADER,
    COOKIE_BYTES,
    HEADER,
    HEADER_BYTES,
    MAC_BYTES,
    RELAY_HEADER,
    DatagramType,
    PartType,
    pack_part,
)
from meshnet.wire.fragmentation import MAX_INCOMPLETE, fragment_plaintext
from meshnet.wire.key_lifetime import REJECT_AFTER_S
from meshnet.wire.messages import MessageType
from meshnet.wire.sender_key import pack_key_request, pack_sender_key, sign_key
from support.broadcasts import get_broadcaster
from support.inner_frames import super_frame
from support.records import (
    TOPOLOGY,
    build_entries,
    delta,
    endpoint_bytes,
    fragment,
    head_body,
    parse_delta_head,
    record,
    signed,
)
from support.samples import (
    BOB,
    BROADCAST,
    CAROL,
    NETWORK_ID,
    endpoint,
    ethernet,
    flip,
    identity,
    mac,
)
from support.scripted_peer import ScriptedPeer, build_response, create_engine

DRIVER_REASONS = {
    DropReason.UNDERLAY_SEND_FAILED,
    DropReason.TAP_WRITE_FAILED,
    DropReason.RECEIVE_BUFFER_FULL,
    DropReason.TAP_QUEUE_FULL,
}
# These need several peers; `meta/test_error_coverage.py` names the simulations that provoke them.
SIMULATED_REASONS = {DropReason.CHECK_RATE, DropReason.TUNNEL_CONGESTED, DropReason.DIRECT_REFUSED}


def header(kind: int, index: int = 0) -> bytes:
    return HEADER.pack(kind, 0, 0, index, 0)


def connect_peer() -> ScriptedPeer:
    return ScriptedPeer(create_engine()).dial()


def send_delta(peer: ScriptedPeer, body: bytes) -> None:
    peer.send_message(MessageType.DELTA, body)


# Each case provokes exactly one drop, and leaves the scripted peer linked.


def short(peer: ScriptedPeer) -> None:
    peer.send_datagram(header(DatagramType.DATA)[:-1])


def empty(peer: ScriptedPeer) -> None:
    peer.send_datagram(b"")


def unknown_type(peer: ScriptedPeer) -> None:
    peer.send_datagram(header(200) + bytes(40))


def unsolicited_cookie_reply(peer: ScriptedPeer) -> None:
    peer.send_datagram(header(DatagramType.COOKIE_REPLY) + bytes(COOKIE_REPLY_BYTES - HEADER_BYTES))


def forged_cookie_reply(peer: ScriptedPeer) -> None:
    index = await_initiation(peer)
    reply = header(DatagramType.COOKIE_REPLY, index)
    peer.send_datagram(reply + bytes(COOKIE_REPLY_BYTES - HEADER_BYTES))


def unknown_session(peer: ScriptedPeer) -> None:
    peer.send_datagram(flip(peer.open_session().seal(b""), 8 * 4))


def unsolicited_response(peer: ScriptedPeer) -> None:
    peer.send_datagram(build_response(12345, bytes(60)))


def bad_tag(peer: ScriptedPeer) -> None:
    datagram = peer.open_session().seal(b"")
    peer.send_datagram(flip(datagram, 8 * (len(datagram) - 1)))


def truncated_ciphertext(peer: ScriptedPeer) -> None:
    peer.send_datagram(peer.open_session().seal(b"")[:20])


def replayed(peer: ScriptedPeer) -> None:
    datagram = peer.open_session().seal(pack_part(PartType.PROBE, bytes(8)))
    peer.send_datagram(datagram)
    peer.send_datagram(datagram)


def expired_key(peer: ScriptedPeer) -> None:
    session = peer.open_session()
    peer.now += REJECT_AFTER_S
    peer.send_datagram(session.seal(b""))


def expired_send_key(peer: ScriptedPeer) -> None:
    peer.open_session()
    peer.engine.receive_frames([ethernet(BROADCAST, mac(1))], peer.now + REJECT_AFTER_S)


def exhausted_key(peer: ScriptedPeer) -> None:
    session = peer.open_session()
    session.send_counter = session.cipher.max_datagrams
    peer.send_datagram(session.seal(b""))


def untrusted(peer: ScriptedPeer) -> None:
    sealed = peer.open_session()
    peer.send_datagram(sealed.write_clear(pack_part(PartType.FRAME, ethernet(BROADCAST, mac(1)))))


def plaintext_on_expired_session(peer: ScriptedPeer) -> None:
    session = peer.open_session()
    peer.now += REJECT_AFTER_S
    peer.send_datagram(session.write_clear(b""))


def plaintext_on_unknown_session(peer: ScriptedPeer) -> None:
    peer.send_datagram(header(DatagramType.CLEAR_DATA, 5))


def malformed_part(peer: ScriptedPeer) -> None:
    peer.send_datagram(peer.open_session().seal(b"\x01\xff\xff"))


def short_probe(peer: ScriptedPeer) -> None:
    peer.send_datagram(peer.open_session().seal(pack_part(PartType.PROBE, b"1234567")))


def bad_mac(peer: ScriptedPeer) -> None:
    marks = bytes(MAC_BYTES + COOKIE_BYTES)
    peer.send_datagram(header(DatagramType.INITIATION) + marks + b"\x09" * 120)


def initiation_for_another_peer(peer: ScriptedPeer) -> None:
    peer.send_datagram(
        build_initiation(header(DatagramType.INITIATION), b"\x09" * 120, CAROL.static.public)
    )


def build_bogus_initiation(peer: ScriptedPeer) -> bytes:
    ours = peer.engine.config.identity.static.public
    return build_initiation(header(DatagramType.INITIATION), b"\x09" * 120, ours)


def cookie_required(peer: ScriptedPeer) -> None:
    for _ in range(int(COOKIELESS_BURST) + 1):
        peer.send_datagram(build_bogus_initiation(peer))
    assert peer.engine.counters.drops.pop(DropReason.BAD_HANDSHAKE) == COOKIELESS_BURST


def handshake_rate(peer: ScriptedPeer) -> None:
    cookie_required(peer)
    garbage = build_bogus_initiation(peer)
    reply = peer.get_last_datagram(DatagramType.COOKIE_REPLY)
    cookie = read_cookie_reply(reply, garbage, peer.engine.config.identity.static.public)
    for _ in range(int(HANDSHAKES_BURST) + 1):
        peer.send_datagram(add_mac2(garbage, cookie))
    assert peer.engine.counters.drops.pop(DropReason.COOKIE_REQUIRED) == 1
    assert peer.engine.counters.drops.pop(DropReason.BAD_HANDSHAKE) == HANDSHAKES_BURST


def link_limit(peer: ScriptedPeer) -> None:
    for link in range(100, 101 + MAX_HALF_OPEN_PER_SOURCE):
        peer.engine.link_opened(link, endpoint(66), None, peer.now)
    peer.drain()


def bad_handshake(peer: ScriptedPeer) -> None:
    peer.send_datagram(build_bogus_initiation(peer))


def truncated_handshake(peer: ScriptedPeer) -> None:
    peer.send_datagram(peer.start_handshake().datagram[:40])


def bare_header(peer: ScriptedPeer) -> None:
    peer.send_datagram(header(DatagramType.INITIATION))


def unknown_peer(peer: ScriptedPeer) -> None:
    # An unknown peer that has obtained a record, and with it the engine's public key.
    peer.send_datagram(ScriptedPeer(peer.engine, CAROL).start_handshake().datagram)


def known_but_not_linked(peer: ScriptedPeer) -> None:
    send_delta(peer, record(CAROL, sequence=1))
    peer.send_datagram(ScriptedPeer(peer.engine, CAROL).start_handshake().datagram)


def old_handshake_counter(peer: ScriptedPeer) -> None:
    peer.send_datagram(peer.start_handshake(handshake_counter=2).datagram)
    peer.send_datagram(peer.start_handshake(handshake_counter=1).datagram)


def repeated_handshake_counter(peer: ScriptedPeer) -> None:
    peer.send_datagram(peer.start_handshake().datagram)
    peer.send_datagram(peer.start_handshake().datagram)


def await_initiation(peer: ScriptedPeer) -> int:
    """Make the engine initiate a handshake, and return the index that the response must use."""
    send_delta(peer, record(BOB, sequence=1, endpoints=[endpoint_bytes("10.0.0.2")]))
    peer.wait(2.0)
    return peer.read_sender_index(peer.get_last_datagram(DatagramType.INITIATION))


def forged_response(peer: ScriptedPeer) -> None:
    peer.send_datagram(build_response(await_initiation(peer), b"\x09" * 60))


def runt_frame(peer: ScriptedPeer) -> None:
    peer.open_session()
    peer.engine.receive_frames([b"\xff" * 13], peer.now)


def runt_frame_from_a_peer(peer: ScriptedPeer) -> None:
    peer.send_datagram(peer.open_session().seal(pack_part(PartType.FRAME, b"\xff" * 13)))


def oversized_frame(peer: ScriptedPeer) -> None:
    peer.open_session()
    peer.engine.receive_frames([ethernet(BROADCAST, mac(1)).ljust(9001)], peer.now)


def oversized_with_dont_fragment(peer: ScriptedPeer) -> None:
    peer.open_session()
    peer.engine.receive_frames([super_frame(bytes(1400)) + bytes(1400)], peer.now)
    assert peer.engine.frames_to_deliver(), "the sender gets an ICMP error"


def bad_source(peer: ScriptedPeer) -> None:
    peer.open_session()
    peer.engine.receive_frames([ethernet(BROADCAST, BROADCAST)], peer.now)


def no_session(peer: ScriptedPeer) -> None:
    peer.engine.data_path.switch.from_peer(ethernet(BROADCAST, mac(9)), CAROL.name, peer.now)
    peer.engine.receive_frames([ethernet(mac(9), mac(1))], peer.now)


def pending_queue_overflow(peer: ScriptedPeer) -> None:
    peer.open_session()
    path = peer.engine.data_path
    path.switch.from_peer(ethernet(BROADCAST, mac(9)), CAROL.name, peer.now)
    path.sessions.on_demand = True
    frame = ethernet(mac(9), mac(1))
    path.receive_frames([frame] * (MAX_PENDING_FRAMES_PER_PEER + 1), peer.now)


def spoofed_local_mac(peer: ScriptedPeer) -> None:
    session = peer.open_session()
    peer.engine.receive_frames([ethernet(BROADCAST, mac(1))], peer.now)
    peer.wait(0.1)
    peer.send_datagram(session.seal(pack_part(PartType.FRAME, ethernet(BROADCAST, mac(1)))))
    assert peer.drops == {}, "the MAC address may have moved to that peer"
    peer.wait(QUARANTINE_S)


def storm(peer: ScriptedPeer) -> None:
    peer.open_session()
    frames = int(FLOOD_BURST_COPIES) + 1
    peer.engine.receive_frames([ethernet(BROADCAST, mac(1))] * frames, peer.now)


def lost_fragments(peer: ScriptedPeer) -> None:
    session = peer.open_session()
    for number in range(MAX_INCOMPLETE + 1):
        first, *_ = fragment_plaintext(bytes(1000), number, 500)
        peer.send_datagram(session.seal(first))


def bad_signature(peer: ScriptedPeer) -> None:
    body = head_body(CAROL, MerkleTree.from_entries(build_entries().items()), sequence=1)
    send_delta(peer, delta(flip(signed(CAROL, body), 8 * (HEAD_BYTES - 60)), build_entries()))


def signed_by_another(peer: ScriptedPeer) -> None:
    body = head_body(CAROL, MerkleTree.from_entries(build_entries().items()), sequence=1)
    send_delta(peer, delta(signed(identity(42), body), build_entries()))


def signed_for_another_network(peer: ScriptedPeer) -> None:
    body = head_body(CAROL, MerkleTree.from_entries(build_entries().items()), sequence=1)
    send_delta(peer, delta(signed(CAROL, body, network=b"another!"), build_entries()))


def signed_for_another_channel(peer: ScriptedPeer) -> None:
    body = head_body(CAROL, MerkleTree.from_entries(build_entries().items()), sequence=1)
    send_delta(peer, delta(signed(CAROL, body, ChannelId("topology", "other")), build_entries()))


def degenerate_key(peer: ScriptedPeer) -> None:
    send_delta(peer, record(CAROL.replaced(public_key=bytes(32)), sequence=1))


def wrong_declared_size(peer: ScriptedPeer) -> None:
    body = head_body(CAROL, MerkleTree(), sequence=1, size_bytes=1)
    send_delta(peer, delta(signed(CAROL, body), {}))


def missing_description(peer: ScriptedPeer) -> None:
    send_delta(peer, fragment(CAROL, {b"\1" + BOB.name: b""}, sequence=1))


def unknown_record_format(peer: ScriptedPeer) -> None:
    description = b"\2" + build_entries()[b"\0"][1:]
    send_delta(peer, fragment(CAROL, {b"\0": description}, sequence=1))


def multicast_endpoint(peer: ScriptedPeer) -> None:
    send_delta(peer, record(CAROL, sequence=1, endpoints=[endpoint_bytes("224.0.0.1")]))


def multicast_mac_claim(peer: ScriptedPeer) -> None:
    send_delta(peer, fragment(CAROL, {BROADCAST: bytes(4)}, sequence=1, channel=MACS))
    peer.wait(0.1)


def too_many_writers(peer: ScriptedPeer) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(replica, "MAX_SYSTEM_FRAGMENTS", peer.engine.gossip.replica.fragments + 1)
        send_delta(peer, record(CAROL, sequence=1))
        send_delta(peer, record(identity(42), sequence=1))


def removal_of_linked_peer(peer: ScriptedPeer) -> None:
    """Send a removal of the scripted peer while its link is up."""
    body = record(BOB, sequence=1)
    send_delta(peer, body)
    removal = sign_removal(CAROL, NETWORK_ID, TOPOLOGY, parse_delta_head(body))
    peer.send_message(MessageType.REMOVAL, pack_removal(removal))


def forged_removal(peer: ScriptedPeer) -> None:
    body = record(CAROL, sequence=1)
    send_delta(peer, body)
    removal = sign_removal(BOB, b"another!", TOPOLOGY, parse_delta_head(body))
    peer.send_message(MessageType.REMOVAL, pack_removal(removal))


def send_relayed(peer: ScriptedPeer, dst: PeerName, *, hops_left: int, size: int = 100) -> None:
    header_bytes = RELAY_HEADER.pack(peer.who.name, dst, hops_left)
    peer.send_message(MessageType.RELAYED, header_bytes + bytes(size))


def link_relay_without_route(peer: ScriptedPeer) -> None:
    send_relayed(peer, CAROL.name, hops_left=3)


def link_relay_hop_limit(peer: ScriptedPeer) -> None:
    send_relayed(peer, CAROL.name, hops_left=0)


def link_relay_truncated(peer: ScriptedPeer) -> None:
    send_relayed(peer, peer.engine.name, hops_left=3, size=5)


def link_relay_rate_limit(peer: ScriptedPeer) -> None:
    peer.add_peer(CAROL).dial()
    peer.wait(0.2)
    for _ in range(int(RELAY_BURST_BYTES) // 60_000 + 1):
        send_relayed(peer, CAROL.name, hops_left=3, size=60_000)


def udp_relay_without_route(peer: ScriptedPeer) -> None:
    encapsulated = RELAY_HEADER.pack(BOB.name, CAROL.name, 3) + header(DatagramType.DATA)
    peer.send_datagram(peer.open_session().seal(pack_part(PartType.RELAY, encapsulated)))


def udp_relay_hop_limit(peer: ScriptedPeer) -> None:
    encapsulated = RELAY_HEADER.pack(BOB.name, CAROL.name, 0) + header(DatagramType.DATA)
    peer.send_datagram(peer.open_session().seal(pack_part(PartType.RELAY, encapsulated)))


def udp_relay_of_wrong_type(peer: ScriptedPeer) -> None:
    encapsulated = RELAY_HEADER.pack(BOB.name, CAROL.name, 3) + header(DatagramType.INITIATION)
    peer.send_datagram(peer.open_session().seal(pack_part(PartType.RELAY, encapsulated)))


def udp_relay_nested(peer: ScriptedPeer) -> None:
    session = peer.open_session()
    inner = RELAY_HEADER.pack(BOB.name, CAROL.name, 3) + header(DatagramType.DATA)
    to_us = RELAY_HEADER.pack(BOB.name, peer.engine.name, 3)
    relayed_datagram = to_us + session.seal(pack_part(PartType.RELAY, inner))
    peer.send_datagram(session.seal(pack_part(PartType.RELAY, relayed_datagram)))


def build_broadcast(source: PeerName, *, key_id: int = 7, counter: int = 0, left: int = 3) -> bytes:
    """Build a broadcast part from a source whose sender key is unknown."""
    datagram = HEADER.pack(DatagramType.BROADCAST, 0, 0, key_id, counter) + bytes(32)
    return pack_part(PartType.BROADCAST, BROADCAST_HEADER.pack(source, left) + datagram)


def broadcast_without_sender_key(peer: ScriptedPeer) -> None:
    send_delta(peer, record(CAROL, sequence=1))
    peer.send_datagram(peer.open_session().seal(build_broadcast(CAROL.name)))
    assert peer.drops == {}, "the broadcast is held until its key arrives"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(broadcast, "MAX_KEY_REQUESTS", 1)
        peer.wait(0.25)


def broadcast_of_wrong_type(peer: ScriptedPeer) -> None:
    encapsulated = BROADCAST_HEADER.pack(CAROL.name, 3) + header(DatagramType.DATA)
    peer.send_datagram(peer.open_session().seal(pack_part(PartType.BROADCAST, encapsulated)))


def broadcast_on_the_underlay(peer: ScriptedPeer) -> None:
    peer.send_datagram(build_broadcast(CAROL.name)[3 + BROADCAST_HEADER.size :])


def broadcast_hop_limit(peer: ScriptedPeer) -> None:
    other = peer.add_peer(CAROL).dial()
    other.open_session()
    peer.send_datagram(peer.open_session().seal(build_broadcast(BOB.name, left=0)))


def key_fetch_rate_limit(peer: ScriptedPeer) -> None:
    session = peer.open_session()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(get_broadcaster(peer.engine), "_request_rate", TokenBuckets(1.0, 0.0))
        peer.send_datagram(session.seal(build_broadcast(CAROL.name)))


def unverified_broadcast_rate_limit(peer: ScriptedPeer) -> None:
    session = peer.open_session()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(get_broadcaster(peer.engine), "_unverified_rate", TokenBuckets(1.0, 0.0))
        peer.send_datagram(session.seal(build_broadcast(CAROL.name)))


def forged_sender_key(peer: ScriptedPeer) -> None:
    send_delta(peer, record(CAROL, sequence=1))
    session = peer.open_session()
    peer.send_datagram(session.seal(build_broadcast(CAROL.name)))
    signed = sign_key(
        BOB, NETWORK_ID, life=7, key_id=7, cipher=CipherId.CHACHA20_POLY1305, key=bytes(32)
    )
    forged = pack_sender_key(signed.replaced(source=CAROL.name), 0)
    peer.send_datagram(session.seal(pack_part(PartType.KEY, forged)))


def sender_key_of_old_incarnation(peer: ScriptedPeer) -> None:
    send_delta(peer, record(CAROL, sequence=1))
    session = peer.open_session()
    peer.send_datagram(session.seal(build_broadcast(CAROL.name)))
    signed = sign_key(
        CAROL, NETWORK_ID, life=6, key_id=7, cipher=CipherId.CHACHA20_POLY1305, key=bytes(32)
    )
    peer.send_datagram(session.seal(pack_part(PartType.KEY, pack_sender_key(signed, 0))))


def expired_sender_key(peer: ScriptedPeer) -> None:
    send_delta(peer, record(CAROL, sequence=1))
    session = peer.open_session()
    peer.send_datagram(session.seal(build_broadcast(CAROL.name)))
    signed = sign_key(
        CAROL, NETWORK_ID, life=7, key_id=7, cipher=CipherId.CHACHA20_POLY1305, key=bytes(32)
    )
    peer.send_datagram(session.seal(pack_part(PartType.KEY, pack_sender_key(signed, 180))))


def truncated_sender_key(peer: ScriptedPeer) -> None:
    peer.send_datagram(peer.open_session().seal(pack_part(PartType.KEY, bytes(128))))


def truncated_key_request(peer: ScriptedPeer) -> None:
    peer.send_datagram(peer.open_session().seal(pack_part(PartType.KEY_WANT, bytes(19))))


def key_request_rate_limit(peer: ScriptedPeer) -> None:
    session = peer.open_session()
    for number in range(int(KEY_REQUEST_BURST) + 1):
        peer.send_datagram(
            session.seal(pack_part(PartType.KEY_WANT, pack_key_request(CAROL.name, number)))
        )


CASES: list[tuple[DropReason, Callable[[ScriptedPeer], None]]] = [
    (DropReason.TRUNCATED, short),
    (DropReason.TRUNCATED, empty),
    (DropReason.UNKNOWN_TYPE, unknown_type),
    (DropReason.UNKNOWN_SESSION, unsolicited_cookie_reply),
    (DropReason.BAD_HANDSHAKE, forged_cookie_reply),
    (DropReason.BAD_MAC, bad_mac),
    (DropReason.BAD_MAC, initiation_for_another_peer),
    (DropReason.COOKIE_REQUIRED, cookie_required),
    (DropReason.HANDSHAKE_RATE, handshake_rate),
    (DropReason.LINK_LIMIT, link_limit),
    (DropReason.UNKNOWN_SESSION, unknown_session),
    (DropReason.UNKNOWN_SESSION, unsolicited_response),
    (DropReason.BAD_TAG, bad_tag),
    (DropReason.BAD_TAG, truncated_ciphertext),
    (DropReason.REPLAYED, replayed),
    (DropReason.EXPIRED_KEY, expired_key),
    (DropReason.EXPIRED_KEY, expired_send_key),
    (DropReason.EXPIRED_KEY, exhausted_key),
    (DropReason.UNTRUSTED, untrusted),
    (DropReason.EXPIRED_KEY, plaintext_on_expired_session),
    (DropReason.UNKNOWN_SESSION, plaintext_on_unknown_session),
    (DropReason.MALFORMED_PART, malformed_part),
    (DropReason.MALFORMED_PART, short_probe),
    (DropReason.BAD_HANDSHAKE, bad_handshake),
    (DropReason.BAD_HANDSHAKE, truncated_handshake),
    (DropReason.BAD_HANDSHAKE, bare_header),
    (DropReason.UNKNOWN_PEER, unknown_peer),
    (DropReason.UNKNOWN_PEER, known_but_not_linked),
    (DropReason.OLD_STAMP, old_handshake_counter),
    (DropReason.OLD_STAMP, repeated_handshake_counter),
    (DropReason.BAD_HANDSHAKE, forged_response),
    (DropReason.RUNT_FRAME, runt_frame),
    (DropReason.RUNT_FRAME, runt_frame_from_a_peer),
    (DropReason.OVERSIZED_FRAME, oversized_frame),
    (DropReason.SENDER_TOLD, oversized_with_dont_fragment),
    (DropReason.BAD_SOURCE, bad_source),
    (DropReason.NO_SESSION, no_session),
    (DropReason.STORM, storm),
    (DropReason.INCOMPLETE, lost_fragments),
    (DropReason.HOLD_LIMIT, pending_queue_overflow),
    (DropReason.SOURCE_GUARD, spoofed_local_mac),
    (DropReason.NO_ROUTE, link_relay_without_route),
    (DropReason.NO_ROUTE, udp_relay_without_route),
    (DropReason.HOP_LIMIT, link_relay_hop_limit),
    (DropReason.HOP_LIMIT, udp_relay_hop_limit),
    (DropReason.RELAY_RATE, link_relay_rate_limit),
    (DropReason.TRUNCATED, link_relay_truncated),
    (DropReason.MALFORMED_PART, udp_relay_of_wrong_type),
    (DropReason.MALFORMED_PART, udp_relay_nested),
    (DropReason.NO_SENDER_KEY, broadcast_without_sender_key),
    (DropReason.MALFORMED_PART, broadcast_of_wrong_type),
    (DropReason.UNKNOWN_TYPE, broadcast_on_the_underlay),
    (DropReason.HOP_LIMIT, broadcast_hop_limit),
    (DropReason.RELAY_RATE, unverified_broadcast_rate_limit),
    (DropReason.BAD_SENDER_KEY, forged_sender_key),
    (DropReason.BAD_SENDER_KEY, sender_key_of_old_incarnation),
    (DropReason.EXPIRED_KEY, expired_sender_key),
    (DropReason.MALFORMED_PART, truncated_sender_key),
    (DropReason.MALFORMED_PART, truncated_key_request),
    (DropReason.KEY_RATE, key_request_rate_limit),
    (DropReason.KEY_RATE, key_fetch_rate_limit),
    (DropReason.BAD_FRAGMENT, bad_signature),
    (DropReason.BAD_FRAGMENT, signed_by_another),
    (DropReason.BAD_FRAGMENT, signed_for_another_network),
    (DropReason.BAD_FRAGMENT, signed_for_another_channel),
    (DropReason.BAD_FRAGMENT, degenerate_key),
    (DropReason.BAD_FRAGMENT, wrong_declared_size),
    (DropReason.BAD_ENTRY, missing_description),
    (DropReason.BAD_ENTRY, unknown_record_format),
    (DropReason.BAD_ENTRY, multicast_endpoint),
    (DropReason.BAD_ENTRY, multicast_mac_claim),
    (DropReason.STATE_FULL, too_many_writers),
    (DropReason.NOT_GONE, removal_of_linked_peer),
    (DropReason.BAD_FRAGMENT, forged_removal),
]
CHANNEL_CASES = [
    (provoke, CAROL.name if reason is DropReason.BAD_ENTRY else BOB.name)
    for reason, provoke in CASES
    if reason
    in (
        DropReason.BAD_FRAGMENT,
        DropReason.BAD_ENTRY,
        DropReason.STATE_FULL,
        DropReason.NOT_GONE,
    )
]


def get_case_name(case: Callable[[ScriptedPeer], None]) -> str:
    return case.__name__


@pytest.mark.parametrize(
    ("reason", "provoke"), CASES, ids=[get_case_name(case) for _, case in CASES]
)
def test_invalid_input_is_counted_under_its_reason(
    reason: DropReason, provoke: Callable[[ScriptedPeer], None]
) -> None:
    peer = connect_peer()
    assert peer.drops == {}
    provoke(peer)
    assert peer.drops == {reason: 1}
    assert peer.frames == []
    assert peer.established()


def test_every_core_drop_reason_has_a_case() -> None:
    assert {reason for reason, _ in CASES} == set(DropReason) - DRIVER_REASONS - SIMULATED_REASONS


@pytest.mark.parametrize(("provoke", "source"), CHANNEL_CASES)
def test_invalid_channel_data_is_attributed_and_does_not_close_the_link(
    provoke: Callable[[ScriptedPeer], None], source: PeerName
) -> None:
    # Data is attributed to its writer once the signature is verified, and otherwise to the peer
    # that relayed it, which may be innocent.
    peer = connect_peer()
    provoke(peer)
    [ignored] = [event for event in peer.events if isinstance(event, ContentIgnored)]
    assert ignored.source == source
    assert ignored.text
    peer.send_message(MessageType.PING, bytes(8))
    assert peer.messages(MessageType.PONG) == [bytes(8)]
    assert not any(isinstance(event, LinkLost) for event in peer.events)


def test_invalid_record_supersedes_its_writers_valid_one() -> None:
    peer = ScriptedPeer(create_engine(discovery=False)).dial()
    send_delta(peer, record(CAROL, sequence=1))
    shown = {row["name"] for row in peer.engine.reports.peers(peer.now)}
    assert str(CAROL.name) in shown
    send_delta(peer, fragment(CAROL, {}, sequence=2))
    assert peer.drops == {DropReason.BAD_ENTRY: 1}
    assert str(CAROL.name) not in {row["name"] for row in peer.engine.reports.peers(peer.now)}
    send_delta(peer, record(CAROL, sequence=3))
    assert shown == {row["name"] for row in peer.engine.reports.peers(peer.now)}


@pytest.mark.parametrize("sequence", [2**64 - 1], ids=["max"])
def test_head_with_the_maximum_sequence_closes_the_link(sequence: int) -> None:
    # Accepting it would prevent all later writes.
    peer = connect_peer()
    send_delta(peer, record(CAROL, sequence=sequence))
    assert peer.end.close_code is CloseCode.PROTOCOL_ERROR
    assert peer.drops == {}


def test_garbage_does_not_disturb_a_session() -> None:
    peer = connect_peer()
    session = peer.open_session(handshake_counter=5)
    for provoke in (
        short,
        unknown_type,
        unsolicited_response,
        bad_handshake,
        unknown_peer,
        old_handshake_counter,
    ):
        provoke(peer)
    frame = ethernet(BROADCAST, mac(1))
    peer.send_datagram(session.seal(pack_part(PartType.FRAME, frame)))
    assert peer.frames == [frame]
