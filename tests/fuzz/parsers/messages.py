"""Any record is a message that round-trips, has an unknown type, or raises MalformedError."""

from collections.abc import Iterator

from meshnet.wire.cursor import MalformedError
from meshnet.wire.messages import (
    TOKEN_BYTES,
    MessageType,
    pack_absences,
    pack_batch,
    pack_message,
    parse_absences,
    parse_batch,
    parse_message,
)

COVERS = ("meshnet.wire.messages",)


def check(data: bytes) -> None:
    try:
        kind, body = parse_message(data)
        if kind is MessageType.DATAGRAMS:
            assert pack_batch(parse_batch(body)) == body
        elif kind is MessageType.ABSENCES:
            reports = parse_absences(body)
            assert parse_absences(pack_absences(reports)) == reports
    except MalformedError:
        return
    if kind is None:
        assert data[0] not in list(MessageType)
        assert body == data[1:]
    else:
        assert pack_message(kind, body) == data


def seeds() -> Iterator[bytes]:
    yield from (bytes((kind,)) + bytes(TOKEN_BYTES) for kind in range(9))
    yield from (pack_message(kind, b"") for kind in MessageType)
    yield from (pack_message(MessageType.ABSENCES, bytes(size)) for size in (29, 30, 58))
    tunnelled = pack_message(MessageType.DATAGRAMS, pack_batch([bytes(92), b"", bytes(200)]))
    yield from (tunnelled, tunnelled[:-1], b"")
