"""Any bytes are a roster record that verifies only if it was signed, or are malformed."""

import contextlib
from collections.abc import Iterator

from meshnet.errors import AuthenticationError
from meshnet.wire.cursor import MalformedError
from meshnet.wire.roster import MAX_RECORD_BYTES, Eviction, parse_record, sign_record, verify_record
from support.rosters import BASE, INVITATION_KEY, OWNER, admit, build_roster, evict, sign
from support.samples import ALICE, BOB, CAROL

COVERS = ("meshnet.wire.roster",)

_KEY = INVITATION_KEY.public_key
_SIGNED = (
    *BASE,
    admit(ALICE, CAROL.name, "é" * 32, _KEY),
    evict(BOB, ALICE.name, size_bytes=96),
    sign(ALICE, Eviction(frozenset({BOB.name, CAROL.name}), frozenset({_KEY}))),
)


def check(data: bytes) -> None:
    if data == b"oversized":
        data = _SIGNED[-1].raw.ljust(MAX_RECORD_BYTES + 1)
    try:
        record = parse_record(data, OWNER)
    except MalformedError:
        return
    assert record.raw == data
    assert sign_record(ALICE, OWNER, record.body).body == record.body
    with contextlib.suppress(AuthenticationError):
        verify_record(record, OWNER)
        assert record in _SIGNED, "an unsigned record was verified"
    # An admin can sign any body, so the rules must cope with each.
    build_roster([*BASE, record.replaced(signer=ALICE.name)]).list_credential(BOB.name)


def seeds() -> Iterator[bytes]:
    for record in _SIGNED:
        yield from (record.raw, record.raw[:-1], record.raw + b"\0", b"\x09" + record.raw[1:])
    yield sign_record(ALICE, BOB.public_key, BASE[1].body).raw
    yield b"oversized"
