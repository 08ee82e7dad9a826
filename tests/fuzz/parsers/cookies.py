"""MAC1, MAC2 and cookie replies verify only if they were generated with the right secret.

The first byte selects what the rest is: a raw INITIATION, one that gets a valid MAC1, one that gets
a valid MAC1 and MAC2, or a COOKIE_REPLY.
"""

from collections.abc import Iterator

from fuzz.plan import Plan
from meshnet.errors import AuthenticationError
from meshnet.wire.cookies import (
    COOKIE_LIFETIME_S,
    COOKIE_REPLY_BYTES,
    CookieJar,
    add_mac2,
    build_initiation,
    read_cookie_reply,
    write_cookie_reply,
)
from meshnet.wire.datagram import COOKIE_BYTES, HEADER, HEADER_BYTES, MAC_BYTES, DatagramType
from support.samples import BOB, CAROL, endpoint, rng

COVERS = ("meshnet.wire.cookies",)

_RAW, _WITH_MAC1, _WITH_MAC2, _REPLY = range(4)
_MACS_END = HEADER_BYTES + MAC_BYTES + COOKIE_BYTES
_HEADER = HEADER.pack(DatagramType.INITIATION, 0, 0, 7, 0)
_STATIC = BOB.static.public
_GENUINE = build_initiation(_HEADER, bytes(115), _STATIC)
_COOKIE = b"a cookie of ours"


def check(data: bytes) -> None:
    plan = Plan(data)
    kind, rest = plan.read_int() % 4, plan.read_rest()
    if kind == _REPLY:
        _read_reply(rest)
        return
    jar = CookieJar(_STATIC, rng("jar"))
    source, other_source = endpoint(1), endpoint(2)
    # Admission control drops shorter datagrams before it verifies their MACs.
    initiation = rest.ljust(_MACS_END, b"\0")
    if kind != _RAW:
        initiation = build_initiation(initiation[:HEADER_BYTES], rest, _STATIC)
    assert jar.verify_mac1(initiation) >= (kind != _RAW)
    assert not CookieJar(CAROL.static.public, rng("jar")).verify_mac1(initiation) or (kind == _RAW)
    if kind != _WITH_MAC2:
        assert not jar.verify_mac2(initiation, source, 0.0)
        return
    cookie = read_cookie_reply(jar.reply(initiation, source, 0.0), initiation, _STATIC)
    with_mac2 = add_mac2(initiation, cookie)
    assert jar.verify_mac1(with_mac2)
    assert jar.verify_mac2(with_mac2, source, 0.0)
    assert not jar.verify_mac2(with_mac2, other_source, 0.0)
    assert not jar.verify_mac2(with_mac2, source, COOKIE_LIFETIME_S)


def _read_reply(reply: bytes) -> None:
    try:
        cookie = read_cookie_reply(reply, _GENUINE, _STATIC)
    except AuthenticationError:
        return
    assert cookie == _COOKIE
    assert len(reply) == COOKIE_REPLY_BYTES


def _reply() -> bytes:
    return write_cookie_reply(_GENUINE, _COOKIE, bytes(24), _STATIC)


def seeds() -> Iterator[bytes]:
    for kind in (_RAW, _WITH_MAC1, _WITH_MAC2):
        yield bytes((kind,)) + _GENUINE
        yield bytes((kind,)) + _HEADER
    yield bytes((_RAW,)) + add_mac2(_GENUINE, _COOKIE)
    yield bytes((_REPLY,)) + _reply()
    yield bytes((_REPLY,)) + _reply()[:-1]
    yield bytes((_REPLY,)) + _reply()[:-1] + b"\0"
    yield bytes((_REPLY,))
