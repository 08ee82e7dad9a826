"""A minimal netlink(7) client: requests, responses and attribute encoding.

A node sends only a few message types, so this package encodes them directly. A netlink library
would add about 40 % to the node's memory and double its start-up time.
"""

from __future__ import annotations

import contextlib
import enum
import errno
import os
import socket
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from meshnet._util.socket_buffers import set_buffer_size

# linux/netlink.h
NETLINK_ROUTE = 0
NETLINK_NETFILTER = 12
_NLMSG_ERROR = 2
_NLMSG_DONE = 3
_NLM_F_REQUEST = 0x1
_NLM_F_ACK = 0x4
_NLM_F_DUMP_INTR = 0x10
NLM_F_APPEND = 0x800
NLA_F_NESTED = 0x8000
_NLA_TYPE_MASK = 0x3FFF

NFGENMSG = struct.Struct(">BBH")
"""The header of each nfnetlink message: family, version and resource."""
TCMSG = struct.Struct("=BxxxiIII")
"""The header of each tc message: family, interface index, handle, parent and info."""
_MESSAGE = struct.Struct("=IHHII")
_ATTRIBUTE = struct.Struct("=HH")
_ERROR = struct.Struct("=i")
_U32 = struct.Struct("=I")
_RECEIVE_BYTES = 65536
# NLMSG_GOODSIZE at most. Each read makes the kernel build another chunk of the buffer's size.
_FIRST_CHUNK_BYTES = 8192
_BATCH_BYTES = 128 * 1024
# Receive buffer space that the kernel charges for one error response: 768 bytes (SKB_TRUESIZE).
_ERROR_RESPONSE_BYTES = 1024
# Attempts at a consistent dump. On a host that changes constantly, the last dump is used.
_MAX_DUMP_ATTEMPTS = 5
_MAX_LAYOUTS_PER_SIZE = 8
# linux/netlink.h
SOL_NETLINK = 270
NETLINK_NO_ENOBUFS = 5
_NETLINK_CAP_ACK = 10
_NETLINK_GET_STRICT_CHK = 12


RequestMessage = tuple[int, int, bytes]
"""A netlink request: (type, flags, body)."""


class Flags(enum.IntEnum):
    """Combinations of netlink request flags (linux/netlink.h)."""

    ACK = _NLM_F_REQUEST | _NLM_F_ACK
    """Get, change or delete one object."""
    DUMP = _NLM_F_REQUEST | 0x300
    """NLM_F_DUMP: list all objects."""
    CREATE_EXCL = _NLM_F_REQUEST | _NLM_F_ACK | 0x400 | 0x200
    """NLM_F_CREATE and NLM_F_EXCL: create the object, or fail with EEXIST."""
    CREATE = _NLM_F_REQUEST | _NLM_F_ACK | 0x400
    """NLM_F_CREATE alone, for generic netlink, which mistakes NLM_F_EXCL for a dump request
    (ovs_flow_cmd_new in Linux's net/openvswitch/datapath.c)."""
    REPLACE = _NLM_F_REQUEST | _NLM_F_ACK | 0x400 | 0x100
    """NLM_F_CREATE and NLM_F_REPLACE: create the object, or replace the existing one."""


def exchange(
    message_type: int,
    flags: Flags,
    body: bytes,
    protocol: int = NETLINK_ROUTE,
    *,
    limit: int | None = None,
    chunk_filter: Callable[[bytes], bool] | None = None,
    strict: bool = False,
) -> list[bytes]:
    """Send one netlink request and return the bodies of the responses.

    An interrupted dump is retried unless ``chunk_filter`` is passed. That filter is for very large
    dumps: it decides whether each chunk of a few hundred responses is parsed. Raises OSError with
    the kernel's errno, or with E2BIG if there are more than ``limit`` responses. The kernel
    applies the selectors in a dump request only with ``strict`` (Linux 4.20).
    """
    for _ in range(_MAX_DUMP_ATTEMPTS):
        bodies, is_consistent = _exchange(
            message_type, flags, body, protocol, limit, chunk_filter, strict=strict
        )
        if is_consistent or chunk_filter is not None:
            break
    return bodies


