"""Creates eBPF maps, programs and tcx links with bpf(2). All functions raise OSError.

Nothing is pinned, so each object ends with its last descriptor.
"""

from __future__ import annotations

import contextlib
import ctypes
import enum
import errno
import mmap
import os
import struct
import sys
from collections.abc import Iterator

from meshnet.linux.bpf.assembler import Field, MapReference

_SYSCALL_NUMBERS = {"x86_64": 321, "aarch64": 280}
# linux/bpf.h
_MAP_CREATE, _MAP_UPDATE, _MAP_DELETE, _PROG_LOAD, _PROG_QUERY, _LINK_CREATE = 0, 2, 3, 5, 16, 28
HASH, _ARRAY, PERCPU_ARRAY, _RINGBUF = 1, 2, 6, 27
NO_PREALLOC, _MMAPABLE = 1 << 0, 1 << 10
SOCKET_FILTER, SCHED_CLS = 1, 3
_RECORD_HEADER_BYTES, _RECORD_BUSY = 8, 1 << 31
_ATTRIBUTE_BYTES = 128
_LOG_BYTES = 64 * 1024
# The programs call no helper that is reserved for the GPL.
_LICENCE = b"Apache-2.0"

_libc = ctypes.CDLL(None, use_errno=True)


class Hook(enum.IntEnum):
    """The attachment points of tcx (Linux 6.6), which precede a device's tc filters."""

    INGRESS = 46
    EGRESS = 47


def _call(
    command: int, layout: str, *values: int | bytes | ctypes.Array[ctypes.c_char]
) -> tuple[int, bytes]:
    """Return the result of bpf(2) and its updated attributes. Buffers are passed by address."""
    number = _SYSCALL_NUMBERS.get(os.uname().machine) if sys.maxsize > 2**32 else None
    if number is None:
        raise OSError(errno.ENOSYS, "only x86-64 and arm64 are supported")
    held = [ctypes.create_string_buffer(v) if isinstance(v, bytes) else v for v in values]
    words = (each if isinstance(each, int) else ctypes.addressof(each) for each in held)
    attributes = ctypes.create_string_buffer(struct.pack(layout, *words), _ATTRIBUTE_BYTES)
    if (result := _libc.syscall(number, command, attributes, _ATTRIBUTE_BYTES)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result, attributes.raw


class Loader(contextlib.ExitStack):
    """Creates maps and programs, and closes their descriptors on exit."""

    def create_map(
        self, kind: int, key_bytes: int, value_bytes: int, size: int, flags: int = 0
    ) -> MapReference:
        fd, _ = _call(_MAP_CREATE, "=5I", kind, key_bytes, value_bytes, size, flags)
        self.callback(os.close, fd)
        return MapReference(fd)

    def load_program(self, kind: int, code: bytes) -> int:
        """Return a program's descriptor. If the verifier rejects it, the error has the reason."""
        arguments = kind, len(code) // 8, code, _LICENCE
        try:
            fd, _ = _call(_PROG_LOAD, "=IIQQ", *arguments)
        except OSError as error:
            log = ctypes.create_string_buffer(_LOG_BYTES)
            with contextlib.suppress(OSError):
                os.close(_call(_PROG_LOAD, "=IIQQIIQ", *arguments, 1, len(log), log)[0])
            # The last line has statistics.
            for line in log.value.decode(errors="replace").splitlines()[-2:-1]:
                raise OSError(errno.ENOEXEC, f"the verifier rejected a program: {line}") from error
            raise
        self.callback(os.close, fd)
        return fd


class SharedArray:
    """An array of ``count`` structures, whose memory this process shares with the programs."""

    def __init__(self, loader: Loader, value_bytes: int, count: int = 1) -> None:
        self.map = loader.create_map(_ARRAY, 4, value_bytes, count, _MMAPABLE)
        self._value_bytes = value_bytes
        self._memory = memoryview(mmap.mmap(self.map.fd, value_bytes * count))

    def read(self, field: Field, index: int = 0) -> int:
        """Read a field with one aligned load, which cannot see half of a concurrent increment."""
        return self._locate(field, index).cast("Q" if field.size == 8 else "I")[0]

    def write(self, field: Field, value: int | bytes, index: int = 0) -> None:
        data = value if isinstance(value, bytes) else value.to_bytes(field.size, "little")
        self._locate(field, index)[:] = data

    def compute_total(self, counter: Field) -> int:
        """Return the sum of a 64-bit field over all structures."""
        return sum(self._memory.cast("Q")[counter.offset // 8 :: self._value_bytes // 8])

    def _locate(self, field: Field, index: int) -> memoryview:
        start = index * self._value_bytes + field.offset
        return self._memory[start : start + field.size]


class RingBuffer:
    """A queue of records from programs. The descriptor of ``map`` is readable while it has any."""

    def __init__(self, loader: Loader, size_bytes: int) -> None:
        self.map = loader.create_map(_RINGBUF, 0, 0, size_bytes)
        self._size_bytes = size_bytes
        page = mmap.PAGESIZE
        self._consumer = memoryview(mmap.mmap(self.map.fd, page)).cast("Q")
        # The data follows the producer's page twice, so a record that wraps around is contiguous.
        shared = mmap.mmap(self.map.fd, page + 2 * size_bytes, prot=mmap.PROT_READ, offset=page)
        self._producer, self._data = memoryview(shared).cast("Q"), memoryview(shared)[page:]

    def read(self) -> Iterator[bytes]:
        """Remove and yield records until the queue is empty."""
        while (position := self._consumer[0]) != self._producer[0]:
            start = position % self._size_bytes + _RECORD_HEADER_BYTES
            (length,) = struct.unpack_from("=I", self._data, start - _RECORD_HEADER_BYTES)
            if length & _RECORD_BUSY:
                return
            record = bytes(self._data[start : start + length])
            self._consumer[0] = position + _RECORD_HEADER_BYTES + length + -length % 8
            yield record


def update_element(table: MapReference, key: bytes, value: bytes) -> None:
    _call(_MAP_UPDATE, "=I4xQQ", table.fd, key, value)


def delete_element(table: MapReference, key: bytes) -> None:
    _call(_MAP_DELETE, "=I4xQ", table.fd, key)


def attach_program(program: int, device: int, hook: Hook) -> int:
    """Append a program to a device's hook, and return the descriptor of the link."""
    return _call(_LINK_CREATE, "=III", program, device, hook)[0]


def count_programs(device: int, hook: Hook) -> int:
    """Return the number of programs on a device's hook. Linux before 6.6 responds with EINVAL."""
    return int.from_bytes(_call(_PROG_QUERY, "=II", device, hook)[1][24:28], "little")
