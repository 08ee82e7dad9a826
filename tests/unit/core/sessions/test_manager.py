"""Session establishment, replay protection, probing and recovery."""

import ipaddress
import itertools
from collections import deque
from collections.abc import Callable

import pytest

from meshnet.core.counters import Counters
from meshnet.core.datapath.datapath import Datagram, DataPath
from meshnet.core.fastpath.manager import HOLD_S
from meshnet.core.sessions import handshakes
from meshnet.core.sessions.establishment import HANDSHAKE_FALLBACK_S
from meshnet.core.sessions.failure_detector import LOST_UNMEASURED_S
from meshnet.core.sessions.handshakes import MAX_HANDSHAKE_BACKOFF_S, MIN_HANDSHAKE_BACKOFF_S
from meshnet.core.sessions.manager import SessionManager
from meshnet.core.sessions.peer_state import LOSS_WINDOW_PROBES
from meshnet.core.sessions.peer_table import KnownPeers, Task
from meshnet.core.sessions.prober import (
    KEEPALIVE_LATE_FALLBACK_S,
    KEEPALIVE_S,
    MAX_PROBES_IN_FLIGHT,
)
from meshnet.core.sessions.teardown import GRACE_S, MAX_PREVIOUS_SESSIONS
from meshnet.core.sessions.trusted_subnets import TrustedSubnets
from meshnet.core.switch.ethernet import DEFAULT_OVERLAY_MTU
from meshnet.core.switch.switch import Switch
from meshnet.core.topology.cost import LinkCosts
from meshnet.errors import DropReason
from meshnet.events import (
    Event,
    ProbeAnswered,
    SessionAnswered,
    SessionEstablished,
    SessionLost,
    SessionRenewed,
)
from meshnet.ids import Endpoint
from meshnet.wire.ciphers import CIPHERS, DEFAULT_PREFERENCE
from meshnet.wire.cookies import write_cookie_reply
from meshnet.wire.datagram import COOKIE_BYTES, HEADER, DatagramType
from meshnet.wire.handshake import CLEAR_FRAMES, read_initiation
from meshnet.wire.identity import Identity
from support.samples import (
    ALICE,
    BOB,
    BROADCAST,
    CAROL,
    NETWORK_ID,
    OTHER_PSK,
    PSK,
    endpoint,
    ethernet,
    flip,
    identity,
    mac,
    rng,
)

A_AT, B_AT = endpoint(1), endpoint(2)
Wire = Callable[[bytes], list[bytes]]


class Peer:
    """One peer's session manager, data path and source address."""

    def __init__(
        self, who: Identity, at: Endpoint, *, psk: bytes = PSK, first_stamp: int = 0
    ) -> None:
        self.who, self.at = who, at
        self.path = DataPath(who.name, Switch(DEFAULT_OVERLAY_MTU), Counters())
        self.manager = SessionManager(
            who,
            NETWORK_ID,
            (psk,),
            ciphers=DEFAULT_PREFERENCE,
            capabilities=0,
            first_stamp=first_stamp,
            data_path=self.path,
            known_peers=KnownPeers({}),
            link_costs=LinkCosts(),
            rng=rng(at),
        )
        self.events: list[Event] = []
        self.drops: list[DropReason] = []

    def link(
        self,
        other: Peer,
        *,
        lead: bool,
        now: float = 0.0,
        life: int = 1,
        candidates: list[Endpoint] | None = None,
    ) -> None:
        at = [other.at] if candidates is None else candidates
        self.manager.peer_reachable(
            other.who.name,
            other.who.static.public,
            life,
            direct=at,
            relay=False,
            lead=lead,
            now=now,
        )

    def receive(self, datagram: bytes, source: Endpoint, now: float = 0.0) -> None:
        for data, remote in self.path.receive_datagrams([(datagram, source)], now):
            drop = self.manager.receive_datagram(data, remote, now)
            if drop is not None:
                self.drops.append(drop)
        self.manager.drain_data_path(now)
        self.drain()

    def drain(self) -> None:
        while (event := self.manager.next_event()) is not None:
            self.events.append(event)

    def tick(self, now: float) -> list[Datagram]:
        """Run the due timers, and return all datagrams to send."""
        self.manager.handle_timer(now)
        self.drain()
        return self.sent()

    def sent(self) -> list[Datagram]:
        return [*self.manager.datagrams_to_send(), *self.path.datagrams_to_send()]

    def established(self, other: Peer) -> bool:
        state = self.manager.get_state(other.who.name)
        return state is not None and state.current is not None


