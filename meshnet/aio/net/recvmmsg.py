"""Batched UDP reads with recvmmsg(2), for datagrams that the kernel does not coalesce.

The socket module lacks this call, and one system call per datagram costs as much as all its other
processing. The datagrams are placed contiguously, as GRO would place them.
"""

from __future__ import annotations

import ctypes
import functools
import mmap
import socket
import struct
import sys
from itertools import groupby

from meshnet.aio.net.recv_batch import ANCILLARY_BYTES, Received, parse_ancillary
from meshnet.aio.net.sockaddr import SocketAddress
from meshnet.wire.offload.rx_buffer import MAX_BURST_BYTES, MAX_READ_BYTES

# A burst holds 46 full-size datagrams.
MAX_BATCH = 48
_NAME_BYTES = 28
"""The size of struct sockaddr_in6, the larger of the two families."""
_MAX_DATAGRAM_BYTES = 65536
_MAX_CACHED_LAYOUTS = 64
# struct mmsghdr: name, namelen, iov, iovlen, control, controllen, flags, msg_len.
_IS_64_BIT = struct.calcsize("P") == 8
_MESSAGE = struct.Struct("@PIPNPNi4xI4x" if _IS_64_BIT else "@PIPNPNiI")
_IOVEC = struct.Struct("@PN")
_WORD_BYTES = 4
_CONTROL_SIZE_AT, _SIZE_AT = (40, 56) if _IS_64_BIT else (20, 28)
# struct cmsghdr: length including the data, level, type.
_CONTROL = struct.Struct("@Nii")
_NAMES = struct.Struct(f"{_NAME_BYTES}s" * MAX_BATCH)
_CONTROLS = struct.Struct(f"{ANCILLARY_BYTES}s" * MAX_BATCH)
_NO_CONTROLS = bytes(_CONTROLS.size)
_Metadata = tuple[SocketAddress, int, bytes]
"""A datagram's source, its GRO segment size or 0, and its local address."""


