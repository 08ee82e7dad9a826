"""Cursor reads return the underlying bytes or raise MalformedError; valid strings round-trip.

The plan holds the number of reads, one byte that describes each read, and the data to read.
"""

from collections.abc import Iterator

from fuzz.plan import Plan, pack_sized
from meshnet.wire.cursor import Cursor, MalformedError, is_clean, pack_text

COVERS = ("meshnet.wire.cursor:Cursor", "meshnet.wire.cursor:is_clean")

_SIZED, _TEXT = 4, 5


def check(data: bytes) -> None:
    plan = Plan(data)
    reads, data = plan.read_sized(), plan.read_rest()
    for count in range(3):
        assert _try_texts(data, count, is_batch=True) == _try_texts(data, count, is_batch=False)
    cursor = Cursor(data)
    at = 0
    try:
        for read in reads:
            at += _read(cursor, read, data[at:])
            assert cursor.remaining == len(data) - at
        cursor.finish()
        assert at == len(data)
    except MalformedError:
        return


def _try_texts(data: bytes, count: int, *, is_batch: bool) -> tuple[list[str], int] | None:
    cursor = Cursor(data)
    try:
        if is_batch:
            return cursor.read_texts(count), cursor.remaining
        return [cursor.read_text(255) for _ in range(count)], cursor.remaining
    except MalformedError:
        return None


def _read(cursor: Cursor, read: int, remaining: bytes) -> int:
    """Perform one read, compare its result with the input, and return the bytes consumed."""
    kind, argument = read % 8, read // 8
    if kind == _TEXT:
        text = cursor.read_text(8 * argument)
        assert is_clean(text)
        packed = pack_text(text, 8 * argument)
        assert remaining.startswith(packed)
        return len(packed)
    if kind == _SIZED:
        value = cursor.read_sized(8 * argument, "piece")
        assert remaining.startswith(len(value).to_bytes(2, "big") + value)
        assert len(value) <= 8 * argument
        return 2 + len(value)
    if kind == 6:
        assert cursor.read_bytes(argument) == remaining[:argument]
        return argument
    if kind == 7:
        assert cursor.read_rest() == remaining
        return len(remaining)
    size = (1, 2, 4, 8)[kind]
    number = (cursor.read_u8, cursor.read_u16, cursor.read_u32, cursor.read_u64)
    assert number[kind]() == int.from_bytes(remaining[:size], "big")
    return size


def seeds() -> Iterator[bytes]:
    texts = ("", "host-1", "Zürich", "a\x7f", "a\u2028", "a\u202e", "\x00", "日本")
    for text in texts:
        yield pack_sized(bytes((_TEXT + 8 * 31,))) + pack_sized(text.encode())
    yield pack_sized(bytes((_TEXT + 8,))) + pack_sized(b"longer than eight")
    yield pack_sized(bytes((_TEXT + 8,))) + pack_sized(b"\xff\xfe")
    yield pack_sized(bytes((0, 1, 2, 3, 6 + 8 * 3))) + bytes(range(18))
    for sized in (b"\0\3abc", b"\0\x09too many", b"\0\3ab", b"\0"):
        yield pack_sized(bytes((_SIZED + 8,))) + sized
    yield pack_sized(bytes((0, 7))) + b"the rest"
    yield pack_sized(bytes((3,))) + b"short"
    yield pack_sized(bytes((0,))) + b"too much"