def _exchange(
    message_type: int,
    request_flags: Flags,
    body: bytes,
    protocol: int,
    limit: int | None,
    chunk_filter: Callable[[bytes], bool] | None,
    *,
    strict: bool,
) -> tuple[list[bytes], bool]:
    """Send a netlink request once; return the responses and whether the dump was consistent."""
    kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC
    bodies: list[bytes] = []
    is_consistent = True
    with socket.socket(socket.AF_NETLINK, kind, protocol) as s:
        s.bind((0, 0))
        if strict:
            s.setsockopt(SOL_NETLINK, _NETLINK_GET_STRICT_CHK, 1)
        s.send(_MESSAGE.pack(_MESSAGE.size + len(body), message_type, request_flags, 1, 0) + body)
        while True:
            chunk = s.recv(_RECEIVE_BYTES)
            if chunk_filter is not None and not (_may_be_last(chunk) or chunk_filter(chunk)):
                continue
            for response_type, flags, payload in _split_messages(chunk):
                is_consistent = is_consistent and not flags & _NLM_F_DUMP_INTR
                if response_type in (_NLMSG_DONE, _NLMSG_ERROR):
                    # NLMSG_DONE also carries an errno if the dump is incomplete.
                    number = -_ERROR.unpack_from(payload)[0] if len(payload) >= _ERROR.size else 0
                    if number > 0:
                        raise OSError(number, os.strerror(number))
                    return bodies, is_consistent
                if len(bodies) == limit:
                    raise OSError(errno.E2BIG, os.strerror(errno.E2BIG))
                bodies.append(payload)


def read_first(message_type: int, body: bytes) -> bytes:
    """Return the first response of an rtnetlink dump, whose rest the kernel then never builds.

    Raises OSError, with ENOENT if the dump is empty or fails.
    """
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_ROUTE) as s:
        s.send(_MESSAGE.pack(_MESSAGE.size + len(body), message_type, Flags.DUMP, 1, 0) + body)
        response_type, _, payload = next(_split_messages(s.recv(_FIRST_CHUNK_BYTES)))
    if response_type in (_NLMSG_DONE, _NLMSG_ERROR):
        raise OSError(errno.ENOENT, os.strerror(errno.ENOENT))
    return payload


def _may_be_last(chunk: bytes) -> bool:
    """Return True if received bytes may start or end with a netlink response's final message."""
    ends = (_NLMSG_DONE, _NLMSG_ERROR)
    tail_offset = max(0, len(chunk) - _MESSAGE.size - _ERROR.size)
    return any(_MESSAGE.unpack_from(chunk, offset)[1] in ends for offset in (0, tail_offset))


def request_batch(
    requests: Sequence[RequestMessage], protocol: int = NETLINK_ROUTE
) -> dict[int, int]:
    """Send netlink requests in batches; the kernel runs them in order even if some fail.

    Returns the errno of each rejected request, by index. Raises OSError for socket errors.
    """
    errors: dict[int, int] = {}
    with open_batch_socket(protocol) as s:
        _resize_buffers(s, _BATCH_BYTES)
        first, size_bytes = 0, 0
        # Every request may fail, and a user namespace grants a smaller buffer than requested.
        max_batch_size = s.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) // _ERROR_RESPONSE_BYTES
        for number, (_, _, body) in enumerate(requests):
            size_bytes += _MESSAGE.size + len(body)
            is_full = size_bytes > _BATCH_BYTES or number - first + 1 >= max_batch_size
            if is_full or number == len(requests) - 1:
                s.send(_pack_batch(requests[first : number + 1], first, number))
                errors.update(_read_errors(s, number))
                first, size_bytes = number + 1, 0
    return errors


def apply_batch(requests: Sequence[RequestMessage]) -> None:
    """Run a batch of rtnetlink requests; raise OSError for any failure except ENOENT."""
    for error in request_batch(requests).values() if requests else ():
        if error != errno.ENOENT:
            raise OSError(error, os.strerror(error))


def request_transaction(
    s: socket.socket, begin: RequestMessage, requests: Sequence[RequestMessage], end: RequestMessage
) -> None:
    """Run requests between ``begin`` and ``end`` as one atomic batch. Raises OSError.

    ``s`` comes from `open_batch_socket`, and may serve many transactions.
    """
    # Not all kernels acknowledge the batch end message.
    data = _pack_batch((begin, *requests, end), 0, len(requests))
    _resize_buffers(s, len(data))
    with contextlib.suppress(BlockingIOError):  # Discard the responses to a failed transaction.
        while s.recv(_RECEIVE_BYTES, socket.MSG_DONTWAIT):
            pass
    s.send(data)
    # If the kernel rejects ``begin``, it responds to nothing else (nfnetlink_rcv in Linux).
    for _, error in _read_errors(s, len(requests)):
        raise OSError(error, os.strerror(error))


def open_batch_socket(protocol: int) -> socket.socket:
    """Open a netlink socket for batches of requests. Raises OSError."""
    s = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol)
    try:
        s.bind((0, 0))
        s.setsockopt(SOL_NETLINK, _NETLINK_CAP_ACK, 1)
    except OSError:
        s.close()
        raise
    return s


def _resize_buffers(s: socket.socket, size_bytes: int) -> None:
    """Size a socket's buffers for a batch and its error responses."""
    set_buffer_size(s, socket.SO_SNDBUF, 2 * size_bytes + _RECEIVE_BYTES)
    set_buffer_size(s, socket.SO_RCVBUF, 8 * size_bytes + _RECEIVE_BYTES)


