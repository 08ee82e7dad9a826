"""Fast-path negotiation, heartbeats and fallback between two peers."""

import contextlib
import copy
import os
import random
from collections.abc import Iterator

import pytest

from meshnet.core.counters import Counters
from meshnet.core.datapath.datapath import DataPath
from meshnet.core.fastpath.flows import FlowTable
from meshnet.core.fastpath.handover import FastPathHandover
from meshnet.core.fastpath.manager import HOLD_S, MAX_HOLD_S, FastPaths
from meshnet.core.switch.mac_owners import MacOwners
from meshnet.core.switch.switch import Switch
from meshnet.errors import DropReason
from meshnet.events import FastPathChanged
from meshnet.ids import Endpoint, PeerName
from meshnet.ports import EspKey
from meshnet.testing import MemoryFastPath
from meshnet.wire.cursor import MalformedError
from meshnet.wire.fast_path import (
    ESP_SECRET_BYTES,
    MIN_SPI,
    NO_COOKIE,
    FastPathEnd,
    Heartbeat,
    HeartbeatType,
    compute_heartbeat_mac,
)
from support.samples import ALICE, BOB, BROADCAST, CAROL, endpoint, ethernet, mac, rng, session_pair

BOB_MAC = mac(7)
IPV4_AND_UDP_BYTES = 28


class Peer:
    """One peer's data path, fast paths and fake kernel."""

    def __init__(
        self,
        name: PeerName,
        at: Endpoint,
        wire: dict[Endpoint, MemoryFastPath],
        vni: int = 5,
        *,
        can_seal: bool = False,
    ) -> None:
        self.owners = MacOwners(name)
        self.owners.reachable = {ALICE.name, BOB.name}
        self.data_path = DataPath(name, Switch(1376, self.owners), Counters())
        self.kernel = MemoryFastPath(wire, at, compute_heartbeat_mac(name), can_seal=can_seal)
        self.paths = self.data_path.receiver.fast_paths = FastPaths(
            name,
            self.data_path,
            vni=vni,
            port=at.port,
            can_seal=can_seal,
            any_port=self.kernel.any_port,
            rng=rng(name),
            now=0.0,
        )


class PeerPair:
    """Two peers on a virtual clock, whose datagrams are delivered instantly."""

    def __init__(self, *, clear: bool = True, vni: int = 5, can_seal: bool = False) -> None:
        ours, theirs = session_pair()
        self.wire: dict[Endpoint, MemoryFastPath] = {}
        self.now = 0.0
        self.parts_sent = self.parts_to_lose = 0
        self.path_mtu = 1500
        assert isinstance(theirs.remote, Endpoint)
        assert isinstance(ours.remote, Endpoint)
        self.a = Peer(ALICE.name, theirs.remote, self.wire, can_seal=can_seal)
        self.b = Peer(BOB.name, ours.remote, self.wire, vni, can_seal=can_seal)
        for peer, session in ((self.a, ours), (self.b, theirs)):
            session.clear_with = ours.remote if clear and peer is self.a else None
            if clear and peer is self.b:
                session.clear_with = theirs.remote
            session.expires_at = 1e9
            peer.data_path.add_session(session)
            peer.data_path.use_session(session)
            peer.owners.announce(BOB_MAC, BOB.name, 0)
        self.sessions = ours, theirs

    def close(self) -> None:
        for peer in (self.a, self.b):
            peer.kernel.close()

    def run_for(self, duration_s: float) -> None:
        """Drive both peers for ``duration_s`` seconds, as `FastPathIO` does."""
        end = self.now + duration_s
        while True:
            for _ in range(4):
                self._exchange()
            deadlines = [peer.paths.next_deadline() for peer in (self.a, self.b)]
            if min(deadlines) > end:
                break
            self.now = max(self.now, min(deadlines))
            for peer in (self.a, self.b):
                if peer.paths.next_deadline() <= self.now:
                    peer.paths.frames_offloaded = peer.kernel.frames_sent()
                    peer.paths.handle_timer(self.now)
        self.now = end

    def _exchange(self) -> None:
        for peer, other in ((self.a, self.b), (self.b, self.a)):
            diff = peer.paths.flows.take_diff()
            if diff is not None:
                peer.kernel.apply(diff)
            for frame in peer.paths.frames_to_inject():
                peer.kernel.inject(frame)
            peer.paths.receive_frames(peer.kernel.misses())
            sent = [
                (data, self.get_address(peer))
                for data, _ in peer.data_path.datagrams_to_send()
                if len(data) + IPV4_AND_UDP_BYTES <= self.path_mtu
            ]
            self.parts_sent += len(sent)
            lost = min(self.parts_to_lose, len(sent))
            self.parts_to_lose -= lost
            other.data_path.receive_datagrams(sent[lost:], self.now)

    def get_address(self, peer: Peer) -> Endpoint:
        return next(at for at, kernel in self.wire.items() if kernel is peer.kernel)

    def events(self) -> list[FastPathChanged]:
        return list(iter(self.a.paths.next_event, None))

    def is_offloaded(self) -> bool:
        """Return True if Alice's kernel forwards a frame to Bob's kernel."""
        frame = ethernet(BOB_MAC, mac(1))
        return self.a.kernel.send(frame) and frame in self.b.kernel.received


