"""Any part is a message delivered once, an ack of a pending message, or MALFORMED_PART.

The plan lists parts and bulk messages from two peers. The subscriber of `slow` is backlogged.
"""

from collections.abc import Iterator
from types import SimpleNamespace

from fuzz.plan import Plan, pack_sized
from meshnet.core.counters import Counters
from meshnet.core.datapath.datapath import DataPath
from meshnet.core.datapath.messaging import (
    BULK_TOPIC,
    MAX_BULK_PAYLOAD_BYTES,
    MAX_PAYLOAD_BYTES,
    MAX_TOPIC_BYTES,
    AckStatus,
    ReliableMessaging,
)
from meshnet.core.switch.switch import Switch
from meshnet.errors import DropReason
from meshnet.events import MessageAnswered, MessageReceived
from meshnet.ids import PeerName
from meshnet.wire.cursor import MalformedError, is_clean, pack_text
from meshnet.wire.datagram import PartType
from support.samples import ALICE, BOB, CAROL

COVERS = (
    "meshnet.core.datapath.messaging:ReliableMessaging.receive",
    "meshnet.core.datapath.messaging:ReliableMessaging.receive_bulk",
    "meshnet.core.datapath.messaging:ReliableMessaging._receive_message",
    "meshnet.core.datapath.messaging:ReliableMessaging._receive_ack",
    "meshnet.core.datapath.messaging:ReliableMessaging._get_history",
    "meshnet.core.datapath.messaging:_SenderHistory",
)

_INCARNATION = 7
_ACK, _FROM_CAROL, _BULK = 1, 2, 4


def _receive_bulk(messaging: ReliableMessaging, peer: PeerName, body: bytes) -> DropReason | None:
    try:
        messaging.receive_bulk(peer, body, 0.0)
    except MalformedError:
        return DropReason.MALFORMED_PART
    return None


def check(data: bytes) -> None:
    plan = Plan(data)
    path = DataPath(ALICE.name, Switch(1280), Counters())
    messaging = ReliableMessaging(ALICE.name, _INCARNATION, path.transmitter, SimpleNamespace())
    messaging.subscribed_topics.update(("quick", "slow", BULK_TOPIC))
    messaging.busy_topics.add("slow")
    pending = {messaging.send(BOB.name, "topic", b"", timeout_s=5.0, now=0.0) for _ in range(2)}
    delivered: set[tuple[PeerName, bytes]] = set()
    while not plan.exhausted:
        form = plan.read_int()
        peer = CAROL.name if form & _FROM_CAROL else BOB.name
        kind = PartType.MESSAGE_ACK if form & _ACK else PartType.MESSAGE
        body = plan.read_sized(2)
        is_bulk = form & _BULK and kind is PartType.MESSAGE
        if is_bulk:
            drop = _receive_bulk(messaging, peer, body)
        else:
            drop = messaging.receive(peer, kind, body, 0.0)
        event = messaging.next_event()
        if drop is not None:
            assert drop is DropReason.MALFORMED_PART
            assert event is None
        elif isinstance(event, MessageReceived):
            assert kind is PartType.MESSAGE
            assert event.peer == peer
            assert event.topic == BULK_TOPIC or (event.topic == "quick" and not is_bulk)
            assert len(event.payload) <= (MAX_BULK_PAYLOAD_BYTES if is_bulk else MAX_PAYLOAD_BYTES)
            message_id = (peer, body[:16])
            # A new incarnation of a peer restarts its message numbers.
            assert (
                message_id not in delivered
                or len({key[1][:8] for key in delivered if key[0] == peer}) > 1
            )
            delivered.add(message_id)
        elif isinstance(event, MessageAnswered):
            assert (kind, peer) == (PartType.MESSAGE_ACK, BOB.name)
            pending.remove(event.number)
            assert is_clean(event.reason)
        assert messaging.next_event() is None


def _message(topic: str, payload: bytes = b"said", number: int = 1, incarnation: int = 9) -> bytes:
    head = incarnation.to_bytes(8, "big") + number.to_bytes(8, "big")
    return head + pack_text(topic, MAX_TOPIC_BYTES) + payload


def _ack(code: int, number: int = 1, incarnation: int = _INCARNATION) -> bytes:
    return incarnation.to_bytes(8, "big") + number.to_bytes(8, "big") + bytes((code,))


def seeds() -> Iterator[bytes]:
    for body in (
        _message("quick"),
        _message("quick", number=2**64 - 1),
        _message("quick", bytes(MAX_PAYLOAD_BYTES)),
        _message("quick", bytes(MAX_PAYLOAD_BYTES + 1)),
        _message(BULK_TOPIC, bytes(MAX_BULK_PAYLOAD_BYTES)),
        _message(BULK_TOPIC, bytes(MAX_BULK_PAYLOAD_BYTES + 1)),
        _message("slow"),
        _message("nobody's"),
        _message("quick")[:16] + b"\x41" + bytes(65),
        _message("quick")[:15],
        b"",
    ):
        for form in (0, _FROM_CAROL, _BULK):
            yield bytes((form,)) + pack_sized(body, 2)
        yield (b"\0" + pack_sized(body, 2)) * 2
    for incarnation in (9, 10, 9):
        yield b"".join(
            b"\0" + pack_sized(_message("quick", incarnation=n), 2) for n in (incarnation, 10, 9)
        )
    for code in (*AckStatus, 99):
        step = bytes((_ACK,)) + pack_sized(_ack(code), 2)
        yield step * 2
        yield bytes((_ACK | _FROM_CAROL,)) + pack_sized(_ack(code), 2)
    for body in (_ack(0, number=3), _ack(0, incarnation=8), _ack(0)[:-1], _ack(0) + b"\0"):
        yield bytes((_ACK,)) + pack_sized(body, 2)
