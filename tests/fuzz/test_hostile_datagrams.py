"""Tests that a peer drops a million malicious datagrams without errors or memory growth.

The victim has one session of each kind: an encrypted direct session with `plain`, an unencrypted
one with `clear` in a trusted subnet, and a session with `far` relayed by `plain`. A handshake with
`mute` awaits its response. An on-path attacker has recorded all traffic. The clock is stopped, so
only the datagrams can change state.

Unencrypted datagrams are either replays or come from another address. Those from the trusted
address are accepted by design, because that is what trusting a subnet means.
"""

import gc
import ipaddress
import random
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator

import pytest
from attrs import define

from meshnet.core.datapath.broadcast import MAX_UNVERIFIED
from meshnet.core.datapath.datapath import Datagram
from meshnet.core.datapath.sender_keys import (
    MAX_PENDING_KEYS_PER_SOURCE,
    MAX_PENDING_SOURCES,
    MAX_QUEUED_BYTES,
)
from meshnet.core.nat.messages import Request
from meshnet.core.nat.messages import pack_message as pack_check
from meshnet.core.sessions.handshakes import COOKIELESS_BURST
from meshnet.core.sessions.peer_state import PeerState
from meshnet.errors import DropReason
from meshnet.ids import Endpoint, PeerName
from meshnet.testing import Cluster, Host, Transport
from meshnet.wire.cookies import COOKIE_REPLY_BYTES, build_initiation
from meshnet.wire.datagram import (
    BROADCAST_HEADER,
    HEADER,
    HEADER_BYTES,
    RELAY_HEADER,
    DatagramType,
    PartType,
    pack_part,
)
from meshnet.wire.messages import MessageType
from meshnet.wire.offload.relayed import HopHeader, compute_prefix_bytes, seal_relayed
from meshnet.wire.sender_key import SenderKey, pack_key_request, pack_sender_key
from meshnet.wire.session import Session
from support.broadcasts import get_broadcaster
from support.mutations import mutate
from support.samples import BROADCAST, ethernet, mac

BURST = 64
ROUNDS = 10
"""The first round fills the bounded tables. Memory usage must be flat in the other rounds."""
MAX_GROWTH_BLOCKS = 500
"""Allocator blocks allowed for the test's own lists and counters."""


@define(frozen=True)
class Kind:
    """One kind of malicious datagram, with its generator and the number to send."""

    name: str
    count: int
    generate: Callable[[], Datagram]


def get_peer_state(host: Host, other: Host) -> PeerState:
    found = host.engine.parts.sessions.get_state(other.name)
    assert found is not None
    return found


def get_session(host: Host, other: Host) -> Session:
    current = get_peer_state(host, other).current
    assert current is not None
    return current