@pytest.fixture
def two() -> Iterator[PeerPair]:
    peers = PeerPair()
    yield peers
    peers.close()


def test_unencrypted_traffic_is_soon_offloaded(two: PeerPair) -> None:
    assert not two.a.kernel.send(ethernet(BOB_MAC, mac(1)))
    two.run_for(1.5)
    assert two.is_offloaded()
    assert not two.a.kernel.send(ethernet(BROADCAST, mac(1))), "the node floods broadcasts"
    assert (two.a.paths.is_up(BOB.name), two.a.paths.get_down_reason(BOB.name)) == (True, "")
    assert two.events() == [FastPathChanged(BOB.name, True, "")]


def test_failed_path_falls_back_within_a_second_and_recovers(two: PeerPair) -> None:
    two.run_for(2.0)
    for _ in range(3):
        two.b.kernel.is_cut = True
        failed_at = two.now
        while two.a.paths.is_up(BOB.name):
            two.a.kernel.send(ethernet(BOB_MAC, mac(1)))
            two.run_for(0.01)
        assert two.now - failed_at < 1.0
        assert "heartbeat" in two.a.paths.get_down_reason(BOB.name)
        assert not two.is_offloaded()
        two.run_for(20.0)
        two.b.kernel.is_cut = False
        two.run_for(5.0)
        assert two.is_offloaded()


@pytest.mark.parametrize("clear", [True, False])
def test_advice_names_esp_only_for_an_encrypted_tunnel(clear: bool) -> None:
    with contextlib.closing(PeerPair(clear=clear, can_seal=True)) as two:
        two.b.kernel.is_cut = True
        two.run_for(5.0)
        assert ("IP protocol 50" in two.a.paths.get_down_reason(BOB.name)) is not clear
        assert two.a.paths.get_fitting_mtus() == {}


@pytest.mark.parametrize(
    ("path_mtu", "fitting"), [(1500, None), (1467, None), (1460, 1369), (1450, 1359), (1300, 1209)]
)
def test_small_path_mtu_is_measured_exactly(path_mtu: int, fitting: int | None) -> None:
    with contextlib.closing(PeerPair(clear=False, can_seal=True)) as two:
        two.b.kernel.is_cut, two.path_mtu = True, path_mtu
        for _ in range(400):
            two.run_for(0.1)
            two.sessions[0].last_received_at = two.now  # Other traffic rules out an outage.
            two.a.data_path.pmtud.handle_timer(two.now)
        assert two.a.paths.get_fitting_mtus().get(BOB.name) == fitting
        reason = two.a.paths.get_down_reason(BOB.name)
        assert ("IP protocol 50" in reason) is (fitting is None)
        assert (f"--mtu {fitting}" in reason) is (fitting in (1359, 1369))

        two.b.kernel.is_cut = False
        two.run_for(10.0)
        assert two.a.paths.get_fitting_mtus() == {}


