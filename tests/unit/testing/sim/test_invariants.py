"""The simulator's invariant checker detects each violation."""

import pytest

from meshnet.core.gossip.state.removals import MAX_REMOVALS
from meshnet.core.topology.records import TOPOLOGY
from meshnet.errors import CloseCode
from meshnet.events import LinkLost, LinkRefused
from meshnet.ids import PeerName
from meshnet.testing import Cluster, Host
from meshnet.testing.sim.invariants import DRAINS_PER_CHECK, BrokenInvariantError, InvariantChecker
from meshnet.wire.datagram import COOKIE_BYTES, HEADER, DatagramType
from meshnet.wire.link import FrameKind
from support.link_pair import frame, hello
from support.samples import BOB, endpoint


def data(counter: int, index: int = 7) -> bytes:
    return HEADER.pack(DatagramType.DATA, 0, 0, index, counter) + bytes(16)


def initiation(ephemeral: bytes, rest: bytes, cookie: bytes = bytes(COOKIE_BYTES)) -> bytes:
    return HEADER.pack(DatagramType.INITIATION, 0, 0, 0, 0) + cookie + ephemeral + rest


def response(ephemeral: bytes, rest: bytes) -> bytes:
    return HEADER.pack(DatagramType.RESPONSE, 0, 0, 3, 0) + ephemeral + rest


def test_reused_counter_is_detected() -> None:
    checker = InvariantChecker()
    for counter in (0, 1, 5):
        checker.datagram_sent("a, life 1", "b", data(counter))
    # A different session, receiver or incarnation has different keys.
    checker.datagram_sent("a, life 1", "b", data(0, index=8))
    checker.datagram_sent("a, life 1", "c", data(0))
    checker.datagram_sent("a, life 2", "b", data(0))
    with pytest.raises(BrokenInvariantError, match="counter 5"):
        checker.datagram_sent("a, life 1", "b", data(5))


@pytest.mark.parametrize("make", [initiation, response])
def test_reused_ephemeral_key_is_detected(make: object) -> None:
    assert callable(make)
    checker = InvariantChecker()
    checker.datagram_sent("a", "b", make(b"\x01" * 32, b"one"))
    checker.datagram_sent("a", "c", make(b"\x01" * 32, b"one"))
    checker.datagram_sent("a", "b", make(b"\x02" * 32, b"other"))
    with pytest.raises(BrokenInvariantError, match="ephemeral"):
        checker.datagram_sent("b", "a", make(b"\x01" * 32, b"other"))


def test_initiation_retried_with_cookie_is_not_key_reuse() -> None:
    checker = InvariantChecker()
    checker.datagram_sent("a", "b", initiation(b"\x01" * 32, b"one"))
    checker.datagram_sent("a", "b", initiation(b"\x01" * 32, b"one", b"c" * COOKIE_BYTES))


@pytest.mark.parametrize("before", [b"", hello()])
def test_reused_link_ephemeral_key_is_detected(before: bytes) -> None:
    checker = InvariantChecker()
    checker.stream_written("a", before + frame(FrameKind.HANDSHAKE, b"\x01" * 32 + b"one"))
    checker.stream_written("a", before + frame(FrameKind.RECORD, bytes(40)))
    checker.stream_written("a", before + frame(FrameKind.RECORD, bytes(41)))
    with pytest.raises(BrokenInvariantError, match="ephemeral"):
        checker.stream_written("b", frame(FrameKind.HANDSHAKE, b"\x01" * 32 + b"one"))


def test_link_closed_by_protocol_error_is_detected() -> None:
    checker, malformed = InvariantChecker(), CloseCode.PROTOCOL_ERROR
    checker.event_seen("a", LinkLost(BOB.name, "connection reset"))
    checker.event_seen("a", LinkRefused(endpoint(1), True, "", CloseCode.WRONG_PASSWORD, True))
    with pytest.raises(BrokenInvariantError, match="corrupted"):
        checker.event_seen("a", LinkLost(BOB.name, malformed.text))
    with pytest.raises(BrokenInvariantError, match="corrupted"):
        checker.event_seen("a", LinkRefused(endpoint(1), True, "x", malformed, False))


def test_checker_accepts_arbitrary_bytes() -> None:
    for size in range(60):
        checker = InvariantChecker()
        checker.datagram_sent("a", "b", bytes((size % 6,)) * size)
        checker.stream_written("a", bytes(size))


def drain_until_checked(host: Host) -> None:
    for _ in range(DRAINS_PER_CHECK):
        host.drain()


def test_queue_over_its_limit_is_detected() -> None:
    cluster = Cluster()
    one, other = cluster.add_many(2)
    other.connect(one)
    cluster.run_until(cluster.meshed, within_s=5.0)
    cluster.run_for(60.0)
    [neighbour] = one.engine.gossip.neighbours
    neighbour.writable = False
    neighbour.removals_due.update(
        {(TOPOLOGY, PeerName(n.to_bytes(16, "big"))): None for n in range(MAX_REMOVALS + 1)}
    )
    with pytest.raises(BrokenInvariantError, match=r"host1 .* limit: removals"):
        drain_until_checked(one)