class BatchReader:
    """Reads batches of UDP datagrams with recvmmsg into ``memory``, which must not be resized."""

    def __init__(self, memory: bytearray) -> None:
        """Bind to libc's recvmmsg. Raises AttributeError if libc lacks it."""
        self._recvmmsg = ctypes.CDLL(None, use_errno=True).recvmmsg
        self._memory = memoryview(memory)
        self._memory_at = _get_buffer_address(memory)
        # Receives the tail of an unexpectedly long datagram, to avoid truncation. Untouched pages
        # cost nothing.
        self._overflow = mmap.mmap(-1, MAX_BATCH * _MAX_DATAGRAM_BYTES)
        self._names = bytearray(MAX_BATCH * _NAME_BYTES)
        self._controls = bytearray(MAX_BATCH * ANCILLARY_BYTES)
        self._layouts: dict[tuple[int, int], tuple[bytearray, bytes]] = {}
        self._messages = bytearray(MAX_BATCH * _MESSAGE.size)
        self._messages_at = ctypes.c_void_p(_get_buffer_address(self._messages))
        words, step = memoryview(self._messages).cast("I"), _MESSAGE.size // _WORD_BYTES
        self._sizes = words[_SIZE_AT // _WORD_BYTES :: step]
        self._control_sizes = words[_CONTROL_SIZE_AT // _WORD_BYTES :: step]

    def extend_burst(
        self, fd: int, at: int, datagram_bytes: int, source: SocketAddress, local_ip: bytes
    ) -> tuple[int, list[Received]]:
        """Extend a burst that ends at offset ``at`` with datagrams of the same size and addresses.

        Returns the number of bytes appended, and any datagrams that do not belong to the burst. A
        pending error from an earlier send is treated as an empty read.
        """
        limit = min(MAX_BATCH, (MAX_BURST_BYTES - at) // datagram_bytes)
        if limit <= 0:
            return 0, []
        _, headers = self._layouts.get((at, datagram_bytes)) or self._prepare(at, datagram_bytes)
        self._messages[: len(headers)] = headers
        # The kernel overwrites only the bytes that it uses, but all of them are compared.
        self._controls[:] = _NO_CONTROLS
        total = self._recvmmsg(fd, self._messages_at, limit, socket.MSG_DONTWAIT, None)
        if total <= 0:
            return 0, []
        grown, others, first = 0, list[Received](), 0
        for size, count, (address, gro_bytes, local) in self._group_datagrams(total):
            segment_bytes, end = gro_bytes or size, first + count
            if (
                not others
                and grown % datagram_bytes == 0  # A shorter datagram ends the burst.
                and (address, local, segment_bytes) == (source, local_ip, size)
                and 0 < size <= datagram_bytes
            ):
                taken = count if size == datagram_bytes else 1
                grown, first = grown + taken * size, first + taken
            # Equal datagrams stay together, up to the size of one read.
            step = MAX_READ_BYTES // size if size and not gro_bytes else 1
            for start in range(first, end, step):
                numbers = range(start, min(start + step, end))
                data = self._copy_datagrams(at, datagram_bytes, numbers, size)
                others.append(Received(data, segment_bytes, address, local))
            first = end
        return grown, others

    def _group_datagrams(self, count: int) -> list[tuple[int, int, _Metadata]]:
        """Return the size, count and metadata of each run of equal datagrams just received."""
        names, controls = _NAMES.unpack(self._names), _CONTROLS.unpack(self._controls)
        keys = zip(self._sizes[:count], names, controls, self._control_sizes, strict=False)
        return [
            (size, len(list(group)), _parse_metadata(name, control[:control_bytes]))
            for (size, name, control, control_bytes), group in groupby(keys)
        ]

    def _copy_datagrams(self, at: int, slot_bytes: int, numbers: range, size: int) -> bytes:
        """Return the concatenated datagrams of one ``size`` from the slots that start at ``at``."""
        if size == slot_bytes:
            return self._memory[at + numbers.start * size : at + numbers.stop * size].tobytes()
        chunks: list[bytes | memoryview] = []
        for number in numbers:
            start, overflow_at = at + number * slot_bytes, number * _MAX_DATAGRAM_BYTES
            chunks.append(self._memory[start : start + min(size, slot_bytes)])
            chunks.append(self._overflow[overflow_at : overflow_at + max(0, size - slot_bytes)])
        return b"".join(chunks)

    def _prepare(self, at: int, datagram_bytes: int) -> tuple[bytearray, bytes]:
        if len(self._layouts) >= _MAX_CACHED_LAYOUTS:
            self._layouts.clear()
        overflow_at, iovecs = (
            _get_buffer_address(self._overflow),
            bytearray(2 * MAX_BATCH * _IOVEC.size),
        )
        names_at, controls_at = (
            _get_buffer_address(self._names),
            _get_buffer_address(self._controls),
        )
        iovecs_at, headers = _get_buffer_address(iovecs), bytearray()
        for number in range(MAX_BATCH):
            start = self._memory_at + at + number * datagram_bytes
            overflow = overflow_at + number * _MAX_DATAGRAM_BYTES
            iovec = _IOVEC.pack(start, datagram_bytes) + _IOVEC.pack(overflow, _MAX_DATAGRAM_BYTES)
            iovecs[number * len(iovec) : (number + 1) * len(iovec)] = iovec
            headers += _MESSAGE.pack(
                names_at + number * _NAME_BYTES,
                _NAME_BYTES,
                iovecs_at + number * len(iovec),
                2,
                controls_at + number * ANCILLARY_BYTES,
                ANCILLARY_BYTES,
                0,
                0,
            )
        prepared = self._layouts[at, datagram_bytes] = iovecs, bytes(headers)
        return prepared


_ORDER = sys.byteorder


def _get_buffer_address(memory: bytearray | mmap.mmap) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


@functools.lru_cache(256)
def _parse_metadata(name: bytes, control: bytes) -> _Metadata:
    at, ancillary = 0, []
    while at < len(control):
        size, level, kind = _CONTROL.unpack_from(control, at)
        ancillary.append((level, kind, control[at + _CONTROL.size : at + size]))
        at += socket.CMSG_SPACE(size - _CONTROL.size)
    return _parse_name(name), *parse_ancillary(ancillary, 0)


def _parse_name(name: bytes) -> SocketAddress:
    family = int.from_bytes(name[:2], _ORDER)
    port = int.from_bytes(name[2:4], "big")
    if family == socket.AF_INET:
        return socket.inet_ntoa(name[4:8]), port
    scope = int.from_bytes(name[24:28], _ORDER)
    return socket.inet_ntop(socket.AF_INET6, name[8:24]), port, 0, scope
