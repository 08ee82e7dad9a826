"""Sessions rekey under traffic, expired keys are rejected, and no nonce is reused.

The tests run complete engines under virtual time, and intercept every `Session.seal` call.
"""

from collections.abc import Callable

import pytest

from meshnet.errors import DropReason
from meshnet.events import LinkLost, SessionEstablished, SessionLost, SessionRenewed
from meshnet.ids import Endpoint
from meshnet.testing import Cluster, Host
from meshnet.testing.emulator import Transport
from meshnet.wire.ciphers import AEGIS_128L_MAX_DATAGRAMS
from meshnet.wire.datagram import DatagramType
from meshnet.wire.key_lifetime import (
    DEFAULT_KEY_LIFETIME,
    REJECT_AFTER_S,
    REKEY_AFTER_S,
    KeyLifetime,
)
from meshnet.wire.link import KEYS_EXPIRED
from meshnet.wire.messages import TOKEN_BYTES, MessageType
from meshnet.wire.session import Session
from support.matrix import seeds
from support.samples import ethernet, mac
from support.scripted_peer import ScriptedPeer, create_engine

SEEDS = seeds(1, first=0)


@pytest.fixture(autouse=True)
def sealed(monkeypatch: pytest.MonkeyPatch) -> set[tuple[bytes, int]]:
    """Record every (key, counter) that is sealed with, and fail the test on reuse."""
    seen: set[tuple[bytes, int]] = set()
    seal = Session.seal

    def watched(session: Session, payload: bytes) -> bytes:
        use = (session.send_key, session.send_counter)
        assert use not in seen, "a counter was used twice under one key"
        seen.add(use)
        return seal(session, payload)

    monkeypatch.setattr(Session, "seal", watched)
    return seen


def in_session(cluster: Cluster, key_life: KeyLifetime = DEFAULT_KEY_LIFETIME) -> tuple[Host, Host]:
    a, b = (cluster.add(name, key_life=key_life) for name in "ab")
    b.connect(a)
    cluster.run_until(cluster.meshed, within_s=10)
    # Let each host learn the other's MAC address.
    a.send(ethernet(mac(2), mac(1)))
    b.send(ethernet(mac(1), mac(2)))
    cluster.run_for(1.0)
    a.frames.clear()
    b.frames.clear()
    return a, b


def get_session(host: Host, other: Host) -> Session:
    state = host.engine.parts.sessions.get_state(other.name)
    assert state is not None
    assert state.current is not None
    return state.current


def stream(
    cluster: Cluster, a: Host, b: Host, duration_s: float, interval_s: float = 0.02
) -> tuple[list[bytes], list[bytes]]:
    """Send numbered frames in both directions; return the frames that each host sent."""
    there, back = [], []
    for number in range(int(duration_s / interval_s)):
        there.append(ethernet(mac(2), mac(1), number.to_bytes(4, "big")))
        back.append(ethernet(mac(1), mac(2), number.to_bytes(4, "big")))
        a.send(there[-1])
        b.send(back[-1])
        cluster.run_for(interval_s)
    return there, back


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_rekey_under_traffic_loses_no_frames(seed: int) -> None:
    # Jitter reorders datagrams around each rekey.
    cluster = Cluster(seed=seed, jitter_s=0.03)
    a, b = in_session(cluster, key_life=KeyLifetime(3.0))
    there, back = stream(cluster, a, b, 20.0)
    cluster.run_for(1.0)
    assert sorted(b.frames) == there
    assert sorted(a.frames) == back
    for host in (a, b):
        assert len(host.events_of(SessionRenewed)) >= 5
        assert host.events_of(SessionLost) == []
        assert len(host.events_of(SessionEstablished)) == 1
        assert host.engine.counters.drops == {}


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_rekey_survives_loss_and_never_uses_expired_keys(
    seed: int, sealed: set[tuple[bytes, int]]
) -> None:
    cluster = Cluster(seed=seed, loss=0.3, jitter_s=0.05)
    life = KeyLifetime(12.0)
    a, b = in_session(cluster, key_life=life)
    before = len(sealed)
    for _ in range(100):
        stream(cluster, a, b, 1.0)
        for host, other in ((a, b), (b, a)):
            state = host.engine.parts.sessions.get_state(other.name)
            assert state is not None
            for session in state.sessions:
                assert cluster.now - session.created_at <= life.reject_after_s
    cluster.impair(loss=0.0)
    cluster.run_until(cluster.meshed, within_s=20)
    assert len(sealed) > before + 5000
    assert len(a.events_of(SessionRenewed)) >= 5
    assert DropReason.EXPIRED_KEY not in a.engine.counters.drops
    # Frame loss is roughly that of the underlay, and no higher.
    assert len(b.frames) > 0.6 * 5000