def make_peers() -> tuple[Peer, Peer]:
    return Peer(ALICE, A_AT), Peer(BOB, B_AT)


def pump(a: Peer, b: Peer, now: float, wire: Wire = lambda datagram: [datagram]) -> list[bytes]:
    """Run both peers and exchange datagrams until none are left; return all that were sent."""
    seen: list[bytes] = []
    while datagrams := [(a, b, sent) for sent in a.tick(now)] + [
        (b, a, sent) for sent in b.tick(now)
    ]:
        for source, other, (datagram, remote) in datagrams:
            seen.append(datagram)
            if remote == other.at:
                for arriving in wire(datagram):
                    other.receive(arriving, source.at, now)
    return seen


def kinds(datagrams: list[bytes]) -> list[int]:
    return [datagram[0] for datagram in datagrams]


def in_session() -> tuple[Peer, Peer]:
    a, b = make_peers()
    a.link(b, lead=True)
    b.link(a, lead=False)
    pump(a, b, 0.0)
    assert a.established(b)
    assert b.established(a)
    return a, b


def test_dialler_initiates_and_three_datagrams_establish_a_session() -> None:
    a, b = make_peers()
    a.link(b, lead=True)
    b.link(a, lead=False)
    seen = pump(a, b, 0.0)
    assert kinds(seen)[:3] == [DatagramType.INITIATION, DatagramType.RESPONSE, DatagramType.DATA]
    assert kinds(seen).count(DatagramType.INITIATION) == 1
    for peer, other in ((a, b), (b, a)):
        [event] = [e for e in peer.events if isinstance(e, SessionEstablished)]
        assert (event.peer, event.remote) == (other.who.name, other.at)
        assert event.cipher == CIPHERS[DEFAULT_PREFERENCE[0]].name
        assert peer.drops == []


def test_responder_uses_no_key_before_confirmation() -> None:
    a, b = make_peers()
    a.link(b, lead=True)
    b.link(a, lead=False)
    [(initiation, _)] = a.tick(0.0)
    b.receive(initiation, A_AT)
    assert not b.established(a)
    assert b.events == []
    assert kinds([datagram for datagram, _ in b.sent()]) == [DatagramType.RESPONSE]


def test_frames_flow_both_ways() -> None:
    a, b = in_session()
    for source, other in ((a, b), (b, a)):
        frame = ethernet(BROADCAST, mac(1), str(source.at).encode())
        source.path.receive_frames([frame], 0.0)
        pump(a, b, 0.0)
        assert list(other.path.frames_to_deliver()) == [frame]


def test_lost_initiation_is_retransmitted_with_backoff() -> None:
    a, b = make_peers()
    a.link(b, lead=True)
    sent_at: list[float] = []
    now = 0.0
    while now < 60.0:
        if a.tick(now):
            sent_at.append(now)
        deadline = a.manager.next_deadline()
        assert deadline is not None
        now = deadline
    delays = [round(later - earlier, 6) for earlier, later in itertools.pairwise(sent_at)]
    assert delays[0] == MIN_HANDSHAKE_BACKOFF_S
    assert delays == sorted(delays)
    assert delays[-1] == MAX_HANDSHAKE_BACKOFF_S


def test_other_end_initiates_as_a_fallback() -> None:
    a, b = make_peers()
    a.link(b, lead=False)
    b.link(a, lead=False)
    assert pump(a, b, HANDSHAKE_FALLBACK_S - 0.1) == []
    pump(a, b, HANDSHAKE_FALLBACK_S)
    assert a.established(b)
    assert b.established(a)


