"""Any request on the roster's topic is answered or refused, and stores only authentic records."""

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from unittest import mock

from meshnet.aio.members import service
from meshnet.aio.members.service import RosterJournal
from meshnet.aio.rpc import Question
from meshnet.errors import DeliveryError
from meshnet.wire.roster import Admission
from meshnet.wire.roster_messages import pack_join, sign_join
from meshnet.wire.tokens import Token
from support.rosters import BASE, OWNER, TOKEN, create_locked_engine, evict
from support.samples import ALICE, BOB, CAROL

COVERS = (
    "meshnet.aio.members.service:Members._serve",
    "meshnet.aio.members.service:Members._store",
)

_REDEEM, _CONFIRM = b"\x01", b"\x02"
_EVICTION = evict(ALICE, BOB.name)
_ADMITTED = _REDEEM + CAROL.name + pack_join(sign_join(TOKEN, CAROL.name, "carol"))


def check(data: bytes) -> None:
    with mock.patch.object(service, "poll_until", _poll_once):
        asyncio.run(_serve(data))


async def _poll_once(condition: Callable[[], bool]) -> None:
    if not condition():
        raise TimeoutError


async def _serve(request: bytes) -> None:
    engine = create_locked_engine()
    roster = engine.parts.gate.roster
    sync = partial(_poll_once, lambda: not request.endswith(BASE[0].raw))
    members = service.Members(None, engine, RosterJournal(None, roster), lambda: None, None, sync)
    try:
        response = await members._serve(Question(BOB.name, request))
    except DeliveryError as error:
        assert "\n" not in str(error)
        response = b""
    finally:
        await members.stop()
    added = set(roster.records.values()) - {*BASE, _EVICTION}
    if request == _ADMITTED:
        [record] = added
        assert isinstance(record.body, Admission)
        assert (record.body.host, record.raw) == (CAROL.name, response)
    else:
        assert not added
        assert len(response) <= 1 or response in (OWNER, BASE[1].raw)


def seeds() -> Iterator[bytes]:
    yield from (_ADMITTED, _ADMITTED[:-1], _REDEEM + BOB.name + _ADMITTED[1 + len(BOB.name) :])
    for token, host in ((TOKEN, BOB), (TOKEN, CAROL), (Token(OWNER, bytes(32)), CAROL)):
        yield _REDEEM + host.name + pack_join(sign_join(token, host.name, "bob"))
    for record in (_EVICTION, evict(BOB, ALICE.name), BASE[0]):
        yield from (_CONFIRM + record.id, _CONFIRM + record.id + record.raw)
    yield from (_CONFIRM, _CONFIRM + b"short", b"\x03")
