"""A corrupted Noise message raises AuthenticationError and leaves the handshake state usable.

The first byte selects the pattern and message. The second selects whether the rest replaces the
genuine message or is XORed into it at some offset. An unchanged message must be accepted, and after
a rejection the state must still accept the genuine message.
"""

from collections.abc import Iterator

from attrs import define

from fuzz.plan import Plan
from meshnet.errors import AuthenticationError
from meshnet.wire import noise
from meshnet.wire.noise import HandshakeState, Pattern, Role
from support.samples import ALICE, BOB, OTHER_PSK, PSK

COVERS = (
    "meshnet.wire.noise:HandshakeState.read_message",
    "meshnet.wire.noise:HandshakeState.read_with_any",
    "meshnet.wire.noise:HandshakeState._read_keys",
    "meshnet.wire.noise:HandshakeState._read_payload",
    "meshnet.wire.noise:HandshakeState._decrypt_and_hash",
    "meshnet.wire.noise:CipherState.decrypt",
    "meshnet.wire.noise:_split_prefix",
)

_PATTERNS = (noise.XX_PSK3, noise.IK_PSK2)
_PAYLOAD = b"what is said in it"
_REPLACE, _XOR = 0, 1


@define(frozen=True)
class _Step:
    """A handshake state and the message that it expects next."""

    state: HandshakeState
    message: bytes


def _iter_steps(pattern: Pattern) -> Iterator[_Step]:
    known = BOB.static.public if pattern.responder_static_known else None
    ends = (
        HandshakeState.start(
            pattern,
            Role.INITIATOR,
            static=ALICE.static,
            ephemeral_secret=b"\x0a" * 32,
            remote_static=known,
            prologue=b"fuzz",
            psk=PSK,
        ),
        HandshakeState.start(
            pattern,
            Role.RESPONDER,
            static=BOB.static,
            ephemeral_secret=b"\x0b" * 32,
            prologue=b"fuzz",
            psk=PSK,
        ),
    )
    for number in range(len(pattern.messages)):
        writer, reader = ends[number % 2], ends[1 - number % 2]
        message = writer.write_message(_PAYLOAD)
        yield _Step(reader.copy(), message)
        reader.read_message(message)


_STEPS = [turn for pattern in _PATTERNS for turn in _iter_steps(pattern)]
_PLAINTEXT_MESSAGE_BYTES = len(_PAYLOAD) + noise.DH_BYTES


def check(data: bytes) -> None:
    plan = Plan(data)
    step = _STEPS[plan.read_int() % len(_STEPS)]
    message = _corrupt(step.message, plan)
    # The first XX message is unauthenticated: it holds only e and a plaintext payload.
    unsealed = len(step.message) == _PLAINTEXT_MESSAGE_BYTES
    try:
        state, payload = _read(step.state, message)
    except AuthenticationError:
        assert message != step.message
    else:
        assert message == step.message or unsealed
        assert payload == message[-len(payload) :] if unsealed else payload == _PAYLOAD
        assert state.on_last_message or state.finished or not step.state.on_last_message
    _, payload = _read(step.state, step.message)
    assert payload == _PAYLOAD


def _read(state: HandshakeState, message: bytes) -> tuple[HandshakeState, bytes]:
    """Read a message on a copy of the state, as production code does so that it can retry."""
    if not state.on_last_message:
        tried = state.copy()
        return tried, tried.read_message(message)
    tried, payload = state.read_with_any((OTHER_PSK, PSK), message)
    # Reading with only the correct PSK gives the same payload.
    assert state.copy().read_message(message) == payload
    return tried, payload


def _corrupt(message: bytes, plan: Plan) -> bytes:
    if plan.read_int() % 2 == _REPLACE:
        return plan.read_rest()
    at = plan.read_int() % len(message)
    mask = plan.read_rest()[: len(message) - at]
    middle = bytes(a ^ b for a, b in zip(message[at:], mask, strict=False))
    return message[:at] + middle + message[at + len(middle) :]


def seeds() -> Iterator[bytes]:
    for number, step in enumerate(_STEPS):
        yield bytes((number, _REPLACE)) + step.message
        yield bytes((number, _REPLACE)) + step.message[:31]
        yield bytes((number, _REPLACE)) + step.message[:60]
        # Replace e with a low-order point.
        yield bytes((number, _REPLACE)) + bytes(32) + step.message[32:]
        yield bytes((number, _XOR, 0))
        yield bytes((number, _XOR, len(step.message) - 1, 1))
        yield bytes((number, _XOR, 0, 1))