def test_candidates_are_tried_in_rotation() -> None:
    a, b = make_peers()
    dead = [endpoint(8), endpoint(9)]
    a.link(b, lead=True, candidates=[*dead, B_AT])
    b.link(a, lead=False)
    tried, now = [], 0.0
    while not a.established(b) and now < 10.0:
        datagrams = a.tick(now)
        tried += [remote for _, remote in datagrams]
        for datagram, remote in datagrams:
            if remote == B_AT:
                b.receive(datagram, A_AT, now)
        pump(a, b, now)
        now += 0.1
    assert tried[:2] == dead
    assert a.established(b)


def test_peer_without_an_address_is_not_contacted_until_it_has_one() -> None:
    a, b = make_peers()
    a.link(b, lead=True, candidates=[])
    assert a.tick(0.0) == []
    state = a.manager.get_state(BOB.name)
    assert state is not None
    assert "no address" in state.reason
    a.manager.set_direct(BOB.name, [B_AT], 0.0)
    assert [remote for _, remote in a.tick(MAX_HANDSHAKE_BACKOFF_S)] == [B_AT]


# Replays and forgeries.


def test_duplicate_initiation_gets_one_response() -> None:
    a, b = make_peers()
    a.link(b, lead=True)
    b.link(a, lead=False)
    [(initiation, _)] = a.tick(0.0)
    for _ in range(3):
        b.receive(initiation, endpoint(66))
    assert len(b.sent()) == 1
    assert b.drops == [DropReason.OLD_STAMP] * 2


def test_replayed_initiation_is_rejected_after_the_peer_was_away() -> None:
    a, b = make_peers()
    a.link(b, lead=True)
    b.link(a, lead=False)
    [(initiation, _)] = a.tick(0.0)
    b.receive(initiation, A_AT)
    b.sent()
    b.manager.peer_unreachable(ALICE.name, gone=True, reason="bye", now=1.0)
    b.link(a, lead=False, now=2.0, life=2)
    b.receive(initiation, A_AT, 2.0)
    assert b.drops == [DropReason.OLD_STAMP]
    [(call, _)] = b.sent()
    assert call[0] == DatagramType.INITIATION, "we initiate, in case its state was rolled back"


def test_stamps_increase_with_each_attempt_and_incarnation() -> None:
    a, b = make_peers()
    a.link(b, lead=True)
    b.link(a, lead=False)
    old = [datagram for now in (0.0, 0.3, 0.9) for datagram, _ in a.tick(now)]
    assert len(old) == 3
    b.receive(old[2], A_AT)
    b.receive(old[1], A_AT)
    assert b.drops == [DropReason.OLD_STAMP]
    a_later = Peer(ALICE, A_AT, first_stamp=1000)
    a_later.link(b, lead=True)
    b.link(a, lead=False, life=2)
    pump(a_later, b, 3.0)
    assert a_later.established(b)


def test_initiation_from_an_unknown_peer_is_dropped() -> None:
    a, b = make_peers()
    a.link(b, lead=True)
    [(initiation, _)] = a.tick(0.0)
    b.receive(initiation, A_AT)
    assert b.drops == [DropReason.UNKNOWN_PEER]
    assert b.sent() == []


def test_an_initiation_for_another_peer_has_a_bad_mac() -> None:
    a, b = make_peers()
    c = Peer(CAROL, endpoint(3))
    a.link(c, lead=True)
    b.link(a, lead=False)
    [(initiation, _)] = a.tick(0.0)
    b.receive(initiation, A_AT)
    assert b.drops == [DropReason.BAD_MAC]


def test_forged_response_leaves_the_genuine_one_usable() -> None:
    a, b = make_peers()
    a.link(b, lead=True)
    b.link(a, lead=False)

    def forge_first(datagram: bytes) -> list[bytes]:
        if datagram[0] == DatagramType.RESPONSE:
            return [flip(datagram, 8 * 20), datagram]
        return [datagram]

    pump(a, b, 0.0, forge_first)
    assert a.drops == [DropReason.BAD_HANDSHAKE]
    assert a.established(b)
    assert b.established(a)


