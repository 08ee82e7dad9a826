"""Frames are unencrypted only if both ends trust each other's address."""

import ipaddress

import pytest

from meshnet.core.sessions.prober import KEEPALIVE_LATE_FALLBACK_S, KEEPALIVE_S
from meshnet.errors import DropReason
from meshnet.events import SessionLost
from meshnet.ids import Endpoint, Network
from meshnet.testing import Cluster, Host
from meshnet.wire.datagram import HEADER, DatagramType, PartType, pack_part
from meshnet.wire.key_lifetime import KeyLifetime
from meshnet.wire.session import Session
from support.samples import endpoint, ethernet, mac

ALL = (ipaddress.ip_network("10.0.0.0/16"),)
NONE: tuple[Network, ...] = ()
MARKER = bytes(range(100, 132))
FRAME = ethernet(mac(2), mac(1), MARKER)


def pair(
    cluster: Cluster, ours: tuple[Network, ...], theirs: tuple[Network, ...], life: float = 120.0
) -> tuple[Host, Host]:
    a = cluster.add("a", trusted_subnets=ours, key_life=KeyLifetime(life))
    b = cluster.add("b", trusted_subnets=theirs, key_life=KeyLifetime(life))
    b.connect(a)
    cluster.run_until(cluster.meshed, within_s=5.0)
    exchange(cluster, a, b)
    return a, b


def exchange(cluster: Cluster, a: Host, b: Host) -> None:
    """Let each host learn the other's MAC address, then clear the recorded traffic."""
    b.send(ethernet(b"\xff" * 6, mac(2)))
    a.send(ethernet(b"\xff" * 6, mac(1)))
    cluster.run_for(0.5)
    for host in (a, b):
        host.frames.clear()
    cluster.trace.clear()


def get_session(host: Host, other: Host) -> Session:
    found = host.engine.parts.sessions.get_state(other.name)
    assert found is not None
    assert found.current is not None
    return found.current


def saw_plaintext(cluster: Cluster) -> bool:
    return any(MARKER in sent.data for sent in cluster.trace)


def test_mutual_trust_sends_and_reports_unencrypted_frames() -> None:
    cluster = Cluster()
    a, b = pair(cluster, ALL, ALL)
    a.send(FRAME)
    cluster.run_for(0.1)
    assert b.frames == [FRAME]
    assert saw_plaintext(cluster)
    for host, other in ((a, b), (b, a)):
        row = host.connection(other)
        assert (row["encrypted"], row["cipher"], row["state"]) == (False, "none", "established")
    # Probes and other control traffic stay encrypted.
    cluster.trace.clear()
    cluster.run_for(30.0)
    assert {sent.data[0] for sent in cluster.trace if len(sent.to) < 20} >= {DatagramType.DATA}
    assert not any(sent.data[0] == DatagramType.CLEAR_DATA for sent in cluster.trace)


@pytest.mark.parametrize(("ours", "theirs"), [(ALL, NONE), (NONE, ALL), (NONE, NONE)])
def test_frames_are_encrypted_unless_both_ends_trust(
    ours: tuple[Network, ...], theirs: tuple[Network, ...]
) -> None:
    cluster = Cluster()
    a, b = pair(cluster, ours, theirs)
    for source, other, frame in (
        (a, b, FRAME),
        (b, a, ethernet(mac(1), mac(2), MARKER)),
    ):
        source.send(frame)
        cluster.run_for(0.1)
        assert other.frames == [frame]
        assert source.connection(other)["encrypted"]
    assert not saw_plaintext(cluster)


def test_address_outside_the_trusted_subnets_is_encrypted() -> None:
    cluster = Cluster()
    one_host = (ipaddress.ip_network("10.0.0.1/32"),)
    a, b = pair(cluster, ALL, one_host)  # Trusts a's address.
    c = cluster.add("c", trusted_subnets=ALL)
    c.connect(b)
    cluster.run_until(cluster.meshed, within_s=5.0)
    assert not b.connection(a)["encrypted"]
    assert b.connection(c)["encrypted"]
    assert not a.connection(c)["encrypted"]


def test_relayed_frames_are_always_encrypted() -> None:
    cluster = Cluster()
    a, b, c = (cluster.add(name, trusted_subnets=ALL) for name in "abc")
    cluster.cut(a, c)
    a.connect(b)
    c.connect(b)
    cluster.run_until(cluster.meshed, within_s=5.0)
    assert get_session(a, c).remote == c.name
    exchange(cluster, a, c)
    a.send(FRAME)
    cluster.run_for(0.1)
    assert c.frames == [FRAME]
    assert not saw_plaintext(cluster)
    [row] = [r for r in a.engine.reports.connections() if r["peer"] == str(c.name)]
    assert (row["path"], row["encrypted"]) == ("relay", True)


