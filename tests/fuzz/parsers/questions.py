"""RPC messages from peers never raise, use bounded memory and yield only sanitised strings.

The plan lists messages from two peers, interleaved with sends and timer expiries.
"""

from collections.abc import Iterator
from itertools import product

from fuzz.plan import Plan, pack_sized
from meshnet.core.rpc.dispatcher import RpcDispatcher
from meshnet.core.rpc.messages import (
    CHUNK_BYTES,
    MAX_REQUEST_BYTES,
    MAX_RUN_CHUNKS,
    RESPONSE_WINDOW_CHUNKS,
    Kind,
    pack,
)
from meshnet.core.rpc.server import MAX_TRACKED_PER_PEER, ServerCall
from meshnet.wire.cursor import is_clean, pack_text
from support.samples import BOB, CAROL

COVERS = (
    "meshnet.core.rpc.dispatcher:RpcDispatcher.receive",
    "meshnet.core.rpc.messages",
    "meshnet.core.rpc.client:RpcClient.receive",
    "meshnet.core.rpc.server:RpcServer.receive",
    "meshnet.core.rpc.server:RpcServer._read",
    "meshnet.core.rpc.chunks",
)

_OWN_CALL_ID = 5
_FROM_CAROL, _SENDS, _LATER = 1, 2, 4


def check(data: bytes) -> None:
    plan = Plan(data)
    dispatcher = RpcDispatcher(_OWN_CALL_ID)
    own_call = dispatcher.client.request(BOB.name, "topic", b"question", 0.0)
    seen_calls: set[ServerCall] = set()
    now = 0.0
    while not plan.exhausted:
        form = plan.read_int()
        peer = CAROL.name if form & _FROM_CAROL else BOB.name
        dispatcher.receive(peer, plan.read_sized(2), now)
        while dispatcher.server.requests:
            call = dispatcher.server.requests.popleft()
            assert call not in seen_calls
            assert is_clean(call.topic)
            assert len(call.payload) <= MAX_REQUEST_BYTES + CHUNK_BYTES
            seen_calls.add(call)
            dispatcher.server.add(call, call.payload)
            dispatcher.server.end(call)
        while form & _SENDS and (message := dispatcher.next_message(now)) is not None:
            assert len(message.payload) <= 1024
            dispatcher.handle_delivery(message.number, "", now)
        if form & _LATER:
            now += 10.0
            dispatcher.handle_timer(now)
    assert is_clean(own_call.error)
    assert len(own_call.response.take()) <= RESPONSE_WINDOW_CHUNKS * 1024
    expiries = 0
    while dispatcher.server.next_deadline() is not None:
        now += 100.0
        expiries += 1
        dispatcher.server.handle_timer(now)
        assert expiries <= 2 * MAX_TRACKED_PER_PEER


def seeds() -> Iterator[bytes]:
    text = pack_text("topic", 64) + b"what?"
    bodies = (b"", b"x", text, b"\x00\x1b[2J", b"\xff\xfe", bytes(CHUNK_BYTES))
    for kind, body in product(Kind, bodies):
        for form in range(8):
            yield bytes((form,)) + pack_sized(pack(kind, _OWN_CALL_ID, 0, body), 2)
        yield b"".join(
            b"\x02" + pack_sized(pack(kind, 9, number, body), 2) for number in (1, 0, 1, 0)
        )
    whole = pack(Kind.QUESTION, 9, 0, text), pack(Kind.QUESTION_END, 9, 1, b"more")
    for messages in (whole, whole[::-1], (*whole, pack(Kind.TAKE, 9, 300), pack(Kind.CANCEL, 9))):
        for form in (0, _SENDS, _SENDS | _LATER):
            yield b"".join(bytes((form,)) + pack_sized(message, 2) for message in messages)
    yield b"".join(
        b"\0" + pack_sized(pack(Kind.QUESTION, n), 2) for n in range(MAX_TRACKED_PER_PEER + 3)
    )
    for number in (64, 65, RESPONSE_WINDOW_CHUNKS - 1, RESPONSE_WINDOW_CHUNKS, 2**32 - 1):
        yield b"\0" + pack_sized(pack(Kind.QUESTION_END, 9, number, text), 2)
        yield b"\0" + pack_sized(pack(Kind.ANSWER_END, _OWN_CALL_ID, number, text), 2)
    run = text.ljust(MAX_RUN_CHUNKS * CHUNK_BYTES)
    # Runs that overlap, that cross the end of the window, and that pose as a request.
    for kind, numbers in (
        (Kind.ANSWER, (1, 2, 0)),
        (Kind.ANSWER, range(0, RESPONSE_WINDOW_CHUNKS, MAX_RUN_CHUNKS)),
        (Kind.QUESTION, (0,)),
    ):
        messages = [pack(kind, _OWN_CALL_ID, number, run) for number in numbers]
        messages.append(pack(Kind.QUESTION_END, _OWN_CALL_ID, MAX_RUN_CHUNKS, run))
        yield b"".join(b"\0" + pack_sized(message, 2) for message in messages)
    yield b"\0" + pack_sized(b"\x09" + bytes(12), 2)
    yield b"\0" + pack_sized(b"short", 2)
