"""Floods from unauthenticated sources cost little and do not lock out genuine peers."""

import random
from collections import Counter

import pytest

from meshnet.core.links.manager import (
    HANDSHAKE_TIMEOUT_S,
    LINKS_BURST,
    LINKS_PER_S,
    MAX_HALF_OPEN,
    MAX_HALF_OPEN_PER_SOURCE,
)
from meshnet.core.sessions.handshakes import (
    COOKIELESS_BURST,
    COOKIELESS_PER_S,
    HANDSHAKES_BURST,
)
from meshnet.errors import CloseCode, DropReason
from meshnet.events import LinkRefused
from meshnet.ids import Endpoint
from meshnet.testing import Cluster, Host
from meshnet.wire import crypto
from meshnet.wire.cookies import build_initiation
from meshnet.wire.datagram import HEADER, DatagramType
from support.samples import CAROL, endpoint, identity
from support.scripted_peer import NOW, ScriptedPeer, create_engine


class Flood:
    """Sends INITIATIONs to a host from spoofed addresses."""

    def __init__(self, victim: Host, *, knows_key: bool) -> None:
        self.victim = victim
        static = victim.engine.config.identity.static.public
        self._static = static if knows_key else CAROL.static.public
        self._random = random.Random("flood")
        self.sent = 0

    def burst(self, count: int) -> None:
        generator = self._random
        for _ in range(count):
            header = HEADER.pack(DatagramType.INITIATION, 0, 0, generator.getrandbits(32), 0)
            datagram = build_initiation(header, generator.randbytes(115), self._static)
            source = Endpoint(f"198.51.{generator.randrange(256)}.{generator.randrange(256)}", 6783)
            self.victim.receive_datagram(datagram, source)
            self.sent += 1


@pytest.fixture
def exchanges(monkeypatch: pytest.MonkeyPatch) -> list[None]:
    """Record one entry per Diffie-Hellman computation."""
    done: list[None] = []
    x25519 = crypto.x25519

    def counted(secret: bytes, public: bytes) -> bytes:
        done.append(None)
        return x25519(secret, public)

    monkeypatch.setattr(crypto, "x25519", counted)
    return done