def test_psk_mismatch_gives_no_session() -> None:
    a, b = Peer(ALICE, A_AT), Peer(BOB, B_AT, psk=OTHER_PSK)
    a.link(b, lead=True)
    b.link(a, lead=False)
    pump(a, b, 0.0)
    assert a.drops == [DropReason.BAD_HANDSHAKE]
    assert not a.established(b)
    assert not b.established(a)


def test_unsolicited_response_is_counted_as_a_drop() -> None:
    a, _ = make_peers()
    a.receive(HEADER.pack(DatagramType.RESPONSE, 0, 0, 5, 0) + bytes(60), B_AT)
    a.receive(HEADER.pack(DatagramType.COOKIE_REPLY, 0, 0, 5, 0), B_AT)
    assert a.drops == [DropReason.UNKNOWN_SESSION] * 2


def test_response_from_a_departed_peer_establishes_nothing() -> None:
    a, b = make_peers()
    a.link(b, lead=True)
    b.link(a, lead=False)
    [(initiation, _)] = a.tick(0.0)
    b.receive(initiation, A_AT)
    [(response, _)] = b.sent()
    a.manager.peer_unreachable(BOB.name, gone=True, reason="left", now=0.0)
    a.receive(response, B_AT)
    assert a.drops == [DropReason.UNKNOWN_SESSION]
    assert a.path.sessions.direct_peers == []
    assert a.sent() == []


def test_each_cookie_triggers_one_retransmission() -> None:
    a, b = make_peers()
    a.link(b, lead=True)
    [(initiation, _)] = a.tick(0.0)
    replies = [
        write_cookie_reply(initiation, cookie * COOKIE_BYTES, bytes(24), BOB.static.public)
        for cookie in (b"\x01", b"\x01", b"\x02")
    ]
    handshakes = []
    for reply in replies:
        a.receive(reply, B_AT)
        handshakes.append(len(a.sent()))
    assert handshakes == [1, 0, 1]
    assert a.drops == []


def test_event_loop_lag_delays_retransmission() -> None:
    a, b = make_peers()
    a.link(b, lead=True)
    assert len(a.tick(0.0)) == 1
    assert len(a.tick(0.3 + 0.5)) == 1
    assert a.tick(0.3 + 0.5 + 0.6) == [], "without lag it would be due by now"
    assert len(a.tick(0.3 + 0.5 + 2.0)) == 1


def test_repeated_initiations_leave_one_unconfirmed_session() -> None:
    a, b = make_peers()
    a.link(b, lead=True)
    b.link(a, lead=False)
    indexes = []
    for now in (0.0, 0.3, 0.9):
        [(initiation, _)] = a.tick(now)
        b.receive(initiation, A_AT)
        state = b.manager.get_state(ALICE.name)
        assert state is not None
        assert state.unconfirmed is not None
        indexes.append(state.unconfirmed.our_index)
    assert [index in b.path.sessions.by_index for index in indexes] == [False, False, True]


def test_stamps_of_the_most_recent_peers_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshakes, "MAX_STAMPS", 2)
    b = Peer(BOB, B_AT)
    guests = [Peer(identity(number), endpoint(number)) for number in (10, 11, 12)]
    recorded = []
    for guest in guests:
        guest.link(b, lead=True)
        b.link(guest, lead=False)
        [(initiation, _)] = guest.tick(0.0)
        recorded.append(initiation)
        b.receive(initiation, guest.at)
        b.manager.peer_unreachable(guest.who.name, gone=True, reason="left", now=0.0)
        b.link(guest, lead=False)
    assert len(b.manager._handshakes._last_stamps) == 2
    for guest, initiation in zip(guests[1:], recorded[1:], strict=True):
        b.receive(initiation, guest.at)
    assert b.drops == [DropReason.OLD_STAMP] * 2


# Probing and recovery.


