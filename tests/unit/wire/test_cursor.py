"""The cursor bounds-checks every read and rejects unsafe strings."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.wire.cursor import Cursor, MalformedError, pack_text


def test_integers_are_big_endian() -> None:
    cursor = Cursor(bytes(range(1, 16)))
    assert cursor.read_u8() == 0x01
    assert cursor.read_u16() == 0x0203
    assert cursor.read_u32() == 0x04050607
    assert cursor.read_u64() == 0x08090A0B0C0D0E0F
    cursor.finish()


def test_read_past_the_end_raises_and_does_not_advance() -> None:
    cursor = Cursor(b"ab")
    with pytest.raises(MalformedError, match=r"\b3\b.*\b2\b"):
        cursor.read_bytes(3)
    assert cursor.read_rest() == b"ab"
    assert cursor.read_rest() == b""


def test_finish_rejects_trailing_bytes() -> None:
    cursor = Cursor(b"ab")
    cursor.read_u8()
    with pytest.raises(MalformedError, match=r"\b1\b"):
        cursor.finish()


@pytest.mark.parametrize("text", ["", "a", "Käthe's laptop", "\u4e16\u754c"])
def test_strings_round_trip(text: str) -> None:
    cursor = Cursor(pack_text(text, 64))
    assert cursor.read_text(64) == text
    cursor.finish()


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        b"\x02a",
        b"\x05abcde",
        b"\x01\xff",
        b"\x01\n",
        b"\x04\x1b[2J",
        b"\x02\xc2\x85",
        "\u202e".encode().join((b"\x03", b"")),
    ],
    ids=["none", "truncated", "long", "not utf-8", "newline", "escape", "c1", "bidi override"],
)
def test_invalid_or_unsafe_strings_are_malformed(raw: bytes) -> None:
    with pytest.raises(MalformedError):
        Cursor(raw).read_text(4)


@given(st.lists(st.sampled_from(b"\x00\x01\x02a\n\xc2\xa4\x85"), max_size=8), st.integers(0, 3))
def test_reading_strings_together_equals_reading_each(octets, count):
    def attempt(read):
        cursor = Cursor(bytes(octets))
        try:
            return read(cursor), cursor.remaining
        except MalformedError:
            return None

    each = attempt(lambda cursor: [cursor.read_text(255) for _ in range(count)])
    assert attempt(lambda cursor: cursor.read_texts(count)) == each


@pytest.mark.parametrize("text", ["a" * 5, "\u4e16\u754c", "a\nb", "\x7f"])
def test_unreadable_string_cannot_be_packed(text: str) -> None:
    with pytest.raises(ValueError):
        pack_text(text, 4)


def test_string_length_is_limited_by_its_length_byte() -> None:
    with pytest.raises(ValueError):
        pack_text("a" * 256, 1000)
