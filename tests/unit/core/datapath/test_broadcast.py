"""Broadcast handling at one peer: delivery, relaying, key requests and limits."""

import pytest

from meshnet.core.datapath import broadcast, sender_keys
from meshnet.core.datapath.broadcast import MAX_KEY_REQUESTS, TreeBroadcaster
from meshnet.core.topology.records import Description, PeerRecord
from meshnet.core.topology.routes import MAX_HOPS
from meshnet.errors import DropReason
from meshnet.ids import PeerName
from meshnet.wire.ciphers import CIPHERS, CipherId
from meshnet.wire.datagram import (
    BROADCAST_HEADER,
    HEADER,
    DatagramType,
    PartType,
    pack_part,
    parse_parts,
)
from meshnet.wire.identity import Identity
from meshnet.wire.key_lifetime import REJECT_AFTER_S, REKEY_AFTER_S, KeyLifetime
from meshnet.wire.sender_key import SenderKey, pack_key_request, pack_sender_key, parse_sender_key
from support.fake_data_path import FakeDataPath
from support.samples import ALICE, BOB, BROADCAST, CAROL, NETWORK_ID, ethernet, identity, mac, rng

DAVE = identity(4)
FRAME = ethernet(BROADCAST, mac(4))
LIFE = 7
NOW = 100.0


class Peer:
    """A broadcaster under test, with the given neighbours."""

    def __init__(self, peer_identity: Identity, *neighbours: PeerName, life: int = LIFE) -> None:
        self.peer_identity, self.carrier = peer_identity, FakeDataPath(*neighbours)
        self.records: dict[PeerName, PeerRecord] = {}
        self.broadcaster = TreeBroadcaster(
            peer_identity,
            NETWORK_ID,
            life,
            CipherId.CHACHA20_POLY1305,
            records=self.records,
            sessions=self.carrier,
            transmitter=self.carrier,
            forwarder=self.carrier,
            rng=rng(f"{peer_identity.name} {life}"),
            key_life=KeyLifetime(),
        )

    def add_record(self, peer_identity: Identity, life: int = LIFE) -> Peer:
        description = Description("", 1376, 0, life, ())
        self.records[peer_identity.name] = PeerRecord(
            peer_identity.name, peer_identity.public_key, description, {}
        )
        return self

    def receive_broadcast(
        self, body: bytes, previous_hop: Identity = BOB, now: float = NOW
    ) -> DropReason | None:
        return self.broadcaster.receive(PartType.BROADCAST, body, previous_hop.name, now)

    def receive_key(self, body: bytes, by: Identity = BOB, now: float = NOW) -> DropReason | None:
        return self.broadcaster.receive(PartType.KEY, body, by.name, now)

    def send_broadcast(self, frame: bytes = FRAME, now: float = NOW) -> bytes:
        """Broadcast a frame, and return the part body that one neighbour receives."""
        assert self.broadcaster.send([frame], now) is None
        return self.carrier.pop_sent(PartType.BROADCAST)[-1][1]

    def key(self, now: float = NOW) -> bytes:
        local_key = self.broadcaster._local_key
        assert local_key is not None
        return pack_sender_key(local_key.signed, now - local_key.created_at)


def alice() -> Peer:
    return Peer(ALICE, BOB.name, CAROL.name).add_record(DAVE)


def dave(life: int = LIFE) -> Peer:
    return Peer(DAVE, BOB.name, life=life)


def test_frame_is_encrypted_and_sent_once_to_each_neighbour() -> None:
    peer = alice()
    assert peer.broadcaster.send([FRAME], NOW) is None
    [(first, body), (second, same)] = peer.carrier.pop_sent(PartType.BROADCAST)
    assert (first, second) == (BOB.name, CAROL.name)
    assert body == same
    assert BROADCAST_HEADER.unpack_from(body) == (ALICE.name, MAX_HOPS)
    assert FRAME not in body
    local_key = peer.broadcaster._local_key
    assert local_key is not None
    assert parse_parts(local_key.open(body[BROADCAST_HEADER.size :])) == [(PartType.FRAME, FRAME)]
    assert (peer.carrier.counters.frames_sent, peer.carrier.counters.broadcasts_sent) == (1, 1)