def test_idle_path_sends_few_heartbeats(two: PeerPair) -> None:
    two.run_for(5.0)
    before = two.a.kernel.frames_sent()
    two.run_for(60.0)
    assert two.a.kernel.frames_sent() - before <= 2 * 60 / 5 + 2


def test_moderate_loss_does_not_fail_the_path(two: PeerPair) -> None:
    two.run_for(2.0)
    draw = rng("loss")
    for _ in range(3000):
        two.a.kernel.is_cut = draw(1)[0] < 26  # One in ten.
        two.a.kernel.send(ethernet(BOB_MAC, mac(1)))
        two.run_for(0.01)
    assert two.events() == [FastPathChanged(BOB.name, True, "")]


def test_encrypted_frames_are_not_offloaded_without_esp() -> None:
    two = PeerPair(clear=False)
    two.run_for(5.0)
    assert "--trusted-subnets" in two.a.paths.get_down_reason(BOB.name)
    assert not two.a.kernel.send(ethernet(BOB_MAC, mac(1)))
    assert two.a.kernel.frames_sent() == 0
    two.close()


def test_encrypted_frames_are_offloaded_if_both_kernels_have_esp() -> None:
    two = PeerPair(clear=False, can_seal=True)
    two.run_for(2.0)
    assert two.is_offloaded()
    keys = [peer.kernel.seals for peer in (two.a, two.b)]
    assert [seal.inbound for seal in keys[0].values()] == [s.outbound for s in keys[1].values()]
    # An unencrypted frame from a host that must use ESP is dropped.
    unencrypted = ethernet(BOB_MAC, mac(1), b"unencrypted")
    two.b.kernel._receive(unencrypted, two.get_address(two.a), None)
    assert unencrypted not in two.b.kernel.received
    two.close()


def test_new_sessions_replace_esp_keys_without_interruption() -> None:
    two = PeerPair(clear=False, can_seal=True)
    two.run_for(2.0)
    before = two.a.kernel.seals
    for number in range(1, 4):
        for session in two.sessions:
            session.created_at = 100.0 * number
        for _ in range(100):
            assert two.is_offloaded()
            two.run_for(0.01)
        now = two.a.kernel.seals
        assert now.keys() == before.keys()
        assert not {key for seal in now.values() for key in seal} & {
            key for seal in before.values() for key in seal if isinstance(key, EspKey)
        }
        before = now
    assert two.events() == [FastPathChanged(BOB.name, True, "")]
    two.close()


def test_new_esp_key_is_advertised_only_once_the_kernel_has_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    two = PeerPair(clear=False, can_seal=True)
    two.run_for(2.0)
    for session in two.sessions:
        session.created_at = 100.0
    for is_kernel_busy in (True, False):
        with monkeypatch.context() as patch:
            if is_kernel_busy:
                patch.setattr(two.b.paths.flows, "take_diff", lambda: None)
            for _ in range(50):
                assert two.is_offloaded()
                two.b.kernel.received.clear()
                two.run_for(0.01)
    two.close()


def test_vni_mismatch_prevents_a_tunnel() -> None:
    two = PeerPair(vni=6)
    two.run_for(5.0)
    assert two.a.paths.get_down_reason(BOB.name) == "VNI 6 there, 5 here"
    assert two.a.kernel.frames_sent() == 0
    two.close()


def test_tunnel_to_a_stopped_peer_is_closed(two: PeerPair) -> None:
    two.run_for(2.0)
    two.b.paths.stop(two.now)
    two.b.data_path.receiver.fast_paths = None
    two._exchange()
    two._exchange()
    assert not two.a.kernel.send(ethernet(BOB_MAC, mac(1)))
    assert "disabled" in two.a.paths.get_down_reason(BOB.name)


def test_untrusted_peer_gets_no_unencrypted_frames(two: PeerPair) -> None:
    two.run_for(2.0)
    assert two.is_offloaded()
    two.sessions[0].clear_with = None
    two.run_for(0.3)
    assert not two.a.kernel.send(ethernet(BOB_MAC, mac(1)))


