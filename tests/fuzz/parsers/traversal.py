"""Any bytes parse as a NAT traversal message that round-trips, or raise MalformedError."""

from collections.abc import Iterator

from meshnet.core.nat import messages
from meshnet.ids import Endpoint
from meshnet.wire.cursor import MalformedError

COVERS = ("meshnet.core.nat.messages:parse_message", "meshnet.core.nat.messages:_read_endpoints")


def check(data: bytes) -> None:
    try:
        message = messages.parse_message(data)
    except MalformedError:
        return
    if message is not None:
        assert messages.parse_message(messages.pack_message(message) + b"later") == message


def seeds() -> Iterator[bytes]:
    four, six = Endpoint("203.0.113.1", 6783), Endpoint("2001:db8::1", 1)
    for message in (
        messages.Request(1, wants_other_port=True),
        messages.Response(2, six, 61000),
        *(messages.Status(kind, four) for kind in messages.NAT_KINDS),
        messages.Offer(3, 1, 6, (four, six)),
        messages.Offer(3, 1, 6, (four,) * 4),
        messages.Reflect(4, four),
        messages.Reflect(4, Endpoint("127.0.0.1", 1)),
        messages.Reflect(4, Endpoint("224.0.0.1", 1)),
    ):
        yield messages.pack_message(message)
    yield from (b"", b"\3\xff\0", b"\xff")