def test_rekey_loses_no_unencrypted_frames() -> None:
    cluster = Cluster(jitter_s=0.03)
    a, b = pair(cluster, ALL, ALL, life=2.0)
    keys, sent = set(), []
    for number in range(600):
        sent.append(ethernet(mac(2), mac(1), number.to_bytes(4, "big")))
        a.send(sent[-1])
        cluster.run_for(0.02)
        keys.add(get_session(a, b).send_key)
    cluster.run_for(0.5)
    assert sorted(b.frames) == sent
    assert len(keys) >= 4
    assert a.events_of(SessionLost) == []


@pytest.mark.parametrize("who", ["a", "b"])
def test_trust_can_be_revoked_and_granted_at_run_time(who: str) -> None:
    cluster = Cluster()
    a, b = pair(cluster, ALL, ALL)
    changed = a if who == "a" else b
    changed.engine.set_trusted_subnets(NONE, cluster.now)
    changed.drain()
    if changed is a:
        # Nothing leaves unencrypted from this moment on, even before renegotiation.
        a.send(FRAME)
        assert not saw_plaintext(cluster)
    cluster.run_for(1.0)
    cluster.trace.clear()
    a.send(FRAME)
    cluster.run_for(0.1)
    assert FRAME in b.frames
    assert not saw_plaintext(cluster)
    assert a.connection(b)["encrypted"]
    assert b.connection(a)["encrypted"]
    changed.engine.set_trusted_subnets(ALL, cluster.now)
    changed.drain()
    cluster.run_for(1.0)
    a.send(FRAME)
    cluster.run_for(0.1)
    assert saw_plaintext(cluster)
    assert not b.connection(a)["encrypted"]
    assert a.events_of(SessionLost) == b.events_of(SessionLost) == []


@pytest.mark.parametrize("who", ["a", "b"])
@pytest.mark.parametrize("moment_ms", range(0, 20, 2))
def test_trust_revoked_during_a_handshake_takes_effect(who: str, moment_ms: int) -> None:
    cluster = Cluster(delay_s=0.002)
    a, b = cluster.add("a", trusted_subnets=ALL), cluster.add("b", trusted_subnets=ALL)
    b.connect(a)
    cluster.run_for(moment_ms / 1000)
    changed = a if who == "a" else b
    changed.engine.set_trusted_subnets(NONE, cluster.now)
    changed.drain()
    cluster.run_until(cluster.meshed, within_s=2.0)
    cluster.run_for(1.0)
    cluster.trace.clear()
    for source, other, frame in ((a, b, FRAME), (b, a, ethernet(mac(1), mac(2), MARKER))):
        source.send(frame)
        cluster.run_for(0.1)
        assert frame in other.frames
        assert source.connection(other)["encrypted"]
    assert not saw_plaintext(cluster)


# Rejected datagrams.


def build_unencrypted(session: Session, counter: int, parts: bytes) -> bytes:
    header = HEADER.pack(DatagramType.CLEAR_DATA, 0, 0, session.our_index, counter)
    return header + parts


FRAME_PART = pack_part(PartType.FRAME, FRAME)


def test_unencrypted_frames_on_an_encrypted_session_are_dropped() -> None:
    cluster = Cluster()
    a, b = pair(cluster, NONE, ALL)
    b.receive_datagram(build_unencrypted(get_session(b, a), 0, FRAME_PART), a.address)
    assert b.frames == []
    assert b.engine.counters.drops == {DropReason.UNTRUSTED: 1}


def test_unencrypted_frames_from_another_address_or_port_are_dropped() -> None:
    cluster = Cluster()
    a, b = pair(cluster, ALL, ALL)
    for source in (endpoint(66), Endpoint(a.address.host, a.address.port + 1)):
        b.receive_datagram(build_unencrypted(get_session(b, a), 7, FRAME_PART), source)
    assert b.frames == []
    assert b.engine.counters.drops == {DropReason.UNTRUSTED: 2}


def test_replayed_unencrypted_frame_is_dropped() -> None:
    cluster = Cluster()
    a, b = pair(cluster, ALL, ALL)
    replayed = build_unencrypted(get_session(b, a), 7, FRAME_PART)
    for _ in range(3):
        b.receive_datagram(replayed, a.address)
    assert b.frames == [FRAME]
    assert b.engine.counters.drops == {DropReason.REPLAYED: 2}