def test_ping_reports_the_rtt() -> None:
    a, b = in_session()
    probe_id = a.manager.ping(BOB.name, 1.0)
    assert probe_id is not None
    [(probe, _)] = a.sent()
    b.receive(probe, A_AT, 1.1)
    [(ack, _)] = b.sent()
    a.receive(ack, B_AT, 1.2)
    [event] = [e for e in a.events if isinstance(e, ProbeAnswered)]
    assert (event.peer, event.probe_id) == (BOB.name, probe_id)
    assert abs(event.rtt_s - 0.2) < 1e-9


def test_ping_requires_a_session() -> None:
    a, b = make_peers()
    assert a.manager.ping(BOB.name, 0.0) is None
    a.link(b, lead=True)
    assert a.manager.ping(BOB.name, 0.0) is None


def test_duplicate_and_unsolicited_acks_are_not_counted() -> None:
    a, b = in_session()
    state = a.manager.get_state(BOB.name)
    assert state is not None
    answered = len(state.outcomes)
    theirs = b.manager.get_state(ALICE.name)
    assert theirs is not None
    assert theirs.current is not None
    b.path.transmitter.send_probe(theirs.current, 1, 1.0)
    [(probe, _)] = b.sent()
    a.receive(probe, B_AT, 1.0)
    [(ack, _)] = a.sent()
    b.receive(ack, A_AT, 1.0)
    b.receive(ack, A_AT, 1.0)
    assert len(state.outcomes) == answered


def test_probes_in_flight_are_bounded() -> None:
    a, _ = in_session()
    for _ in range(MAX_PROBES_IN_FLIGHT + 50):
        a.manager.ping(BOB.name, 1.0)
    state = a.manager.get_state(BOB.name)
    assert state is not None
    assert len(state.probes) == MAX_PROBES_IN_FLIGHT


def test_lost_probes_count_as_loss_and_trigger_a_handshake() -> None:
    a, b = in_session()
    now, initiated_at = 0.0, None
    while now < 60.0 and initiated_at is None:
        now = a.manager.next_deadline() or now
        if DatagramType.INITIATION in kinds([datagram for datagram, _ in a.tick(now)]):
            initiated_at = now
    assert initiated_at is not None
    assert initiated_at <= KEEPALIVE_S + KEEPALIVE_LATE_FALLBACK_S + LOST_UNMEASURED_S
    state = a.manager.get_state(BOB.name)
    assert state is not None
    assert state.loss is not None
    assert state.loss > 0.0
    assert len(state.outcomes) <= LOSS_WINDOW_PROBES
    pump(a, b, now + MAX_HANDSHAKE_BACKOFF_S)
    assert state.reason == ""


def test_ping_counts_as_lost_once_a_later_ping_is_answered() -> None:
    a, b = in_session()
    state = a.manager.get_state(BOB.name)
    assert state is not None
    a.manager.ping(BOB.name, 1.0)
    assert a.sent()
    for now, has_loss in ((1.25, False), (1.5, True)):
        a.manager.ping(BOB.name, now)
        pump(a, b, now)
        assert bool(state.loss) == has_loss


@pytest.mark.parametrize(("gap_s", "has_loss"), [(0.0, False), (0.01, False), (0.1, True)])
def test_a_burst_of_pings_stays_out_of_the_loss_window(gap_s: float, has_loss: bool) -> None:
    a, b = in_session()
    state = a.manager.get_state(BOB.name)
    assert state is not None
    a.manager.ping(BOB.name, 1.0)
    pump(a, b, 1.0)
    a.manager.ping(BOB.name, 1.0 + gap_s)
    assert a.sent()
    a.manager.ping(BOB.name, 2.5)
    pump(a, b, 2.5)
    assert not state.probes
    assert bool(state.loss) == has_loss


def test_previous_session_still_receives_after_a_rekey() -> None:
    a, b = in_session()
    b.path.receive_frames([ethernet(BROADCAST, mac(1), b"in flight")], 0.0)
    [(late, _)] = b.sent()
    now = 0.0
    while DatagramType.INITIATION not in kinds([datagram for datagram, _ in b.tick(now)]):
        now = b.manager.next_deadline() or now
    pump(a, b, now)
    pump(a, b, now + MAX_HANDSHAKE_BACKOFF_S)
    assert any(isinstance(e, SessionRenewed) for e in a.events)
    a.receive(late, B_AT, now + MAX_HANDSHAKE_BACKOFF_S)
    assert [frame[14:] for frame in a.path.frames_to_deliver()] == [b"in flight"]