def test_idle_session_rekeys_at_the_default_age() -> None:
    cluster = Cluster()
    a, b = in_session(cluster)
    first = get_session(a, b)
    cluster.run_until(lambda: get_session(a, b) is not first, within_s=REKEY_AFTER_S + 6)
    assert cluster.now - first.created_at >= REKEY_AFTER_S
    cluster.run_for(1.0)
    assert get_session(a, b).send_key == get_session(b, a).receive_key
    # Only one end initiated the rekey, so there are two INITIATIONs in total.
    cluster.run_for(60.0)
    datagrams = [sent.data for sent in cluster.trace if sent.transport is Transport.UDP]
    initiations = [data for data in datagrams if data[0] == DatagramType.INITIATION]
    assert len(initiations) == 2


def test_other_end_rekeys_if_the_leaders_initiations_are_lost() -> None:
    cluster = Cluster()
    a, b = in_session(cluster)
    leader, other = sorted((a, b), key=lambda host: host.name)
    first = get_session(a, b)

    def drop_leader_initiations(source: Endpoint, _to: Endpoint, data: bytes) -> bool:
        return not (source == leader.address and data[0] == DatagramType.INITIATION)

    cluster.datagram_filter = drop_leader_initiations
    cluster.run_until(lambda: get_session(a, b) is not first, within_s=REKEY_AFTER_S + 20)
    cluster.run_for(0.1)
    assert other.events_of(SessionLost) == leader.events_of(SessionLost) == []
    assert leader.connection(other)["reason"] == ""


@pytest.mark.slow
def test_simultaneous_rekey_loses_no_frames() -> None:
    cluster = Cluster(seed=5, jitter_s=0.02)
    a, b = in_session(cluster)
    for _ in range(10):
        for host, other in ((a, b), (b, a)):
            manager = host.engine.parts.sessions
            state = manager.get_state(other.name)
            assert state is not None
            manager._rekeyer.rekey(state, cluster.now)
            host.drain()
        there, back = stream(cluster, a, b, 1.0, 0.005)
        cluster.run_for(0.1)
        assert sorted(b.frames) == there
        assert sorted(a.frames) == back
        a.frames.clear()
        b.frames.clear()
    assert a.events_of(SessionLost) == b.events_of(SessionLost) == []


def no_handshakes(_source: Endpoint, _to: Endpoint, data: bytes) -> bool:
    return data[0] == DatagramType.DATA


def test_failed_rekey_expires_the_session_and_handshakes_continue() -> None:
    cluster = Cluster()
    a, b = in_session(cluster)
    first = get_session(a, b)
    cluster.datagram_filter = no_handshakes
    cluster.run_until(lambda: bool(a.events_of(SessionLost)), within_s=REJECT_AFTER_S + 1)
    assert cluster.now - first.created_at == pytest.approx(REJECT_AFTER_S)
    [lost] = a.events_of(SessionLost)
    assert "expired" in lost.reason
    assert str(b.address) in lost.reason
    cluster.run_for(1.0)
    assert not a.peers
    assert not b.peers
    assert first.our_index not in a.engine.data_path.sessions.by_index
    a.send(ethernet(mac(2), mac(1)))
    assert a.engine.counters.drops[DropReason.NO_SESSION] == 1
    cluster.datagram_filter = lambda *_: True
    cluster.run_until(cluster.meshed, within_s=6.0)


@pytest.mark.parametrize("leap_s", [REKEY_AFTER_S, REJECT_AFTER_S, 86400.0])
def test_clock_jump_uses_no_expired_key_and_recovers(leap_s: float) -> None:
    cluster = Cluster()
    a, b = in_session(cluster)
    first = {get_session(a, b).send_key, get_session(b, a).send_key}
    cluster.clock.leap(leap_s)
    late = ethernet(mac(2), mac(1), b"late")
    a.send(late)
    cluster.run_until(
        lambda: cluster.meshed() and get_session(a, b).send_key not in first, within_s=40.0
    )
    expired = a.engine.counters.drops[DropReason.EXPIRED_KEY]
    if leap_s >= REJECT_AFTER_S:
        # The expired key is used neither to send nor to receive.
        assert expired >= 1
        assert late not in b.frames
    else:
        assert expired == 0
        assert late in b.frames