class Scenario:
    """A simulated cluster, its recorded traffic to the victim, and datagram generators."""

    def __init__(self) -> None:
        cluster = self.cluster = Cluster()
        theirs, ours = (ipaddress.ip_network(f"10.0.0.{n}/32") for n in (2, 1))
        self.victim = cluster.add("victim", trusted_subnets=(theirs,), discovery=False)
        self.clear = cluster.add("clear", trusted_subnets=(ours,), discovery=False)
        self.plain, self.far, self.mute = (
            cluster.add(name, discovery=False) for name in ("plain", "far", "mute")
        )
        others = (self.clear, self.plain, self.mute)  # Linked to the victim.
        cluster.cut(self.victim, self.far)
        # Drop its responses so that the victim's handshake stays pending.
        cluster.cut(self.mute, self.victim, one_way=True, only=Transport.UDP)
        self.clear.connect(self.victim)
        for other in (self.plain, self.mute):
            self.victim.connect(other)  # The victim must be the handshake initiator.
        self.far.connect(self.plain)
        known = {self.clear.name, self.plain.name, self.far.name}
        cluster.run_until(lambda: self.victim.peers >= known, within_s=30.0)
        check = get_session(self.plain, self.victim).seal_check(pack_check(Request(1)))
        cluster.carry_datagram(self.plain, check, self.victim.address)
        for _ in range(50):
            for number, host in enumerate((*others, self.far)):
                host.send(ethernet(BROADCAST, mac(number)))
                host.send(ethernet(mac(9), mac(number)))
            self.victim.send(ethernet(BROADCAST, mac(9)))
            cluster.run_for(0.02)
        cluster.run_for(0.5)
        is_pending = lambda: get_peer_state(self.victim, self.mute).pending is not None  # noqa: E731
        cluster.run_until(is_pending, within_s=60.0)
        assert get_session(self.victim, self.clear).is_clear
        assert not get_session(self.victim, self.plain).is_clear
        assert get_session(self.victim, self.far).remote == self.far.name
        self.now = cluster.now
        self.rng = random.Random("hostile")
        self.foreign_sources = [Endpoint(f"198.51.100.{number}", 6783) for number in range(1, 50)]
        self._record()

    def _record(self) -> None:
        """Record the datagrams that reached the victim, and the last lost response of `mute`."""
        hosts = {host.nickname: host for host in self.cluster.hosts}
        sent = [
            (packet.data, hosts[packet.source].address, packet.fault)
            for packet in self.cluster.trace
            if packet.to == "victim"
            and packet.transport is Transport.UDP
            and packet.at < self.now - 0.1
        ]
        self.received = [(data, source) for data, source, fault in sent if not fault]
        self.by_type = {
            kind: [(data, source) for data, source in self.received if data[0] == kind]
            for kind in DatagramType
        }
        absent_kinds = (DatagramType.COOKIE_REPLY, DatagramType.BROADCAST)
        assert all(self.by_type[kind] for kind in DatagramType if kind not in absent_kinds)
        self.sent_by_victim = [
            packet.data
            for packet in self.cluster.trace
            if packet.source == "victim" and packet.transport is Transport.UDP
        ]
        pending = get_peer_state(self.victim, self.mute).pending
        assert pending is not None
        self.pending = pending
        responses = [d for d, source, fault in sent if fault and d[0] == DatagramType.RESPONSE]
        self.lost_response = HEADER.pack(DatagramType.RESPONSE, 0, 0, pending.our_index, 0)
        self.lost_response += responses[-1][HEADER_BYTES:]

    # Generators, each of which returns one datagram per call.

    def source(self) -> Endpoint:
        return self.foreign_sources[int(self.rng.random() * len(self.foreign_sources))]

    def pick(self, datagrams: list[Datagram]) -> Datagram:
        return datagrams[int(self.rng.random() * len(datagrams))]

    def replayed(self) -> Datagram:
        data, source = self.pick(self.received)
        # A fresh datagram from another source address would be treated as roaming.
        return data, source if self.rng.random() < 0.5 else self.source()

    def flipped(self) -> Datagram:
        data, _ = self.pick(self.by_type[DatagramType.DATA])
        # The bit may be in the first byte, which changes the datagram type.
        bit = int(self.rng.random() * 8 * len(data))
        mutant = bytearray(data)
        mutant[bit >> 3] ^= 1 << (bit & 7)
        return bytes(mutant), self.source()

    def mutant(self) -> Datagram:
        data, _ = self.pick(self.received)
        while (candidate := mutate(data, self.sent_by_victim, self.rng)) == data:
            pass
        return candidate, self.source()

    def new_counter(self) -> Datagram:
        """Forge a datagram for an existing session, with an unused counter and an invalid tag."""
        data, _ = self.pick(self.by_type[DatagramType.DATA])
        counter = self.rng.getrandbits(64).to_bytes(8, "big")
        return data[:8] + counter + data[HEADER_BYTES:], self.source()

    def cross_session(self) -> Datagram:
        """Reflect one of the victim's own datagrams, with the index of one of its sessions."""
        index = self.pick(self.by_type[DatagramType.DATA])[0][4:8]
        data = self.sent_by_victim[int(self.rng.random() * len(self.sent_by_victim))]
        return bytes((DatagramType.DATA,)) + data[1:4] + index + data[8:], self.source()

    def unknown_session(self) -> Datagram:
        bits = self.rng.getrandbits
        return HEADER.pack(DatagramType.DATA, 0, 0, bits(32), bits(64)) + bytes(32), self.source()

    def unencrypted_from_untrusted_source(self) -> Datagram:
        data, _ = self.pick(self.by_type[DatagramType.CLEAR_DATA])
        counter = self.rng.getrandbits(64).to_bytes(8, "big")
        return data[:8] + counter + data[HEADER_BYTES:], self.source()

    def unencrypted_for_encrypted_session(self) -> Datagram:
        """Forge an unencrypted datagram for an encrypted session, from the correct address."""
        index = get_session(self.victim, self.plain).our_index
        counter = self.rng.getrandbits(64)
        header = HEADER.pack(DatagramType.CLEAR_DATA, 0, 0, index, counter)
        frame = ethernet(BROADCAST, mac(3))
        return header + pack_part(PartType.FRAME, frame), self.plain.address

    def initiation_with_invalid_mac1(self) -> Datagram:
        """Forge an INITIATION with an invalid MAC1, as a source without the victim's key would."""
        data, _ = self.pick(self.by_type[DatagramType.INITIATION])
        return data[:HEADER_BYTES] + self.rng.randbytes(16) + data[32:], self.source()

    def initiation_with_valid_mac1(self) -> Datagram:
        header = HEADER.pack(DatagramType.INITIATION, 0, 0, self.rng.getrandbits(32), 0)
        static = self.victim.engine.config.identity.static.public
        return build_initiation(header, self.rng.randbytes(115), static), self.source()

    def forged_response(self) -> Datagram:
        """Corrupt one byte of the lost genuine RESPONSE to the pending handshake."""
        at = HEADER_BYTES + int(self.rng.random() * (len(self.lost_response) - HEADER_BYTES))
        mutant = bytearray(self.lost_response)
        mutant[at] ^= 1 + int(self.rng.random() * 255)
        return bytes(mutant), self.mute.address

    def forged_cookie(self) -> Datagram:
        index = self.pending.our_index
        header = HEADER.pack(DatagramType.COOKIE_REPLY, 0, 0, index, 0)
        body = self.rng.randbytes(COOKIE_REPLY_BYTES - HEADER_BYTES)
        return header + body, self.mute.address

    def broadcast(self) -> Datagram:
        """Forge a bare BROADCAST datagram, which is valid only inside a session."""
        bits, size = self.rng.getrandbits, int(self.rng.random() * 200)
        header = HEADER.pack(DatagramType.BROADCAST, 0, 0, bits(32), bits(64))
        return header + self.rng.randbytes(size), self.source()

    def noise(self) -> Datagram:
        size = int(self.rng.random() * 64)
        return self.rng.randbytes(size), self.source()

    def kinds(self) -> list[Kind]:
        return [
            Kind("replayed", 180_000, self.replayed),
            Kind("one bit flipped", 200_000, self.flipped),
            Kind("mutated", 50_000, self.mutant),
            Kind("forged tag", 100_000, self.new_counter),
            Kind("cross-session", 80_000, self.cross_session),
            Kind("unknown session", 170_000, self.unknown_session),
            Kind("unencrypted, untrusted source", 60_000, self.unencrypted_from_untrusted_source),
            Kind("unencrypted, encrypted session", 50_000, self.unencrypted_for_encrypted_session),
            Kind("INITIATION with invalid MAC1", 30_000, self.initiation_with_invalid_mac1),
            Kind("INITIATION with valid MAC1", 5_000, self.initiation_with_valid_mac1),
            Kind("RESPONSE forged", 1_000, self.forged_response),
            Kind("COOKIE_REPLY forged", 4_000, self.forged_cookie),
            Kind("BROADCAST outside a session", 10_000, self.broadcast),
            Kind("random bytes", 60_000, self.noise),
        ]

    # State that must not change.

    def state(self) -> dict[PeerName, object]:
        """Return a snapshot of the victim's session state, including the replay windows."""
        return {pair.peer: _snapshot_peer(pair) for pair in self.victim.engine.parts.sessions}

    def deliver(self, datagrams: list[Datagram]) -> list[Datagram]:
        """Deliver datagrams to the victim and return its responses; assert no other output."""
        engine = self.victim.engine
        engine.receive_datagrams(datagrams, self.now)
        assert not engine.frames_to_deliver()
        assert not engine.links_to_send()
        assert not engine.dials_to_make()
        assert engine.next_event() is None
        return list(engine.datagrams_to_send())


