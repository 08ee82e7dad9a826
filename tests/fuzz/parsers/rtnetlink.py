"""Netlink message and attribute parsing always terminates and stays within its input."""

import struct
from collections.abc import Iterator

from meshnet.linux.netlink import pack_attr, pack_str, pack_u32, parse_attrs, parse_messages

COVERS = ("meshnet.linux.netlink:parse_messages", "meshnet.linux.netlink:parse_attrs")

_MESSAGE = struct.Struct("=IHHII")


def check(data: bytes) -> None:
    total = 0
    for _kind, body in parse_messages(data):
        total += _MESSAGE.size + len(body)
        _check_attributes(body)
    assert total <= len(data)
    _check_attributes(data)


def _check_attributes(data: bytes) -> None:
    found = list(parse_attrs(data))
    assert sum(4 + len(value) for _, value in found) <= len(data)
    if b"".join(pack_attr(kind, value) for kind, value in found) != data:
        return
    assert all(kind < 0x4000 for kind, _ in found)


def _message(kind: int, body: bytes) -> bytes:
    size = _MESSAGE.size + len(body)
    return _MESSAGE.pack(size, kind, 0, 1, 0) + body + bytes(-size % 4)


def seeds() -> Iterator[bytes]:
    name, nested = pack_attr(3, pack_str("mesh0")), pack_attr(18, pack_attr(1, pack_str("bridge")))
    body = name + pack_attr(4, pack_u32(1376)) + nested
    yield body
    yield body[:-1]
    yield pack_attr(0x8000 | 3, b"nested")
    yield b"\3\0\1\0" + body
    for message in (_message(16, body), _message(3, b""), _message(2, bytes(4))):
        yield message
        yield message * 3
        yield message[:-1]
    yield _MESSAGE.pack(0, 16, 0, 1, 0) * 2
    yield _MESSAGE.pack(15, 16, 0, 1, 0) + bytes(8)
    yield _MESSAGE.pack(2**32 - 1, 16, 0, 1, 0) + bytes(8)
    yield b"short"
