"""Any roster message round-trips or is malformed, and a JOIN verifies only if it was signed."""

import contextlib
from collections.abc import Iterator

from meshnet.errors import AuthenticationError
from meshnet.wire.cursor import MalformedError
from meshnet.wire.messages import pack_batch, parse_batch
from meshnet.wire.roster_messages import (
    MAX_BATCH_BYTES,
    JoinRefusal,
    RosterMessage,
    pack_join,
    parse_ids,
    parse_join,
    parse_refusal,
    parse_roster_message,
    sign_join,
    verify_join,
)
from support.rosters import BASE, OWNER, TOKEN
from support.samples import BOB, CAROL

COVERS = ("meshnet.wire.roster_messages",)

_NICKNAMES = ("", "carol", "é" * 32)


def check(data: bytes) -> None:
    with contextlib.suppress(MalformedError, AuthenticationError):
        kind, body = parse_roster_message(data)
        assert bytes((kind,)) + body == data
        assert len(body) <= MAX_BATCH_BYTES
        if kind is RosterMessage.RECORDS:
            assert pack_batch(parse_batch(body)) == body
        elif kind in (RosterMessage.IDS, RosterMessage.LAST_IDS):
            assert b"".join(parse_ids(body)) == body
        elif kind is RosterMessage.JOIN_REFUSED:
            refusal = parse_refusal(body)
            assert bytes((refusal,)) == body
            assert "\n" not in refusal.text
            assert refusal.is_transient == (body[0] <= 3)
        elif kind is RosterMessage.JOIN:
            join = parse_join(body, CAROL.name)
            assert pack_join(join) == body
            verify_join(join, OWNER)
            assert join.nickname in _NICKNAMES, "an unsigned JOIN was verified"
            assert join == sign_join(TOKEN, CAROL.name, join.nickname)


def seeds() -> Iterator[bytes]:
    for kind in range(len(RosterMessage) + 2):
        yield from (bytes((kind,)) + bytes(size) for size in (0, 1, 64))
    yield bytes((RosterMessage.PART,)) + bytes(MAX_BATCH_BYTES + 1)
    yield bytes((RosterMessage.RECORDS,)) + pack_batch(record.raw for record in BASE)
    yield from (bytes((RosterMessage.JOIN_REFUSED, refusal)) for refusal in JoinRefusal)
    for host in (CAROL, BOB):
        for nickname in _NICKNAMES:
            yield bytes((RosterMessage.JOIN,)) + pack_join(sign_join(TOKEN, host.name, nickname))