def _snapshot_peer(pair: PeerState) -> tuple[object, ...]:
    pending = pair.pending
    return (
        pair.path,
        pair.last_stamp,
        pair.never_clear,
        pair.cookie,
        dict(pair.probes),
        (pending.our_index, pending.datagram) if pending is not None else None,
        [_snapshot_session(session) for session in pair.sessions],
    )


def _snapshot_session(session: Session) -> tuple[object, ...]:
    windows = (session.window, session.clear_window)
    return (
        session.our_index,
        session.remote,
        session.confirmed,
        session.clear_with,
        session.last_received_at,
        session.send_counter,
        session.clear_counter,
        [(window.next_counter, window._gap_end, window._missing) for window in windows],
    )


@pytest.fixture
def scenario() -> Scenario:
    return Scenario()


@pytest.mark.slow
def test_million_malicious_datagrams_are_all_dropped(scenario: Scenario) -> None:
    counters = scenario.victim.engine.counters
    kinds = scenario.kinds()
    assert sum(kind.count for kind in kinds) == 1_000_000
    before, drops_before = scenario.state(), Counter(counters.drops)
    frames, relayed = counters.frames_received, counters.datagrams_relayed
    responses: Counter[int] = Counter()
    seconds = {kind.name: 0.0 for kind in kinds}
    drops_by_kind: dict[str, Counter[DropReason]] = {kind.name: Counter() for kind in kinds}
    blocks = 0
    for number in range(ROUNDS):
        for kind in kinds:
            dropped, started = Counter(counters.drops), time.perf_counter()
            for size in bursts(kind.count // ROUNDS):
                for data, _ in scenario.deliver([kind.generate() for _ in range(size)]):
                    responses[data[0]] += 1
            drops_by_kind[kind.name].update(Counter(counters.drops) - dropped)
            seconds[kind.name] += time.perf_counter() - started
        if number == 0:
            gc.collect()
            blocks = sys.getallocatedblocks()
    gc.collect()
    grown = sys.getallocatedblocks() - blocks
    for kind in kinds:
        reasons = ", ".join(f"{n} {r.value}" for r, n in drops_by_kind[kind.name].most_common())
        print(f"{kind.count:7} {kind.name} ({seconds[kind.name]:.1f} s): {reasons}")
    print(f"allocated blocks over the last {1 - 1 / ROUNDS:.0%} of the datagrams: {grown:+}")
    # Each datagram is counted as exactly one drop and has no other effect.
    for kind in kinds:
        assert drops_by_kind[kind.name].total() == kind.count
    assert (Counter(counters.drops) - drops_before).total() == 1_000_000
    assert (counters.frames_received, counters.datagrams_relayed) == (frames, relayed)
    assert scenario.state() == before
    # The only responses are cookie replies, one for each COOKIE_REQUIRED drop.
    assert responses == {DatagramType.COOKIE_REPLY: counters.drops[DropReason.COOKIE_REQUIRED]}
    assert grown < MAX_GROWTH_BLOCKS
    # Verify that each kind reaches the check that it targets and is not dropped earlier.
    drop_reasons = {name: set(reasons) for name, reasons in drops_by_kind.items()}
    assert DropReason.REPLAYED in drop_reasons["replayed"]
    assert DropReason.BAD_TAG in drop_reasons["one bit flipped"]
    assert drop_reasons["forged tag"] == {DropReason.BAD_TAG}
    assert drop_reasons["cross-session"] == {DropReason.BAD_TAG}
    assert drop_reasons["unknown session"] == {DropReason.UNKNOWN_SESSION}
    assert drop_reasons["unencrypted, untrusted source"] == {DropReason.UNTRUSTED}
    assert drop_reasons["unencrypted, encrypted session"] == {DropReason.UNTRUSTED}
    assert drop_reasons["BROADCAST outside a session"] == {DropReason.UNKNOWN_TYPE}
    assert drop_reasons["INITIATION with invalid MAC1"] == {DropReason.BAD_MAC}
    assert DropReason.COOKIE_REQUIRED in drop_reasons["INITIATION with valid MAC1"]
    assert drop_reasons["RESPONSE forged"] == {DropReason.BAD_HANDSHAKE}
    assert drop_reasons["COOKIE_REPLY forged"] == {DropReason.BAD_HANDSHAKE}
    assert drops_by_kind["INITIATION with valid MAC1"][DropReason.BAD_HANDSHAKE] <= (
        COOKIELESS_BURST
    )


def bursts(count: int) -> Iterator[int]:
    while count:
        yield min(count, BURST)
        count -= min(count, BURST)


def test_genuine_datagrams_are_accepted_after_malicious_ones(scenario: Scenario) -> None:
    for kind in scenario.kinds():
        scenario.deliver([kind.generate() for _ in range(50)])
    expected = scenario.victim.engine.counters.frames_received
    for host in (scenario.plain, scenario.clear, scenario.far):
        host.send(ethernet(BROADCAST, mac(50), host.nickname.encode()))
        expected += 1
    scenario.cluster.run_for(0.5)
    assert scenario.victim.engine.counters.frames_received == expected


@pytest.mark.slow
def test_datagrams_forged_by_a_malicious_relay_are_dropped(scenario: Scenario) -> None:
    """The relay's encapsulation is authentic, but the inner datagram is forged or replayed."""
    engine, far, plain = scenario.victim.engine, scenario.far, scenario.plain
    before = scenario.state()
    relay = get_session(plain, scenario.victim)
    to_far = get_session(scenario.victim, far)
    relayed = scenario.by_type[DatagramType.RELAYED]
    recorded = [data[compute_prefix_bytes(relay) :] for data, _ in relayed]
    assert recorded
    rng = scenario.rng
    count = 10_000
    dropped = Counter(engine.counters.drops)
    for number in range(count):
        inner = rng.choice(recorded)
        if number % 4 == 1:
            inner = bytes((DatagramType.DATA,)) + mutate(inner, scenario.sent_by_victim, rng)[1:]
        elif number % 4 == 2:
            header = HEADER.pack(DatagramType.DATA, 0, 0, to_far.our_index, rng.getrandbits(48))
            inner = header + rng.randbytes(60)
        elif number % 4 == 3:
            # A datagram of the direct session, presented as relayed.
            inner = scenario.pick(scenario.by_type[DatagramType.DATA])[0]
        route = HopHeader(far.name, scenario.victim.name, 3, len(inner))
        if number % 8 < 4:
            sealed = relay.seal(pack_part(PartType.RELAY, RELAY_HEADER.pack(*route[:3]) + inner))
        else:
            sealed = seal_relayed(relay, route, inner)
        assert scenario.deliver([(sealed, plain.address)]) == []
    after = scenario.state()
    changed = {peer for peer in before if after[peer] != before[peer]}
    assert changed == {plain.name}, "only the relay's own session may change"
    assert (Counter(engine.counters.drops) - dropped).total() == count


@pytest.mark.slow
def test_forged_broadcasts_are_dropped_with_bounded_memory(scenario: Scenario) -> None:
    """The attacker is a neighbour that relays broadcasts and therefore holds a sender key."""
    engine, plain, rng = scenario.victim.engine, scenario.plain, scenario.rng
    session = get_session(plain, scenario.victim)
    frames, broadcast = engine.counters.frames_received, get_broadcaster(engine)
    sender_key = SenderKey(
        get_broadcaster(plain.engine)._get_local_key(scenario.now).signed,
        scenario.now,
        scenario.now + 9,
    )
    part = pack_part(PartType.FRAME, ethernet(BROADCAST, mac(3)))
    genuine = BROADCAST_HEADER.pack(plain.name, 3) + sender_key.seal(part)
    own = get_broadcaster(plain.engine)._local_key
    assert own is not None
    key = pack_sender_key(own.signed, 0.0)
    key_request = pack_key_request(plain.name, own.signed.id)
    for number in range(10_000):
        kind, body = (
            (PartType.BROADCAST, mutate(genuine, [genuine, key], rng)),
            (PartType.BROADCAST, genuine[:16] + rng.randbytes(90)),
            (PartType.BROADCAST, rng.randbytes(17) + b"\6" + rng.randbytes(60)),
            (PartType.KEY, mutate(key, [key, genuine], rng)),
            (PartType.KEY_WANT, mutate(key_request, [key_request, key], rng)),
        )[number % 5]
        if genuine[BROADCAST_HEADER.size :] in body:
            continue  # The hop limit is not authenticated, because each relay rewrites it.
        sealed = session.seal(pack_part(kind, body))
        engine.receive_datagrams([(sealed, plain.address)], scenario.now)
        assert not engine.frames_to_deliver()
        engine.datagrams_to_send()
    assert engine.counters.frames_received == frames
    assert plain.name in engine.links.by_peer, "invalid content must not close the link"
    assert (
        len(list(broadcast.keys.iter_pending_names()))
        <= MAX_PENDING_SOURCES * MAX_PENDING_KEYS_PER_SOURCE
    )
    assert broadcast.keys.queued_bytes <= MAX_QUEUED_BYTES
    assert len(broadcast._unverified) <= MAX_UNVERIFIED


def test_invalid_handshakes_relayed_over_a_link_are_dropped(scenario: Scenario) -> None:
    engine = scenario.victim.engine
    link = engine.links.by_peer[scenario.plain.name]
    before, dropped = scenario.state(), Counter(engine.counters.drops)
    recorded = [d for d, _ in scenario.received if d[0] != DatagramType.DATA] + [
        scenario.lost_response[:-1]
    ]
    count = 3000
    for number in range(count):
        data = scenario.rng.choice(recorded)
        if number % 3:
            data = mutate(data, recorded, scenario.rng)
        sender = (scenario.far, scenario.plain, scenario.mute)[number % 3].name
        body = RELAY_HEADER.pack(sender, scenario.victim.name, 3) + (data or b"\0")
        engine.links.owner.message_received(link, MessageType.RELAYED, body, scenario.now)
        assert scenario.deliver([]) == []
    assert scenario.state() == before
    assert (Counter(engine.counters.drops) - dropped).total() == count