def test_previous_sessions_are_bounded() -> None:
    a, b = in_session()
    indexes = []
    for turn in range(MAX_PREVIOUS_SESSIONS + 5):
        state, other = a.manager.get_state(BOB.name), b.manager.get_state(ALICE.name)
        assert state is not None
        assert other is not None
        assert other.current is not None
        indexes.append(other.current.our_index)
        a.manager._rekeyer.rekey(state, turn * 1.0)
        pump(a, b, turn * 1.0)
    kept = [index in b.path.sessions.by_index for index in indexes]
    assert kept == [False] * 5 + [True] * MAX_PREVIOUS_SESSIONS


def test_graceful_shutdown_closes_the_session_immediately() -> None:
    a, b = in_session()
    a.manager.peer_unreachable(BOB.name, gone=True, reason="bye", now=1.0)
    a.drain()
    assert not a.established(b)
    assert [e for e in a.events if isinstance(e, SessionLost)] == [SessionLost(BOB.name, "bye")]
    assert a.manager.next_deadline() is None


def test_session_outlives_its_link_for_a_grace_period() -> None:
    a, b = in_session()
    a.manager.peer_unreachable(BOB.name, gone=False, reason="reset", now=0.0)
    pump(a, b, GRACE_S - 0.1)
    assert a.established(b)
    a.tick(GRACE_S)
    assert not a.established(b)
    assert [type(e) for e in a.events][-1] is SessionLost


def test_link_restored_within_the_grace_period_keeps_the_session() -> None:
    a, b = in_session()
    a.manager.peer_unreachable(BOB.name, gone=False, reason="reset", now=0.0)
    a.link(b, lead=True, now=5.0)
    pump(a, b, 5.0)
    pump(a, b, 2 * GRACE_S)
    assert a.established(b)
    assert not any(isinstance(e, SessionLost) for e in a.events)
    assert len([e for e in a.events if isinstance(e, SessionEstablished)]) == 1


def test_restarted_peer_gets_a_new_session() -> None:
    a, _ = in_session()
    b_again = Peer(BOB, B_AT, first_stamp=1000)
    b_again.link(a, lead=True, now=1.0)
    a.link(b_again, lead=False, now=1.0, life=2)
    pump(a, b_again, 1.0)
    assert b_again.established(a)
    emitted = [type(e) for e in a.events if not isinstance(e, SessionAnswered)]
    assert emitted == [SessionEstablished, SessionLost, SessionEstablished]


def test_inbound_handshake_stops_our_own_attempts() -> None:
    # Bob is reachable, but Alice's announced address is not.
    a, b = make_peers()
    nowhere = endpoint(99)
    b.link(a, lead=False, candidates=[nowhere])
    pump(a, b, HANDSHAKE_FALLBACK_S)
    a.link(b, lead=True, now=2.0)
    pump(a, b, 2.0)
    assert a.established(b)
    assert b.established(a)
    handshakes = [
        kinds(pump(a, b, 2.0 + step)).count(DatagramType.INITIATION) for step in range(1, 60)
    ]
    assert sum(handshakes) <= 1
    state = b.manager.get_state(ALICE.name)
    assert state is not None
    assert state.reason == ""