def test_kernel_failure_falls_back_until_recovery(two: PeerPair) -> None:
    two.run_for(2.0)
    two.a.kernel.lose()
    two.a.paths.fail("a reason", two.now)
    assert two.a.paths.get_down_reason(BOB.name) == "a reason"
    two.run_for(60.0)
    assert not two.a.paths.is_up(BOB.name)
    two.a.kernel.renew()
    two.a.paths.recover(two.now, can_seal=False, any_port=True)
    two.run_for(3.0)
    assert two.is_offloaded()


@pytest.mark.parametrize("parts_lost", range(4))
def test_reset_kernel_gets_a_new_esp_key(parts_lost: int) -> None:
    """Its sequence numbers restart at 1, so with the old key its packets would look replayed."""
    two = PeerPair(clear=False, can_seal=True)
    two.run_for(2.0)
    for _ in range(1000):
        two.a.kernel.send(ethernet(BOB_MAC, mac(2)))
    two.parts_to_lose = parts_lost
    two.a.kernel.lose()
    two.a.paths.fail("a reason", two.now)
    two.run_for(1.0)
    two.a.kernel.renew()
    two.a.paths.recover(two.now, can_seal=True, any_port=True)
    two.run_for(5.0)
    assert two.is_offloaded()
    assert two.b.paths.is_up(ALICE.name)
    keys = two.a.kernel.seals
    two.run_for(30.0)
    assert two.a.kernel.seals == keys, "neither end keeps rekeying"
    two.close()


def test_repeated_resets_do_not_each_get_a_new_key() -> None:
    two = PeerPair(clear=False, can_seal=True)
    two.run_for(2.0)
    keys = set()
    for _ in range(100):
        end = FastPathEnd(5, 0, os.urandom(8), NO_COOKIE, wants_reply=True)
        two.a.paths.receive(BOB.name, end.pack(), two.now)
        keys.add(two.a.paths._paths[BOB.name].ours.key)
        two.now += 0.01
    assert len(keys) <= 10
    two.close()


def test_unsolicited_heartbeats_are_ignored(two: PeerPair) -> None:
    two.run_for(0.2)
    forged = [
        Heartbeat(NO_COOKIE, kind, number).build_frame(BOB.name, ALICE.name, 1394)
        for kind in HeartbeatType
        for number in range(4)
    ]
    two.a.paths.receive_frames(
        [*forged, b"", b"short", ethernet(compute_heartbeat_mac(ALICE.name), mac(1))]
    )
    assert two.a.paths.frames_to_inject() == []


def test_malformed_advertisement_is_dropped() -> None:
    two = PeerPair()
    good = FastPathEnd(5, 6784, bytes(8), bytes(8)).pack()
    for body in (good[:-1], good[:1] + bytes(4) + good[5:], good[:5] + b"\0\x35" + good[7:]):
        assert two.a.paths.receive(BOB.name, body, 0.0) is DropReason.MALFORMED_PART
    # An unknown encapsulation counts as none, and trailing fields are skipped.
    assert two.a.paths.receive(BOB.name, b"\7" + good[1:] + b"more", 0.0) is None
    assert not two.a.paths.is_up(BOB.name)
    two.close()


def test_revoked_trust_stops_unencrypted_frames_immediately(two: PeerPair) -> None:
    two.run_for(2.1)
    two.sessions[0].clear_with = None
    two.a.paths.schedule_check(two.now)
    two.run_for(0.0)
    assert not two.a.kernel.send(ethernet(BOB_MAC, mac(1)))


def test_endpoint_changes_are_rate_limited(two: PeerPair) -> None:
    two.run_for(2.0)
    opened = 0
    for number in range(100):
        end = FastPathEnd(5, 2000 + number % 2, bytes(8), bytes(8)).pack()
        assert two.a.paths.receive(BOB.name, end, two.now) is None
        diff = two.a.paths.flows.take_diff()
        opened += diff is not None and len(diff.opened)
        two.now += 0.01
    assert opened <= 3


