"""Tests for netlink encoding and exchanges. The netns tests cover the real kernel."""

import errno
import inspect
import os
import socket
import struct
import subprocess
import sys
from collections.abc import Callable

import pytest

from meshnet.linux import genetlink, links
from meshnet.linux.fastpath import ipsec
from meshnet.linux.firewall import nftables
from meshnet.linux.netlink import (
    Flags,
    exchange,
    pack_attr,
    pack_str,
    pack_u32,
    parse_attrs,
    parse_messages,
)
from support.prerequisites import require

_DONE = 3
_MULTI, _INTERRUPTED = 0x2, 0x10


@pytest.mark.parametrize("size", range(10))
def test_attributes_are_padded_to_four_bytes_and_read_back(size: int) -> None:
    first, second = bytes(range(size)), b"next"
    packed = pack_attr(3, first) + pack_attr(7, second)
    assert len(packed) % 4 == 0
    assert list(parse_attrs(packed)) == [(3, first), (7, second)]


def test_attribute_length_includes_the_header_but_not_the_padding() -> None:
    assert int.from_bytes(pack_attr(3, b"abcde")[:2], sys.byteorder) == 4 + 5


def test_attributes_nest() -> None:
    inner = pack_attr(1, pack_str("bridge")) + pack_attr(2, pack_u32(1376))
    [(kind, value)] = parse_attrs(pack_attr(18, inner))
    assert kind == 18
    number = (1376).to_bytes(4, sys.byteorder)
    assert list(parse_attrs(value)) == [(1, b"bridge\0"), (2, number)]


def test_nested_flag_is_masked_from_the_type() -> None:
    nested = 1 << 15
    assert list(parse_attrs(pack_attr(nested | 18, b"abcd"))) == [(18, b"abcd")]


def test_an_attribute_shorter_than_its_header_ends_the_list() -> None:
    assert list(parse_attrs(pack_attr(1, b"") + bytes(8))) == [(1, b"")]


def message(kind: int, body: bytes, size: int | None = None, flags: int = 0) -> bytes:
    header_bytes = 16
    return struct.pack("=IHHII", size or header_bytes + len(body), kind, flags, 1, 0) + body


def test_messages_in_one_response_are_split() -> None:
    three = message(16, b"body") + message(16, b"more") + message(3, b"")
    assert list(parse_messages(three)) == [(16, b"body"), (16, b"more"), (3, b"")]


def test_message_shorter_than_its_header_ends_the_response() -> None:
    assert list(parse_messages(message(16, b"body") + message(16, bytes(8), size=3))) == [
        (16, b"body")
    ]


class FakeKernel:
    """A fake for all netlink sockets that returns the next of ``responses`` on each read."""

    def __init__(self, *responses: bytes) -> None:
        self.responses = list(responses)

    def __call__(self, *_kind: int) -> FakeKernel:
        return self

    def __enter__(self) -> FakeKernel:
        return self

    def __exit__(self, *_error: object) -> None:
        pass

    def bind(self, _address: tuple[int, int]) -> None:
        pass

    def send(self, request: bytes) -> int:
        return len(request)

    def recv(self, _size: int) -> bytes:
        return self.responses.pop(0)


def done(error: int = 0, flags: int = 0) -> bytes:
    return message(_DONE, struct.pack("=i", -error), flags=_MULTI | flags)


@pytest.mark.parametrize("where", ["in an entry", "at the end"])
def test_interrupted_dump_is_retried(monkeypatch: pytest.MonkeyPatch, where: str) -> None:
    flags = (_INTERRUPTED, 0) if where == "in an entry" else (0, _INTERRUPTED)
    half = message(16, b"half", flags=_MULTI | flags[0]) + done(flags=flags[1])
    kernel = FakeKernel(half, half, message(16, b"this") + message(16, b"that") + done())
    monkeypatch.setattr(socket, "socket", kernel)
    assert exchange(18, Flags.DUMP, b"") == [b"this", b"that"]
    assert not kernel.responses


@pytest.mark.parametrize(
    "dump",
    [
        links.list_links,
        lambda: nftables.read_rules(nftables.TableId("inet", "ours")),
        lambda: ipsec.remove_policies(bytes(16)),
        lambda: list(genetlink.query(20, 3, b"")),
    ],
    ids=["devices", "rules", "policies", "modules"],
)
def test_dump_that_ends_with_an_error_raises(
    monkeypatch: pytest.MonkeyPatch, dump: Callable[[], object]
) -> None:
    monkeypatch.setattr(socket, "socket", FakeKernel(done(errno.ENOMEM)))
    with pytest.raises(OSError, match=os.strerror(errno.ENOMEM)):
        dump()


def count_batch_errors() -> int:
    """Delete 3000 missing FDB entries in one batch. Self-contained, to run in a child process."""
    from meshnet.linux import links, netlink
    from meshnet.linux.fastpath import fdb

    links.create_bridge("br0", bytes((2, 0, 0, 0, 0, 1)), 1500)
    bridge = links.find_link("br0")
    assert bridge is not None
    macs = [bytes((2, 0, 0, 1)) + n.to_bytes(2, "big") for n in range(3000)]
    return len(netlink.request_batch([fdb.build_port_delete(mac, bridge.index) for mac in macs]))


def test_large_batch_completes_in_a_user_namespace() -> None:
    """In a user namespace, root cannot exceed the unprivileged socket buffer limit."""
    code = f"{inspect.getsource(count_batch_errors)}\nprint({count_batch_errors.__name__}())"
    unshare = ("unshare", "--user", "--map-root-user", "--net")
    require("a bridge in a user namespace", *unshare, "ip", "link", "add", "type", "bridge")
    result = subprocess.run(
        [*unshare, sys.executable, "-c", code], capture_output=True, text=True, check=False
    )
    assert result.stdout == "3000\n", result.stderr