def test_relaying_follows_the_tree_or_falls_back_to_all_neighbours() -> None:
    peer, source = alice(), dave()
    trees: list[tuple[PeerName, ...] | None] = [(CAROL.name,), (), None, (identity(9).name,)]
    for tree in trees:
        peer.broadcaster.tree_children = lambda source, now, known={DAVE.name: tree}: known.get(
            source
        )
        peer.receive_broadcast(source.send_broadcast(), identity(8))
    next_hops = [to for to, _ in peer.carrier.pop_sent(PartType.BROADCAST)]
    # The last tree has a child without a session.
    assert next_hops == [CAROL.name, BOB.name, CAROL.name, BOB.name, CAROL.name]


def test_nothing_is_encrypted_without_neighbours_or_over_the_rate_limit() -> None:
    assert Peer(ALICE).broadcaster.send([FRAME], NOW) is DropReason.NO_SESSION
    peer = alice()
    peer.carrier.within_rate_limit = False
    assert peer.broadcaster.send([FRAME], NOW) is DropReason.STORM
    assert peer.broadcaster._local_key is None


def test_key_rotates_after_two_minutes_or_half_its_counters() -> None:
    peer = alice()
    ids = [
        HEADER.unpack_from(peer.send_broadcast(now=NOW + at)[17:])[3]
        for at in (0.0, REKEY_AFTER_S - 1)
    ]
    assert ids[0] == ids[1]
    ids.append(HEADER.unpack_from(peer.send_broadcast(now=NOW + REKEY_AFTER_S)[17:])[3])
    assert ids[2] != ids[0]
    local_key = peer.broadcaster._local_key
    assert local_key is not None
    local_key.counter = CIPHERS[CipherId.CHACHA20_POLY1305].max_datagrams // 2
    body = peer.send_broadcast(now=NOW + REKEY_AFTER_S)
    *_, key_id, counter = HEADER.unpack_from(body[17:])
    assert key_id not in ids
    assert counter == 0


def test_restart_generates_a_new_key() -> None:
    assert dave(1).send_broadcast()[17:25] != dave(2).send_broadcast()[17:25]


def test_datagram_is_relayed_immediately_and_delivered_when_the_key_arrives() -> None:
    peer, source = alice(), dave()
    body = source.send_broadcast()
    assert peer.receive_broadcast(body) is None
    [(to, relayed)] = peer.carrier.pop_sent(PartType.BROADCAST)
    assert (to, relayed) == (CAROL.name, DAVE.name + bytes((MAX_HOPS - 1,)) + body[17:])
    name = (DAVE.name, HEADER.unpack_from(body[17:])[3])
    assert peer.carrier.pop_key_requests() == {(BOB.name, name): 1}
    assert peer.carrier.delivered == []
    assert peer.receive_key(source.key()) is None
    assert peer.carrier.delivered == [(DAVE.name, FRAME)]
    assert peer.carrier.pop_sent(PartType.BROADCAST) == [], "it was already relayed"
    for again in (body, DAVE.name + b"\1" + body[17:]):
        assert peer.receive_broadcast(again, CAROL) is None
    assert peer.carrier.counters.broadcasts_repeated == 2
    assert peer.carrier.delivered == [(DAVE.name, FRAME)]


def test_duplicates_without_a_key_are_detected_by_content() -> None:
    peer, source = alice(), dave()
    body = source.send_broadcast()
    forged = body[:-1] + bytes((body[-1] ^ 1,))
    peer.receive_broadcast(forged)
    peer.receive_broadcast(body)
    peer.receive_broadcast(body, CAROL)
    assert peer.carrier.counters.broadcasts_repeated == 1
    peer.receive_key(source.key())
    assert peer.carrier.delivered == [(DAVE.name, FRAME)], "the forgery must not suppress it"
    assert peer.carrier.counters.drops == {DropReason.BAD_TAG: 1}


