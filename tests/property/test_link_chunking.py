"""Tests that a link behaves identically however its byte stream is split into chunks."""

from collections.abc import Callable

from hypothesis import given
from hypothesis import strategies as st

from meshnet.errors import RemoteProtocolError
from meshnet.testing.strategies import chunkings
from meshnet.wire.link import HELLO_BYTES, LinkEvent, LinkState
from support.link_pair import Chunking, LinkEnd, byte_by_byte, create_link_pair, frame, hello, whole
from support.samples import ALICE, BOB, OTHER_PSK, flip, link_config

RECORDS = [b"first", b"x" * 700, b"last"]


def record_stream(tail: Callable[[LinkEnd], bytes] = lambda _dialler: b"") -> bytes:
    """Return all bytes that a dialler sends on a link, followed by the result of ``tail``."""
    dialler, listener = LinkEnd.dialler(link_config(ALICE)), LinkEnd.listener(link_config(BOB))
    sent = b""
    while (part := dialler.protocol.data_to_send()) or not dialler.authenticated:
        sent += part
        listener.receive(part)
        dialler.receive(listener.protocol.data_to_send())
    for record in RECORDS:
        dialler.protocol.send_record(record)
    return sent + dialler.protocol.data_to_send() + tail(dialler)


def run_listener(
    stream: bytes, cut: Chunking
) -> tuple[list[LinkEvent], str | None, bytes, LinkState]:
    """Feed a stream to a listener and return its events, error, output and final state."""
    listener = LinkEnd.listener(link_config(BOB))
    sent = b""
    for chunk in cut(stream):
        listener.receive(chunk)
        sent += listener.protocol.data_to_send()
    error = None if listener.error is None else f"{listener.error.code} {listener.error}"
    return listener.events, error, sent, listener.protocol.state


STREAM = record_stream()
BITS = st.integers(0, 8 * len(STREAM) - 1)


def test_valid_stream_is_received_completely() -> None:
    events, error, _, state = run_listener(STREAM, whole)
    assert len(events) == 1 + len(RECORDS)
    assert (error, state) == (None, LinkState.ESTABLISHED)
    assert run_listener(STREAM, byte_by_byte) == run_listener(STREAM, whole)


@given(chunkings())
def test_valid_stream_is_independent_of_chunking(cut: Chunking) -> None:
    assert run_listener(STREAM, cut) == run_listener(STREAM, whole)


@given(chunkings(), BITS)
def test_corrupted_stream_is_independent_of_chunking(cut: Chunking, bit: int) -> None:
    damaged = flip(STREAM, bit)
    assert run_listener(damaged, cut) == run_listener(damaged, whole)


@given(chunkings(), st.integers(0, len(STREAM)), st.binary(max_size=100))
def test_stream_ending_in_garbage_is_independent_of_chunking(
    cut: Chunking, size: int, garbage: bytes
) -> None:
    stream = STREAM[:size] + garbage
    assert run_listener(stream, cut) == run_listener(stream, whole)


@given(chunkings())
def test_handshake_outcome_is_independent_of_chunking(cut: Chunking) -> None:
    dialler, listener = create_link_pair(link_config(ALICE), link_config(BOB), cut)
    assert dialler.authenticated[0].peer == BOB.name
    assert listener.authenticated[0].peer == ALICE.name
    dialler, listener = create_link_pair(link_config(ALICE), link_config(BOB, psk=OTHER_PSK), cut)
    assert dialler.close_code is listener.close_code is not None


@given(st.binary(max_size=200))
def test_arbitrary_bytes_raise_only_remote_protocol_error(data: bytes) -> None:
    for end in (LinkEnd.listener(link_config(BOB)), LinkEnd.dialler(link_config(ALICE))):
        end.receive(data)  # Any exception other than RemoteProtocolError propagates.
        assert end.authenticated == []


@given(st.lists(st.tuples(st.integers(0, 255), st.binary(max_size=120)), max_size=5))
def test_arbitrary_frames_after_a_hello_never_authenticate(
    frames: list[tuple[int, bytes]],
) -> None:
    for end in (LinkEnd.listener(link_config(BOB)), LinkEnd.dialler(link_config(ALICE))):
        end.receive(hello() + b"".join(frame(*each) for each in frames))
        assert end.authenticated == []
        assert end.records == []


@given(st.binary(max_size=200))
def test_link_is_inert_after_a_protocol_error(data: bytes) -> None:
    listener = LinkEnd.listener(link_config(BOB))
    try:
        listener.protocol.receive(b"not a hello", 0.0)
    except RemoteProtocolError:
        pass
    else:
        raise AssertionError("an invalid hello was accepted")
    listener.protocol.receive(data, 0.0)
    assert listener.protocol.data_to_send() == b""
    assert listener.protocol.next_event() is None


def test_listener_responds_to_a_hello_with_only_its_own() -> None:
    _, _, sent, _ = run_listener(STREAM[:HELLO_BYTES], byte_by_byte)
    assert sent == hello()