def test_unanswered_heartbeats_start_session_failure_detection(two: PeerPair) -> None:
    two.run_for(3.0)
    two.a.data_path.transmitter.unanswered.clear()
    for _ in range(100):
        two.a.kernel.send(ethernet(BOB_MAC, mac(1)))
        two.run_for(0.01)
    assert two.a.data_path.transmitter.unanswered == [], "heartbeats are still answered"
    two.b.kernel.is_cut = True
    since = two.now
    while not two.a.data_path.transmitter.unanswered:
        two.a.kernel.send(ethernet(BOB_MAC, mac(1)))
        two.run_for(0.01)
    assert two.now - since < 0.5
    assert two.a.paths.is_up(BOB.name)


def test_fixed_port_kernel_has_no_tunnel_to_other_ports(two: PeerPair) -> None:
    two.a.paths._kernel.any_port = False
    two.a.paths._kernel.port += 1
    two.run_for(5.0)
    assert f"port {two.a.paths._kernel.port}" in two.a.paths.get_down_reason(BOB.name)
    assert "--fastpath-port" in two.a.paths.get_down_reason(BOB.name)


def test_unvalidated_address_gets_no_tunnel() -> None:
    """The address may be spoofed, and a tunnel would force ESP on all traffic to its owner."""
    two = PeerPair(clear=False, can_seal=True)
    esp = EspKey(1000, bytes(36))
    for _ in range(20):
        end = FastPathEnd(5, 51820, bytes(8), os.urandom(8), esp, wants_reply=True)
        assert two.a.paths.receive(BOB.name, end.pack(), two.now) is None
        two.a.paths.handle_timer(two.now)
        diff = two.a.paths.flows.take_diff()
        assert diff is None or not diff.opened
        assert diff is None or not any(seal and seal.outbound for seal in diff.seals.values())
        two.now += 0.3
    two.close()


def test_advertisement_is_retransmitted_only_until_acknowledged(two: PeerPair) -> None:
    two.parts_to_lose = 5
    two.run_for(10.0)
    assert two.is_offloaded()
    sent = two.parts_sent
    assert sent < 12
    two.run_for(100.0)
    assert two.parts_sent == sent


@pytest.mark.parametrize("seed", range(20))
def test_path_recovers_after_repeated_trust_changes(seed: int) -> None:
    two, draw = PeerPair(can_seal=True), random.Random(seed)
    agreed = [session.clear_with for session in two.sessions]
    for clear in (False, True, False, True):
        two.run_for(draw.uniform(0.0, 0.8))
        for peer, session, where in zip((two.a, two.b), two.sessions, agreed, strict=True):
            session.clear_with = where if clear else None
            peer.paths.schedule_check(two.now)
    two.run_for(20.0)
    assert two.is_offloaded()
    two.close()


def test_peers_sharing_an_address_have_no_tunnel(two: PeerPair) -> None:
    """Traffic from that address could come from either peer."""
    two.run_for(2.0)
    assert two.is_offloaded()
    other, _ = session_pair()
    other.peer = CAROL.name
    remote = two.sessions[0].remote
    assert isinstance(remote, Endpoint)
    other.remote = other.clear_with = remote
    other.our_index += 1
    other.expires_at = 1e9
    two.a.data_path.add_session(other)
    two.a.data_path.use_session(other)
    two.run_for(1.0)
    assert not two.a.kernel.send(ethernet(BOB_MAC, mac(1)))
    assert remote.host in two.a.paths.get_down_reason(BOB.name)


def test_late_reply_from_a_previous_endpoint_is_ignored(two: PeerPair) -> None:
    two.run_for(2.0)
    path = two.a.paths._paths[BOB.name]
    number = path.health._number
    end = FastPathEnd(5, 7000, path.theirs.cookie if path.theirs else b"", path.ours.cookie)
    two.a.paths.receive(BOB.name, end.pack(), two.now)
    late = Heartbeat(path.ours.cookie, HeartbeatType.REPLY, number)
    two.a.paths.receive_frames([late.build_frame(BOB.name, ALICE.name, 60)] * 3)
    assert not two.a.paths.is_up(BOB.name)


