"""Tests for parsing rtnetlink notifications. The netns tests cover when the kernel sends them."""

import errno
import ipaddress
import os
import socket
import struct

import pytest

from meshnet.linux.monitor import Changes, ChangeSocket, Network, parse_route_change
from meshnet.linux.netlink import pack_attr, pack_str, pack_u32

UNICAST, LOCAL = 1, 2
DESTINATION, DEVICE, GATEWAY = 1, 4, 5
OUT = 3
NAME, MTU, LINKINFO, KIND = 3, 4, 18, 1
NEWADDR, DELADDR, NEWROUTE, DELROUTE, NEWLINK, DELLINK = 20, 21, 24, 25, 16, 17
DELRULE = 33


def route(family: int, prefix: int, to: str | None, kind: int = UNICAST) -> bytes:
    head = struct.pack("=BBBBBBBBI", family, prefix, 0, 0, 254, 3, 0, kind, 0)
    destination = pack_attr(DESTINATION, ipaddress.ip_address(to).packed) if to else b""
    return head + destination + pack_attr(GATEWAY, bytes(4)) + pack_attr(DEVICE, pack_u32(OUT))


def device(name: str, kind: str = "") -> bytes:
    info = pack_attr(LINKINFO, pack_attr(KIND, pack_str(kind))) if kind else b""
    return bytes(16) + pack_attr(MTU, bytes(4)) + pack_attr(NAME, pack_str(name)) + info


@pytest.mark.parametrize(
    ("body", "network"),
    [
        (route(socket.AF_INET, 24, "192.0.2.0"), "192.0.2.0/24"),
        (route(socket.AF_INET, 32, "192.0.2.7"), "192.0.2.7/32"),
        (route(socket.AF_INET, 0, None), "0.0.0.0/0"),
        (route(socket.AF_INET6, 64, "2001:db8::"), "2001:db8::/64"),
        (route(socket.AF_INET6, 0, None), "::/0"),
    ],
)
def test_route_destination_and_device_are_parsed(body: bytes, network: str) -> None:
    assert list(parse_route_change(body)) == [(ipaddress.ip_network(network), (OUT,))]


@pytest.mark.parametrize(
    "body",
    [
        b"",
        route(socket.AF_INET, 24, "192.0.2.0")[:11],
        route(socket.AF_INET, 32, "192.0.2.7", LOCAL),
        route(socket.AF_INET, 33, "192.0.2.0"),
        route(socket.AF_INET6, 24, "192.0.2.0"),
        route(socket.AF_BRIDGE if hasattr(socket, "AF_BRIDGE") else 7, 0, None),
    ],
)
def test_malformed_or_non_unicast_route_is_ignored(body: bytes) -> None:
    assert list(parse_route_change(body)) == []


class FakeSocket:
    """A fake netlink socket that returns or raises a scripted sequence."""

    def __init__(self, *script: bytes | OSError) -> None:
        self._script = list(script)

    def recv(self, _size: int) -> bytes:
        if not self._script:
            raise BlockingIOError
        item = self._script.pop(0)
        if isinstance(item, OSError):
            raise item
        return item


def read(*script: bytes | OSError) -> Changes:
    changes = ChangeSocket.__new__(ChangeSocket)
    changes._socket = FakeSocket(*script)  # type: ignore[assignment]
    return changes.read()


def message(kind: int, body: bytes = b"") -> bytes:
    return struct.pack("=IHHII", 16 + len(body), kind, 0, 0, 0) + body


def overflow_error() -> OSError:
    return OSError(errno.ENOBUFS, os.strerror(errno.ENOBUFS))


INDEXES = frozenset({0})
VETH = frozenset({"veth1"})
NETWORK: Network = ipaddress.ip_network("192.0.2.0/24")


@pytest.mark.parametrize(
    ("received", "changes"),
    [
        ([], Changes(False, (), False)),
        ([message(NEWLINK)], Changes(False, (), False)),
        ([message(NEWADDR)], Changes(True, (), False)),
        ([message(DELADDR) + message(NEWLINK)], Changes(True, (), False)),
        (
            [message(kind, device(f"mesh{kind}")) for kind in (NEWLINK, DELLINK)],
            Changes(
                False, (), False, frozenset({"mesh16", "mesh17"}), may_stack=True, indexes=INDEXES
            ),
        ),
        (
            [message(NEWLINK, device("veth1", "veth"))],
            Changes(False, (), False, VETH, indexes=INDEXES),
        ),
        ([message(DELRULE)], Changes(False, (), False, rules=True)),
        (
            [
                message(kind, route(socket.AF_INET, 24, "192.0.2.0"))
                for kind in (NEWROUTE, DELROUTE)
            ],
            Changes(False, (NETWORK,), False, route_devices=frozenset((OUT,))),
        ),
        ([overflow_error(), message(NEWADDR)], Changes(True, (), True)),
    ],
)
def test_notifications_are_summarised(received: list[bytes | OSError], changes: Changes) -> None:
    assert read(*received) == changes
    assert bool(read(*received)) == (changes != Changes(False, (), False))


def test_reads_per_iteration_are_bounded() -> None:
    script: list[bytes | OSError] = [message(NEWADDR)] * 100
    changes = ChangeSocket.__new__(ChangeSocket)
    changes._socket = fake = FakeSocket(*script)  # type: ignore[assignment]
    changes.read()
    assert 0 < len(fake._script) < 100


def test_fatal_socket_error_is_raised() -> None:
    with pytest.raises(OSError, match="Bad file"):
        read(OSError(errno.EBADF, os.strerror(errno.EBADF)))