def pack_request(message_type: int, body: bytes) -> bytes:
    """Encode a netlink request to which the kernel responds only if it fails."""
    return _pack_batch([(message_type, _NLM_F_REQUEST, body)], 1, 0)


def _pack_batch(requests: Sequence[RequestMessage], first: int, acknowledged: int) -> bytes:
    """Encode netlink requests numbered from ``first``; only ``acknowledged`` asks for an ACK."""
    packed = []
    for number, (message_type, flags, body) in enumerate(requests, first):
        flags = flags | _NLM_F_ACK if number == acknowledged else flags & ~_NLM_F_ACK
        size = _MESSAGE.size + len(body)
        packed.append(_MESSAGE.pack(size, message_type, flags, number, 0))
        packed.append(body.ljust(_align(size) - _MESSAGE.size, b"\0"))
    return b"".join(packed)


def _read_errors(s: socket.socket, last: int) -> Iterator[tuple[int, int]]:
    """Yield the sequence number and errno of each failed netlink request, up to number ``last``."""
    while True:
        data, offset = s.recv(_RECEIVE_BYTES), 0
        while offset + _MESSAGE.size + _ERROR.size <= len(data):
            size, response_type, _flags, number, _port = _MESSAGE.unpack_from(data, offset)
            if response_type == _NLMSG_ERROR:
                if error := -_ERROR.unpack_from(data, offset + _MESSAGE.size)[0]:
                    yield number, error
                if number == last:
                    return
            offset += _align(size)


def parse_messages(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield (type, body) for each netlink message in ``data``."""
    for kind, _, body in _split_messages(data):
        yield kind, body


def _split_messages(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield (type, flags, body) for each netlink message in ``data``."""
    offset = 0
    while offset + _MESSAGE.size <= len(data):
        size, kind, flags, _sequence, _port = _MESSAGE.unpack_from(data, offset)
        if size < _MESSAGE.size:
            return
        yield kind, flags, data[offset + _MESSAGE.size : offset + size]
        offset += _align(size)


class AttrSelector:
    """Extracts a few attributes from many similar messages, much faster than `parse_attrs`.

    It compiles each layout, which is a sequence of attribute headers, into two structs.
    """

    def __init__(self, *kinds: int) -> None:
        self._kinds = kinds
        self._layouts: dict[int, list[_Layout]] = {}
        """The latest layouts, by message size."""

    def select(self, data: bytes) -> dict[int, bytes]:
        """Return the values of the selected attributes in ``data``, which must be well-formed."""
        layouts = self._layouts.setdefault(len(data), [])
        for layout in layouts:
            if layout.headers.unpack_from(data) == layout.signature:
                break
        else:
            layouts.insert(0, layout := self._compile(data))
            del layouts[_MAX_LAYOUTS_PER_SIZE:]
        return dict(zip(layout.kinds, layout.values.unpack_from(data), strict=True))

    def _compile(self, data: bytes) -> _Layout:
        headers, values, kinds, padding = "=", "=", [], 0
        for kind, value in parse_attrs(data):
            headers += f"{padding}xI{len(value)}x"
            values += f"{padding}x4x{len(value)}{'s' if kind in self._kinds else 'x'}"
            padding = _align(len(value)) - len(value)
            if kind in self._kinds:
                kinds.append(kind)
        compiled = struct.Struct(headers)
        return _Layout(compiled, compiled.unpack_from(data), struct.Struct(values), kinds)


class _Layout(NamedTuple):
    headers: struct.Struct
    signature: tuple[int, ...]
    values: struct.Struct
    kinds: list[int]


def parse_attrs(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield (type, value) for each netlink attribute in ``data``."""
    offset = 0
    while offset + _ATTRIBUTE.size <= len(data):
        size, kind = _ATTRIBUTE.unpack_from(data, offset)
        if size < _ATTRIBUTE.size:
            return
        yield kind & _NLA_TYPE_MASK, data[offset + _ATTRIBUTE.size : offset + size]
        offset += _align(size)


def pack_attr(kind: int, value: bytes) -> bytes:
    """Encode one netlink attribute. To nest attributes, pass their concatenation as ``value``."""
    size = _ATTRIBUTE.size + len(value)
    return _ATTRIBUTE.pack(size, kind) + value + bytes(_align(size) - size)


def pack_str(value: str) -> bytes:
    """Encode a string as a NUL-terminated netlink attribute value."""
    return value.encode() + b"\0"


def parse_str(value: bytes) -> str:
    """Decode a NUL-terminated netlink attribute; a missing attribute gives an empty string."""
    return value.rstrip(b"\0").decode(errors="replace")


def pack_u32(value: int) -> bytes:
    return _U32.pack(value)


def parse_u32(value: bytes) -> int:
    """Decode a 32-bit netlink attribute value; a missing attribute gives 0."""
    return int(_U32.unpack(value)[0]) if len(value) == _U32.size else 0


def _align(size: int) -> int:
    return (size + 3) & ~3