class DualStackPair:
    """Two peers whose session starts over IPv6. Only their own addresses receive datagrams."""

    def __init__(self, subnets=("10.0.0.0/8", "10.0.0.0/8"), *, unreachable=()) -> None:
        self.peers = a, b = make_peers()
        self.ipv6 = {a: Endpoint("2001:db8::1", A_AT.port), b: Endpoint("2001:db8::2", B_AT.port)}
        self.now, self.unreachable = 0.0, set(unreachable)
        self.handshakes_only: set[Endpoint] = set()
        self.initiations: list[Endpoint] = []
        self.delay_s = 0.0
        self._in_flight = deque()
        self.trust(subnets)
        a.link(b, lead=True, candidates=[self.ipv6[b], endpoint(77), b.at])
        b.link(a, lead=False, candidates=[self.ipv6[a], endpoint(77), a.at])

    def trust(self, subnets) -> None:
        for peer, subnet in zip(self.peers, subnets, strict=False):
            peer.manager.use_trusted(TrustedSubnets([ipaddress.ip_network(subnet)]), self.now)

    def run_for(self, duration_s: float) -> None:
        for _ in range(round(duration_s / 0.01)):
            self.now += 0.01
            for sender, receiver in (self.peers, self.peers[::-1]):
                sources = {receiver.at: sender.at, self.ipv6[receiver]: self.ipv6[sender]}
                for datagram, to in sender.tick(self.now):
                    if datagram[0] == DatagramType.INITIATION:
                        self.initiations.append(to)
                    elif to in self.handshakes_only and datagram[0] != DatagramType.RESPONSE:
                        continue
                    if to in sources and to not in self.unreachable:
                        due_at = self.now + self.delay_s
                        self._in_flight.append((due_at, receiver, datagram, sources[to]))
                self._deliver()

    def _deliver(self) -> None:
        while self._in_flight and self._in_flight[0][0] <= self.now:
            _, receiver, datagram, source = self._in_flight.popleft()
            receiver.receive(datagram, source, self.now)

    def list_sessions(self):
        pairs = (self.peers, self.peers[::-1])
        return [one.manager.get_state(other.who.name).current for one, other in pairs]

    def list_clear(self) -> list[bool]:
        return [session.is_clear for session in self.list_sessions()]

    def count_lost_sessions(self) -> int:
        return sum(isinstance(each, SessionLost) for peer in self.peers for each in peer.events)


def test_session_moves_to_a_trusted_address() -> None:
    pair = DualStackPair()
    pair.run_for(0.5)
    assert pair.list_clear() == [False, False]
    pair.run_for(10.0)
    assert pair.list_clear() == [True, True]
    assert pair.count_lost_sessions() == 0


@pytest.mark.parametrize("delay_s", [0.05, 0.4])
def test_session_moves_over_a_path_with_latency(delay_s: float) -> None:
    pair = DualStackPair()
    pair.delay_s = delay_s
    pair.run_for(20.0)
    assert pair.list_clear() == [True, True]
    assert pair.count_lost_sessions() == 0


def test_unreachable_trusted_addresses_delay_the_move_by_less_than_a_hold() -> None:
    pair = DualStackPair()
    unreachable = [endpoint(number) for number in range(77, 82)]
    for one, other in (pair.peers, pair.peers[::-1]):
        one.manager.set_direct(other.who.name, [pair.ipv6[other], *unreachable, other.at], pair.now)
    pair.run_for(HOLD_S / 2)
    assert pair.list_clear() == [True, True]


def test_rekeys_that_are_more_frequent_than_the_attempts_do_not_prevent_the_move() -> None:
    pair = DualStackPair(unreachable=[A_AT, B_AT])
    alice, bob = pair.peers
    pair.run_for(100.0)
    for number in range(10):
        alice.manager._tasks.set((Task.REKEY, bob.who.name), pair.now)
        pair.run_for(20.0)
        if number == 0:
            pair.unreachable.clear()
    assert pair.list_clear() == [True, True]


def test_attempt_does_not_closely_follow_a_rekey() -> None:
    """The responder would discard the rekey's session if its confirmation were lost."""
    pair = DualStackPair(("10.0.0.0/8", "192.0.2.0/24"))
    pair.run_for(40.0)
    alice, bob = pair.peers
    tasks, before = alice.manager._tasks, pair.list_sessions()[0]
    tasks.set((Task.REKEY, bob.who.name), pair.now)
    tasks.set((Task.TRY_TRUSTED, bob.who.name), pair.now + 0.1)
    pair.initiations.clear()
    pair.run_for(1.0)
    assert pair.list_sessions()[0] is not before
    assert pair.initiations == [pair.ipv6[bob]]