def run_flood(cluster: Cluster, flood: Flood, duration_s: float, per_s: int = 1000) -> None:
    for _ in range(int(duration_s * 20)):
        flood.burst(per_s // 20)
        cluster.run_for(0.05)


def test_flood_without_our_public_key_causes_no_key_exchange(exchanges: list[None]) -> None:
    cluster = Cluster()
    flood = Flood(cluster.add("victim"), knows_key=False)
    run_flood(cluster, flood, 2.0)
    assert exchanges == []
    drops = flood.victim.engine.counters.drops
    assert drops == {DropReason.BAD_MAC: flood.sent}
    assert not any(sent.source == "victim" for sent in cluster.trace)


@pytest.mark.slow
def test_spoofed_flood_with_our_public_key_causes_few_key_exchanges(
    exchanges: list[None],
) -> None:
    cluster = Cluster()
    flood = Flood(cluster.add("victim"), knows_key=True)
    run_flood(cluster, flood, 5.0)
    drops = flood.victim.engine.counters.drops
    assert set(drops) == {DropReason.COOKIE_REQUIRED, DropReason.BAD_HANDSHAKE}
    assert sum(drops.values()) == flood.sent
    assert drops[DropReason.BAD_HANDSHAKE] <= COOKIELESS_BURST + 5 * COOKIELESS_PER_S + 1
    assert len(exchanges) <= drops[DropReason.BAD_HANDSHAKE]
    # No amplification: at most one short cookie reply per INITIATION.
    replies = [sent.data for sent in cluster.trace if sent.source == "victim"]
    assert {data[0] for data in replies} == {DatagramType.COOKIE_REPLY}
    assert len(replies) == drops[DropReason.COOKIE_REQUIRED]


@pytest.mark.slow
@pytest.mark.parametrize("dialler", ["genuine", "victim"])
def test_genuine_peer_establishes_a_session_during_a_flood(dialler: str) -> None:
    cluster = Cluster(jitter_s=0.005)
    victim, genuine = cluster.add("victim"), cluster.add("genuine")
    flood = Flood(victim, knows_key=True)
    run_flood(cluster, flood, 1.0)

    def flood_before_initiation(source: Endpoint, _to: Endpoint, data: bytes) -> bool:
        # Exhaust the cookieless budget, so that no genuine INITIATION passes by chance.
        if source == genuine.address and data[0] == DatagramType.INITIATION:
            flood.burst(50)
        return True

    cluster.datagram_filter = flood_before_initiation
    one, other = (genuine, victim) if dialler == "genuine" else (victim, genuine)
    one.connect(other)
    for _ in range(40):
        run_flood(cluster, flood, 0.05)
        if cluster.meshed():
            break
    assert cluster.meshed()
    if dialler == "genuine":
        kinds = Counter(sent.data[0] for sent in cluster.trace if sent.source == "genuine")
        assert kinds[DatagramType.INITIATION] >= 2, "one without and one with MAC2"


def test_proven_address_is_still_rate_limited() -> None:
    remote = ScriptedPeer(create_engine()).dial()
    for _ in range(int(COOKIELESS_BURST)):
        ScriptedPeer(remote.engine, CAROL).send_datagram(
            ScriptedPeer(remote.engine, CAROL).start_handshake().datagram
        )
    proved = remote.add_cookie(remote.start_handshake(handshake_counter=1))
    before = Counter(remote.drops)
    for _ in range(int(HANDSHAKES_BURST) + 5):
        remote.send_datagram(proved)
    gained = Counter(remote.drops) - before
    assert gained[DropReason.HANDSHAKE_RATE] == 5
    assert gained[DropReason.OLD_STAMP] == HANDSHAKES_BURST - 1


# Links.


def try_connect(remote: ScriptedPeer, at: Endpoint, link: int) -> bool:
    """Open an inbound connection; return True if the engine admits it."""
    remote.engine.link_opened(link, at, None, remote.now)
    outputs = [output for output in remote.engine.links_to_send() if output.link == link]
    return not any(output.close for output in outputs)


def test_half_open_links_are_limited_per_source() -> None:
    remote = ScriptedPeer(create_engine())
    at = endpoint(66)
    admitted = [
        try_connect(remote, at, link) for link in range(100, 100 + MAX_HALF_OPEN_PER_SOURCE + 5)
    ]
    assert admitted == [True] * MAX_HALF_OPEN_PER_SOURCE + [False] * 5
    assert remote.drops == {DropReason.LINK_LIMIT: 5}
    # Other sources are unaffected, and the handshake timeout frees the slots.
    assert try_connect(remote, endpoint(67), 200)
    remote.wait(HANDSHAKE_TIMEOUT_S + 0.1)
    assert try_connect(remote, at, 201)


def test_connections_are_rate_limited_per_source() -> None:
    remote = ScriptedPeer(create_engine())
    at = endpoint(66)
    admitted = 0
    for link in range(100, 1100):
        admitted += try_connect(remote, at, link)
        remote.engine.link_ended(link, "closed", remote.now)
        remote.drain()
        remote.now += 0.01
    assert LINKS_BURST <= admitted <= LINKS_BURST + 10 * LINKS_PER_S + 1


def test_rejected_connection_costs_no_key_exchange_or_state(exchanges: list[None]) -> None:
    remote = ScriptedPeer(create_engine())
    for link in range(100, 100 + MAX_HALF_OPEN_PER_SOURCE):
        assert try_connect(remote, remote.at, link)
    remote.open_link(target_id=None)
    assert remote.closed()
    assert exchanges == []
    assert {link.id for link in remote.engine.links} == set(
        range(100, 100 + MAX_HALF_OPEN_PER_SOURCE)
    )


@pytest.mark.slow
def test_many_sources_cannot_lock_out_a_genuine_peer() -> None:
    remote = ScriptedPeer(create_engine())
    for number in range(4 * MAX_HALF_OPEN):
        try_connect(remote, endpoint(1000 + number), 1000 + number)
    half_open = [link for link in remote.engine.links if link.authenticated is None]
    assert len(half_open) == MAX_HALF_OPEN
    remote.dial()
    assert remote.established()
    remote.drain()
    refused = [event for event in remote.events if isinstance(event, LinkRefused)]
    assert {event.code for event in refused} == {CloseCode.TIMEOUT}
    [reason] = {event.reason for event in refused}
    assert "half-open" in reason


def test_established_links_do_not_count_as_half_open() -> None:
    first = ScriptedPeer(create_engine(), identity(500), link=1).dial()
    guests = [first]
    for number in range(501, 501 + 2 * MAX_HALF_OPEN_PER_SOURCE):
        guest = first.add_peer(identity(number))
        guest.now = NOW + number
        guests.append(guest.dial())
    assert all(guest.established() for guest in guests)