def test_peer_address_changes_are_rate_limited() -> None:
    two = PeerPair(clear=False, can_seal=True)
    sealed = 0
    for number in range(100):
        two.sessions[0].remote = endpoint(1 + number)
        two.a.paths.receive(BOB.name, FastPathEnd(5, 0, bytes(8), bytes(8)).pack(), two.now)
        diff = two.a.paths.flows.take_diff()
        sealed += diff is not None and sum(seal is not None for seal in diff.seals.values())
        two.now += 0.01
    assert sealed <= 3
    two.close()


def test_advertisement_with_another_services_port_is_rejected() -> None:
    with pytest.raises(MalformedError, match="port 53"):
        FastPathEnd.parse(FastPathEnd(5, 53, bytes(8), bytes(8)).pack())


def test_hold_request_is_retransmitted_and_keeps_both_directions(two: PeerPair) -> None:
    two.run_for(2.0)
    two.parts_to_lose = 3
    [held] = two.b.paths.hand_over(two.now)
    two.run_for(5.0)
    assert not two.b.paths.is_awaiting_peers
    assert two.b.kernel.flows.keys() == set(held.macs)
    assert two.is_offloaded()


def test_unencrypted_hold_ends_when_the_trusted_subnets_change(two: PeerPair) -> None:
    two.run_for(2.0)
    two.b.paths.hand_over(two.now)
    two.run_for(1.0)
    two.a.paths.schedule_check(two.now)
    two.run_for(0.0)
    assert not two.a.kernel.send(ethernet(BOB_MAC, mac(1)))


@pytest.mark.parametrize("is_at_other_address", [True, False])
def test_unencrypted_hold_outlasts_an_encrypted_session_only_at_another_address(
    is_at_other_address: bool,
) -> None:
    with contextlib.closing(PeerPair(can_seal=True)) as two:
        two.run_for(2.0)
        two.b.paths.hand_over(two.now)
        two.run_for(1.0)
        session, _ = session_pair()
        session.expires_at = 1e9
        if is_at_other_address:
            session.remote = Endpoint("2001:db8::2", 6783)
        two.a.data_path.add_session(session)
        two.a.data_path.use_session(session)
        two.run_for(2.0)
        assert two.is_offloaded() == is_at_other_address


@pytest.mark.parametrize("can_seal", [True, False])
@pytest.mark.parametrize("is_encrypted", [True, False])
def test_unencrypted_hold_ends_when_the_peer_advertises_esp(can_seal, is_encrypted) -> None:
    """A 0.3 peer closes its end of the tunnel as soon as it has an encrypted session."""
    with contextlib.closing(PeerPair(can_seal=can_seal)) as two:
        two.run_for(2.0)
        two.b.paths.hand_over(two.now)
        two.run_for(1.0)
        session, _ = session_pair()
        session.expires_at, session.remote = 1e9, Endpoint("2001:db8::2", 6783)
        two.a.data_path.add_session(session)
        two.a.data_path.use_session(session)
        key = EspKey(MIN_SPI, bytes(ESP_SECRET_BYTES)) if is_encrypted else None
        offer = FastPathEnd(5, two.get_address(two.b).port, b"c" * 8, NO_COOKIE, key)
        assert two.a.paths.receive(BOB.name, offer.pack(), two.now) is None
        two.run_for(0.0)
        assert two.a.kernel.send(ethernet(BOB_MAC, mac(1))) != is_encrypted


def test_hold_requests_an_on_demand_session(two: PeerPair) -> None:
    two.run_for(2.0)
    two.b.paths.hand_over(two.now)
    two.run_for(0.1)
    sessions = two.a.data_path.sessions
    sessions.on_demand = True
    sessions.stop_using(two.sessions[0])
    two.run_for(1.0)
    assert BOB.name in sessions.requested