def test_restart_during_a_rekey_recovers() -> None:
    cluster = Cluster()
    a, b = in_session(cluster)
    held: list[Callable[[], None]] = []

    def hold_responses(source: Endpoint, _to: Endpoint, data: bytes) -> bool:
        if data[0] == DatagramType.RESPONSE:
            host = next(host for host in (a, b) if host.address != source)
            held.append(lambda: host.receive_datagram(data, source))
            return False
        return True

    cluster.datagram_filter = hold_responses
    cluster.run_until(lambda: bool(held), within_s=REKEY_AFTER_S + 6)
    b.restart()
    cluster.datagram_filter = lambda *_: True
    for deliver in held:
        deliver()
    cluster.run_until(cluster.meshed, within_s=3.0)
    a.send(ethernet(b"\xff" * 6, mac(1), b"after"))
    cluster.run_for(0.1)
    assert b.frames == [ethernet(b"\xff" * 6, mac(1), b"after")]


def test_half_spent_key_triggers_a_rekey() -> None:
    cluster = Cluster()
    a, b = in_session(cluster)
    first = get_session(a, b)
    assert first.cipher.max_datagrams == AEGIS_128L_MAX_DATAGRAMS
    first.send_counter = AEGIS_128L_MAX_DATAGRAMS // 2
    cluster.run_until(lambda: get_session(a, b) is not first, within_s=6.0)
    assert a.events_of(SessionLost) == []


def test_exhausted_key_seals_no_more_datagrams() -> None:
    cluster = Cluster()
    a, b = in_session(cluster)
    first = get_session(a, b)
    cluster.datagram_filter = no_handshakes
    first.send_counter = AEGIS_128L_MAX_DATAGRAMS - 1
    last, too_many = (ethernet(mac(2), mac(1), text) for text in (b"last", b"too many"))
    a.send(last)
    a.send(too_many)
    assert a.engine.counters.drops == {DropReason.EXPIRED_KEY: 1}
    cluster.run_for(0.1)
    assert b.frames == [last]


def test_links_rekey_and_stay_up() -> None:
    cluster = Cluster()
    a, b = in_session(cluster)
    keys: set[bytes] = set()
    for _ in range(8):
        for host in (a, b):
            [link] = host.engine.links
            assert link.protocol._send is not None
            keys.add(link.protocol._send.key)
        cluster.run_for(REKEY_AFTER_S / 2)
    assert len(keys) >= 6
    assert a.events_of(LinkLost) == b.events_of(LinkLost) == []


def test_link_closes_if_the_peer_never_rekeys() -> None:
    guest = ScriptedPeer(create_engine()).dial()
    started_at = guest.now
    while not guest.closed():
        guest.wait(1.0)
        # The guest is alive but never rekeys, because its clock stands still.
        if not guest.closed():
            guest.send_message(MessageType.PING, bytes(TOKEN_BYTES))
        assert guest.now < started_at + REJECT_AFTER_S + 2
    [lost] = [event for event in guest.events if isinstance(event, LinkLost)]
    assert lost.reason == KEYS_EXPIRED
    assert guest.now >= started_at + REJECT_AFTER_S
    assert guest.end.closed == []


@pytest.mark.slow
def test_relayed_sessions_rekey() -> None:
    cluster = Cluster(jitter_s=0.005)
    life = KeyLifetime(6.0)
    a, b, c = (cluster.add(name, key_life=life) for name in "abc")
    cluster.cut(a, c)
    a.connect(b)
    c.connect(b)
    cluster.run_until(cluster.meshed, within_s=10)
    a.send(ethernet(mac(3), mac(1)))
    c.send(ethernet(mac(1), mac(3)))
    cluster.run_for(1.0)
    a.frames.clear()
    c.frames.clear()
    sent = []
    for number in range(1000):
        sent.append(ethernet(mac(3), mac(1), number.to_bytes(4, "big")))
        a.send(sent[-1])
        cluster.run_for(0.03)
    assert get_session(a, c).remote == c.name
    assert sorted(c.frames) == sent
    assert len([e for e in a.events_of(SessionRenewed) if e.peer == c.name]) >= 3