@pytest.mark.parametrize("first", [0, 1])
def test_session_moves_when_the_peers_start_to_trust_a_subnet(first: int) -> None:
    subnets = ["192.0.2.0/24"] * 2
    pair = DualStackPair(subnets)
    for index in (first, 1 - first):
        pair.run_for(10.0)
        assert pair.list_clear() == [False, False]
        subnets[index] = "10.0.0.0/8"
        pair.trust(subnets)
    pair.run_for(10.0)
    assert pair.list_clear() == [True, True]


def test_session_moves_to_a_trusted_address_that_is_announced_later() -> None:
    pair = DualStackPair()
    for one, other in (pair.peers, pair.peers[::-1]):
        one.manager.set_direct(other.who.name, [pair.ipv6[other]], pair.now)
    pair.run_for(10.0)
    assert pair.list_clear() == [False, False]
    for one, other in (pair.peers, pair.peers[::-1]):
        one.manager.set_direct(other.who.name, [pair.ipv6[other], other.at], pair.now)
    pair.run_for(10.0)
    assert pair.list_clear() == [True, True]


@pytest.mark.parametrize("outage_s", [4.0, 300.0])
def test_session_moves_when_the_trusted_network_recovers(outage_s: float) -> None:
    pair = DualStackPair(unreachable=[A_AT, B_AT])
    pair.run_for(outage_s)
    assert pair.list_clear() == [False, False]
    # Each peer backs off, because such an address may belong to another host at its own site.
    assert len([each for each in pair.initiations if not each.is_ipv6]) <= 2 * 10
    pair.unreachable.clear()
    pair.run_for(min(10 * outage_s, 130.0))
    assert pair.list_clear() == [True, True]
    assert pair.count_lost_sessions() == 0


def test_trusted_path_that_passes_only_handshakes_is_tried_less_and_less_often() -> None:
    pair = DualStackPair()
    pair.handshakes_only = {A_AT, B_AT}
    pair.run_for(200.0)
    attempts = pair.initiations.count(B_AT)
    pair.run_for(240.0)
    assert 0 < pair.initiations.count(B_AT) - attempts <= 6


@pytest.mark.parametrize("theirs", ["2001:db8::/32", "192.0.2.0/24"])
@pytest.mark.parametrize("step", [1, -1])
def test_session_stays_if_only_one_peer_trusts_the_other_address(theirs: str, step: int) -> None:
    pair = DualStackPair(("10.0.0.0/8", theirs)[::step])
    for _ in range(60):
        pair.run_for(5.0)
        assert all(session.remote.is_ipv6 for session in pair.list_sessions())
    assert pair.count_lost_sessions() == 0


def test_response_from_another_address_does_not_allow_unencrypted_frames() -> None:
    a, b = make_peers()
    trusted = TrustedSubnets([ipaddress.ip_network("10.0.0.0/8")])
    for peer in (a, b):
        peer.manager.use_trusted(trusted, 0.0)
    a.link(b, lead=True)
    b.link(a, lead=False)

    def offer(now: float) -> bytes:
        [(initiation, _)] = a.tick(now)
        offered = read_initiation(BOB, NETWORK_ID, initiation, bytes(32)).capabilities
        assert bool(offered & CLEAR_FRAMES) is (now == 0.0)
        b.receive(initiation, A_AT, now)
        [(response, _)] = b.sent()
        return response

    a.receive(offer(0.0), endpoint(77))
    assert not a.established(b)
    # The next INITIATION offers no unencrypted frames, so the response's source is irrelevant.
    a.receive(offer(1.0), endpoint(77), 1.0)
    state = a.manager.get_state(BOB.name)
    assert state is not None
    assert state.current is not None
    assert state.current.clear_with is None


def test_static_keys_of_departed_peers_are_not_kept() -> None:
    a, b = in_session()
    for number in range(10, 30):
        guest = Peer(identity(number), endpoint(number))
        b.link(guest, lead=False)
        b.manager.peer_unreachable(guest.who.name, gone=True, reason="left", now=0.0)
    assert set(b.manager._peer_table._by_static) == {a.who.static.public}