def test_forged_counter_does_not_advance_the_window() -> None:
    peer, source = alice(), dave()
    peer.receive_broadcast(source.send_broadcast())
    peer.receive_key(source.key())
    body = source.send_broadcast()
    ahead = body[:25] + (2**40).to_bytes(8, "big") + body[33:]
    assert peer.receive_broadcast(ahead) is DropReason.BAD_TAG
    assert peer.receive_broadcast(body) is None
    assert len(peer.carrier.delivered) == 2


def test_key_request_is_answered_as_soon_as_the_key_is_known() -> None:
    peer, source = alice(), dave()
    body = source.send_broadcast()
    request = pack_key_request(DAVE.name, HEADER.unpack_from(body[17:])[3])

    def request_key() -> DropReason | None:
        return peer.broadcaster.receive(PartType.KEY_WANT, request, CAROL.name, NOW)

    assert request_key() is None
    assert peer.carrier.pop_sent(PartType.KEY) == [], "the key is still unknown"
    peer.receive_broadcast(body)
    request_key()
    request_key()
    peer.receive_key(source.key(), now=NOW + 2.0)
    [(to, response)] = peer.carrier.pop_sent(PartType.KEY)
    assert to == CAROL.name
    assert parse_sender_key(response)[0] == parse_sender_key(source.key())[0]
    peer.broadcaster.receive(PartType.KEY_WANT, request, CAROL.name, NOW + 5.0)
    [(_, response)] = peer.carrier.pop_sent(PartType.KEY)
    assert parse_sender_key(response)[1] == pytest.approx(5.0 - 2.0), "the key's age is propagated"