def test_forged_unencrypted_counter_does_not_block_encrypted_traffic() -> None:
    cluster = Cluster()
    a, b = pair(cluster, ALL, ALL)
    b.receive_datagram(build_unencrypted(get_session(b, a), 2**64 - 1, FRAME_PART), a.address)
    cluster.run_for(30.0)
    assert b.engine.counters.drops == {}
    assert cluster.meshed()


@pytest.mark.parametrize("kind", [PartType.PROBE, PartType.PROBE_ACK, PartType.RELAY])
def test_control_parts_must_be_encrypted(kind: PartType) -> None:
    cluster = Cluster()
    a, b = pair(cluster, ALL, ALL)
    b.receive_datagram(
        build_unencrypted(get_session(b, a), 7, pack_part(kind, bytes(8))), a.address
    )
    assert b.engine.counters.drops == {DropReason.UNTRUSTED: 1}
    assert list(b.engine.datagrams_to_send()) == []


def test_roamed_peer_is_encrypted_until_renegotiated() -> None:
    cluster = Cluster()
    a, b = pair(cluster, ALL, ALL)
    former = a.address
    cluster.move(a, endpoint(77), noticed=True)  # Its encrypted probes reveal its new address.
    cluster.run_until(lambda: get_session(b, a).remote == endpoint(77), within_s=0.1)
    cluster.trace.clear()
    b.send(ethernet(mac(1), mac(2), MARKER))
    assert not saw_plaintext(cluster)
    cluster.run_for(KEEPALIVE_S + KEEPALIVE_LATE_FALLBACK_S + 1.0)
    assert get_session(b, a).clear_with == endpoint(77) != former
    assert not b.connection(endpoint(77))["encrypted"]


def test_roamed_peers_frames_are_accepted_again_quickly() -> None:
    """The roamed peer does not know that its unencrypted frames are being dropped."""
    cluster = Cluster()
    a, b = pair(cluster, ALL, ALL)
    cluster.move(b, endpoint(77), noticed=True)
    missed = 0
    while missed < 1000:
        b.send(ethernet(mac(1), mac(2), MARKER))
        cluster.run_for(0.01)
        if a.frames:
            break
        missed += 1
    assert missed < 30


def test_explain_says_that_the_peer_does_not_trust_us() -> None:
    a, b = pair(Cluster(), ALL, NONE)
    [mine], [theirs] = (
        host.engine.reports.explain(other.name, host.cluster.now)["causes"]
        for host, other in ((a, b), (b, a))
    )
    assert "--trusted-subnets" in mine["text"]
    assert "trust" not in theirs["text"]


class MovedRoute:
    """Device pins whose route has moved unnoticed, so that only `pin` detects it."""

    is_noticed = False

    def permits(self, remote):
        return not self.is_noticed

    def pin(self, remote):
        self.is_noticed = True
        return False


@pytest.mark.parametrize("who", ["a", "b"])
def test_session_on_an_unpinned_device_is_encrypted(who):
    cluster = Cluster()
    a, b = cluster.add("a", trusted_subnets=ALL), cluster.add("b", trusted_subnets=ALL)
    moved, other = (a, b) if who == "a" else (b, a)
    moved.engine.set_trusted_subnets(ALL, cluster.now, MovedRoute())
    b.connect(a)
    for _ in range(1000):
        moved.send(ethernet(b"\xff" * 6, mac(9), MARKER))
        cluster.run_for(0.002)
    assert not saw_plaintext(cluster)
    other.send(FRAME)
    cluster.run_for(0.1)
    assert FRAME in moved.frames
    assert other.frames
    assert not saw_plaintext(cluster)
    causes = moved.engine.reports.explain(other.name, cluster.now)["causes"]
    assert any("device" in each["text"] for each in causes)


@pytest.mark.parametrize("who", ["a", "b"])
@pytest.mark.parametrize("moment_ms", range(0, 20, 2))
def test_trust_granted_during_a_handshake_takes_effect(who, moment_ms):
    cluster = Cluster(delay_s=0.002)
    a, b = (cluster.add(name, trusted_subnets=NONE if name == who else ALL) for name in "ab")
    b.connect(a)
    cluster.run_for(moment_ms / 1000)
    changed = a if who == "a" else b
    changed.engine.set_trusted_subnets(ALL, cluster.now)
    changed.drain()
    cluster.run_for(2.0)
    assert not a.connection(b)["encrypted"]
    assert not b.connection(a)["encrypted"]
