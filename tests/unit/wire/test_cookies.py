"""MAC1 and MAC2 bind a handshake initiation to a key, a source address and a time."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.errors import AuthenticationError
from meshnet.ids import Endpoint
from meshnet.wire.cookies import (
    COOKIE_LIFETIME_S,
    COOKIE_REPLY_BYTES,
    CookieJar,
    add_mac2,
    build_initiation,
    read_cookie_reply,
)
from meshnet.wire.datagram import HEADER, HEADER_BYTES, DatagramType
from support.samples import ALICE, BOB, endpoint, flip, rng

INDEX = 0x01020304
HEAD = HEADER.pack(DatagramType.INITIATION, 0, 0, INDEX, 0)
TO_BOB = build_initiation(HEAD, b"noise message" * 9, BOB.static.public)
AT = endpoint(1)


def jar() -> CookieJar:
    return CookieJar(BOB.static.public, rng("jar"))


def fetch_cookie(bob: CookieJar, at: Endpoint = AT, now: float = 0.0) -> bytes:
    return read_cookie_reply(bob.reply(TO_BOB, at, now), TO_BOB, BOB.static.public)


def test_mac1_requires_the_responders_key() -> None:
    assert jar().verify_mac1(TO_BOB)
    assert not jar().verify_mac1(build_initiation(HEAD, b"noise message" * 9, ALICE.static.public))


@given(st.integers(0, 8 * len(TO_BOB) - 1))
def test_modified_initiation_fails_mac1_or_mac2(bit: int) -> None:
    bob = jar()
    with_mac2 = add_mac2(TO_BOB, fetch_cookie(bob))
    assert bob.verify_mac1(with_mac2)
    assert bob.verify_mac2(with_mac2, AT, 1.0)
    changed = flip(with_mac2, bit)
    assert not (bob.verify_mac1(changed) and bob.verify_mac2(changed, AT, 1.0))


def test_cookie_is_valid_for_only_one_address() -> None:
    bob = jar()
    with_mac2 = add_mac2(TO_BOB, fetch_cookie(bob))
    assert bob.verify_mac2(with_mac2, AT, 0.0)
    assert not bob.verify_mac2(with_mac2, Endpoint(AT.host, AT.port + 1), 0.0)
    assert not bob.verify_mac2(with_mac2, endpoint(2), 0.0)


def test_cookie_is_valid_until_the_secret_rotates() -> None:
    bob = jar()
    with_mac2 = add_mac2(TO_BOB, fetch_cookie(bob, now=100.0))
    assert bob.verify_mac2(with_mac2, AT, 100.0 + COOKIE_LIFETIME_S - 0.1)
    assert not bob.verify_mac2(with_mac2, AT, 100.0 + COOKIE_LIFETIME_S)
    again = add_mac2(TO_BOB, fetch_cookie(bob, now=100.0 + COOKIE_LIFETIME_S))
    assert bob.verify_mac2(again, AT, 100.0 + COOKIE_LIFETIME_S)


def test_empty_mac2_is_invalid() -> None:
    assert not jar().verify_mac2(TO_BOB, AT, 0.0)


def test_cookie_from_another_responder_is_invalid() -> None:
    other = CookieJar(BOB.static.public, rng("another secret"))
    assert not jar().verify_mac2(add_mac2(TO_BOB, fetch_cookie(other)), AT, 0.0)


def test_reply_is_shorter_than_the_initiation_and_echoes_its_index() -> None:
    reply = jar().reply(TO_BOB, AT, 0.0)
    assert len(reply) == COOKIE_REPLY_BYTES < len(TO_BOB)
    kind, _, _, index, _ = HEADER.unpack_from(reply)
    assert (kind, index) == (DatagramType.COOKIE_REPLY, INDEX)


def test_reply_cannot_be_decrypted_without_the_initiation() -> None:
    reply = jar().reply(TO_BOB, AT, 0.0)
    other = build_initiation(HEAD, b"another message", BOB.static.public)
    with pytest.raises(AuthenticationError):
        read_cookie_reply(reply, other, BOB.static.public)


@pytest.mark.parametrize("size", [HEADER_BYTES, COOKIE_REPLY_BYTES - 1, COOKIE_REPLY_BYTES + 1])
def test_reply_of_the_wrong_length_is_rejected(size: int) -> None:
    reply = jar().reply(TO_BOB, AT, 0.0).ljust(size, b"\0")[:size]
    with pytest.raises(AuthenticationError):
        read_cookie_reply(reply, TO_BOB, BOB.static.public)


@given(st.integers(8 * HEADER_BYTES, 8 * COOKIE_REPLY_BYTES - 1))
def test_modified_reply_is_rejected(bit: int) -> None:
    with pytest.raises(AuthenticationError):
        read_cookie_reply(flip(jar().reply(TO_BOB, AT, 0.0), bit), TO_BOB, BOB.static.public)