def test_key_requests_rotate_through_providers_and_time_out() -> None:
    peer, source = alice(), dave()
    body = source.send_broadcast()
    peer.receive_broadcast(body, BOB)
    peer.receive_broadcast(body, CAROL)
    requested = [peer_identity for peer_identity, _ in peer.carrier.pop_key_requests()]
    now = NOW
    while (deadline := peer.broadcaster.next_deadline()) is not None and now < NOW + 20.0:
        now = deadline
        peer.broadcaster.handle_timer(now)
        requested += [peer_identity for peer_identity, _ in peer.carrier.pop_key_requests()]
    assert requested == [BOB.name, CAROL.name] * (MAX_KEY_REQUESTS // 2)
    assert peer.carrier.counters.drops == {DropReason.NO_SENDER_KEY: 1}
    assert peer.broadcaster.keys.queued_bytes == 0


def test_provider_of_a_forged_key_is_not_asked_again() -> None:
    peer, source = alice(), dave()
    body = source.send_broadcast()
    peer.receive_broadcast(body, BOB)
    peer.receive_broadcast(body, CAROL)
    peer.carrier.pop_key_requests()
    key = source.key()
    forged = key[:40] + bytes((key[40] ^ 1,)) + key[41:]
    assert peer.receive_key(forged) is DropReason.BAD_SENDER_KEY
    assert peer.receive_key(forged) is None, "the second forgery is ignored"
    peer.broadcaster.handle_timer(NOW + 1.0)
    assert {peer_identity for peer_identity, _ in peer.carrier.pop_key_requests()} == {CAROL.name}
    assert peer.receive_key(key, CAROL) is None
    assert peer.carrier.delivered == [(DAVE.name, FRAME)]


def test_key_requires_a_source_record_with_a_matching_instance_id() -> None:
    peer, source = Peer(ALICE, BOB.name), dave()
    peer.receive_broadcast(source.send_broadcast())
    assert peer.receive_key(source.key()) is None
    peer.add_record(DAVE, life=LIFE - 1)
    assert peer.receive_key(source.key()) is DropReason.BAD_SENDER_KEY
    peer.add_record(DAVE)
    assert peer.receive_key(source.key()) is None
    assert peer.carrier.delivered == [(DAVE.name, FRAME)]


def test_key_expires_three_minutes_after_its_creation() -> None:
    peer, source = alice(), dave()
    peer.receive_broadcast(source.send_broadcast())
    late = NOW + REJECT_AFTER_S - 1.0
    peer.receive_key(source.key(late), now=late)
    local_key = source.broadcaster._local_key
    assert local_key is not None
    body = DAVE.name + b"\3" + local_key.seal(pack_part(PartType.FRAME, FRAME))
    assert peer.receive_broadcast(body, now=late + 0.9) is None
    body = DAVE.name + b"\3" + local_key.seal(pack_part(PartType.FRAME, FRAME))
    assert peer.receive_broadcast(body, now=late + 1.1) is DropReason.EXPIRED_KEY
    request = pack_key_request(DAVE.name, local_key.signed.id)
    peer.broadcaster.receive(PartType.KEY_WANT, request, CAROL.name, late + 1.1)
    assert peer.carrier.pop_sent(PartType.KEY) == []


def test_datagrams_awaiting_keys_are_limited_per_key_and_in_total(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(broadcast, "KEY_REQUEST_BURST", 1e9)
    monkeypatch.setattr(broadcast, "UNVERIFIED_BURST", 1e9)
    peer = alice()

    def unknown(source: PeerName, key_id: int, counter: int) -> bytes:
        header = HEADER.pack(DatagramType.BROADCAST, 0, 0, key_id, counter)
        return source + b"\3" + header + bytes(9000)

    for counter in range(sender_keys.MAX_QUEUED_PER_KEY):
        assert peer.receive_broadcast(unknown(DAVE.name, 0, counter)) is None
    assert peer.receive_broadcast(unknown(DAVE.name, 0, 10**6)) is DropReason.NO_SENDER_KEY
    for key_id in range(1, sender_keys.MAX_PENDING_KEYS_PER_SOURCE):
        assert peer.receive_broadcast(unknown(DAVE.name, key_id, 0)) is None
    assert peer.receive_broadcast(unknown(DAVE.name, 99, 0)) is DropReason.NO_SENDER_KEY
    for number in range(2 * sender_keys.MAX_PENDING_SOURCES):
        peer.receive_broadcast(unknown(identity(1000 + number).name, 0, 0))
    pending = {source for source, _ in peer.broadcaster.keys.iter_pending_names()}
    assert len(pending) == sender_keys.MAX_PENDING_SOURCES
    assert peer.broadcaster.keys.queued_bytes <= sender_keys.MAX_QUEUED_BYTES


def test_stored_keys_are_limited_per_source_and_in_total(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender_keys, "MAX_SOURCES", 3)
    store = sender_keys.SenderKeys()

    def key(peer_identity: Identity, key_id: int) -> SenderKey:
        source = Peer(peer_identity, BOB.name)
        source.send_broadcast()
        local_key = source.broadcaster._local_key
        assert local_key is not None
        return SenderKey(local_key.signed.replaced(id=key_id), 0.0, 180.0)

    for key_id in range(10):
        store.add(key(DAVE, key_id))
    assert len(store) == sender_keys.MAX_KEYS_PER_SOURCE
    assert store.get((DAVE.name, 9)) is not None
    assert store.get((DAVE.name, 0)) is None
    for number in range(20, 24):
        store.add(key(identity(number), 0))
    assert store.get((DAVE.name, 9)) is None
    assert len(store) == 3


def test_rate_limits_apply_to_unverified_datagrams() -> None:
    peer, source = alice(), dave()
    peer.carrier.within_rate_limit = False
    assert peer.receive_broadcast(source.send_broadcast()) is DropReason.RELAY_RATE
    assert peer.carrier.pop_sent(PartType.BROADCAST) == []
    peer.receive_key(source.key())
    assert peer.carrier.counters.drops == {DropReason.STORM: 1}