def request_hold(two: PeerPair) -> None:
    """Send Bob's hold request to Alice, although Bob does not stop."""
    request = FastPathEnd(5, 0, NO_COOKIE, NO_COOKIE, is_hold=True)
    assert two.a.paths.receive(BOB.name, request.pack(), two.now) is None


def test_repeated_hold_request_neither_extends_the_hold_nor_causes_work(two: PeerPair) -> None:
    two.run_for(2.0)
    two.b.paths.hand_over(two.now)
    two.run_for(HOLD_S - 1)
    request_hold(two)
    assert not two.a.paths.flows.has_pending
    two.run_for(2.0)
    assert not two.is_offloaded()


def test_hold_ends_although_each_new_session_requests_it(two: PeerPair) -> None:
    two.run_for(2.0)
    two.b.paths.hand_over(two.now)
    for _ in range(round(MAX_HOLD_S / 10)):
        two.run_for(9.0)
        assert two.is_offloaded()
        sessions = two.a.data_path.sessions.by_peer
        sessions[BOB.name] = copy.copy(sessions[BOB.name])
        request_hold(two)
        two.run_for(1.0)
    two.run_for(1.0)
    assert not two.is_offloaded()


def test_held_tunnel_does_not_regain_a_mac_address_that_has_moved() -> None:
    flows = FlowTable()
    flows.set_owner(BOB_MAC, BOB.name)
    flows.hold(BOB.name, endpoint(2), ())
    flows.set_owner(BOB_MAC, CAROL.name)
    flows.forget(BOB_MAC)
    flows.take_diff()
    assert not flows.installed


def test_repeated_holds_do_not_accumulate_mac_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshnet.core.fastpath.flows.MAX_HELD_MACS", 4)
    flows = FlowTable()
    for number in range(1, 10):
        flows.set_owner(mac(number), BOB.name)
        flows.hold(BOB.name, endpoint(2), ())
        flows.forget(mac(number))
    flows.take_diff()
    assert len(flows) == 4


def test_unencrypted_tunnel_is_not_held_once_the_session_requires_encryption(two: PeerPair) -> None:
    """The request arrives after a reload of the trusted subnets, but before the next poll."""
    two.run_for(2.0)
    two.sessions[0].clear_with = None
    two.a.paths.schedule_check(two.now)
    request_hold(two)
    two.run_for(0.0)
    assert not two.a.kernel.send(ethernet(BOB_MAC, mac(1)))


@pytest.mark.parametrize(("outage_s", "is_kept"), [(0.8, True), (6.0, False)])
def test_tunnel_leaves_its_held_address_only_after_a_failed_retry(two, outage_s, is_kept):
    two.run_for(2.0)
    request_hold(two)
    session = two.a.data_path.sessions.by_peer[BOB.name] = copy.copy(two.sessions[0])
    session.remote = session.clear_with = endpoint(99)
    two.run_for(HOLD_S)
    assert two.a.paths.is_up(BOB.name)
    two.b.kernel.is_cut, end = True, two.now + outage_s
    while two.now < end or two.a.paths.is_up(BOB.name):
        two.a.kernel.send(ethernet(BOB_MAC, mac(1)))
        two.run_for(0.01)
    assert (two.a.kernel.flows[BOB_MAC].comes_by == two.get_address(two.b)) == is_kept


def test_new_source_address_repeats_the_flows_and_survives_a_takeover() -> None:
    table, at = FlowTable(), Endpoint("192.0.2.2", 6784)
    table.hold(BOB.name, at, [BOB_MAC])
    table.open_tunnel(CAROL.name, Endpoint("192.0.2.3", 6784), mac(3))
    table.take_diff()
    table.set_source(at.host, "192.0.2.100")
    diff = table.take_diff()
    assert (list(diff.flows), diff.sources) == ([BOB_MAC], {at.host: "192.0.2.100"})

    encoded = FastPathHandover("odp", table.reduce_to_held()).to_json()
    assert FlowTable().adopt(FastPathHandover.from_json(encoded).tunnels).sources == diff.sources
