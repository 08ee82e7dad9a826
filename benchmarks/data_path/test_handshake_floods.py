"""Benchmarks rejecting an unauthenticated handshake initiation, against responding to a valid
one."""

import itertools
import os

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from meshnet.core.sessions.handshakes import COOKIELESS_BURST, HandshakeAdmission
from meshnet.ids import Endpoint, PeerName
from meshnet.wire.ciphers import DEFAULT_PREFERENCE
from meshnet.wire.handshake import initiate, read_initiation
from meshnet.wire.identity import Identity

RESPONDER, INITIATOR = Identity.of_seed(b"\x01" * 32), Identity.of_seed(b"\x02" * 32)
NETWORK_ID, PSK = bytes(8), bytes(32)
ENDPOINT = Endpoint("192.0.2.1", 6783)


def build_initiation(static: bytes) -> bytes:
    return initiate(
        INITIATOR,
        NETWORK_ID,
        peer=RESPONDER.name,
        their_static=static,
        our_index=1,
        handshake_counter=1,
        ciphers=DEFAULT_PREFERENCE,
        capabilities=0,
        ephemeral_secret=os.urandom(32),
        remote=ENDPOINT,
        now=0.0,
    ).datagram


def test_accepted_initiation(benchmark: BenchmarkFixture) -> None:
    """Measure the responder's full handshake cost, which is five X25519 operations."""
    datagram = build_initiation(RESPONDER.static.public)

    def respond() -> None:
        read_initiation(RESPONDER, NETWORK_ID, datagram, os.urandom(32)).respond(
            peer=PeerName(INITIATOR.name),
            our_index=2,
            preference=DEFAULT_PREFERENCE,
            capabilities=0,
            psk=PSK,
            remote=ENDPOINT,
            now=0.0,
        )

    benchmark(respond)


@pytest.mark.parametrize(
    ("static", "verdict"),
    [(INITIATOR.static.public, "bad_mac"), (RESPONDER.static.public, "cookie_required")],
    ids=["invalid MAC1", "cookie required"],
)
def test_rejected_initiation(benchmark: BenchmarkFixture, static: bytes, verdict: str) -> None:
    datagram = build_initiation(static)
    admission = HandshakeAdmission(RESPONDER.static.public, os.urandom)
    sources = itertools.cycle(Endpoint(f"198.51.100.{number}", 6783) for number in range(256))
    for _ in range(int(COOKIELESS_BURST)):
        admission.check(datagram, next(sources), 0.0)

    def reject() -> str:
        drop, _ = admission.check(datagram, next(sources), 0.0)
        return drop.value if drop is not None else ""

    assert benchmark(reject) == verdict
