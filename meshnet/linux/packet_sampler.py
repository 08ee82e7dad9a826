"""Samples the headers of a device's frames through a packet(7) socket.

A classic BPF program (Documentation/networking/filter.rst) selects them in the kernel, so frames
that are not sampled cost almost nothing. The kernel copies the samples to a ring in shared memory
(Documentation/networking/packet_mmap.rst), as a system call for each would double their cost.
"""

from __future__ import annotations

import array
import mmap
import socket
import struct

# linux/if_packet.h, linux/if_ether.h, asm-generic/socket.h
_SOL_PACKET = 263
_ADD_MEMBERSHIP, _RX_RING, _STATISTICS, _VERSION = 1, 5, 6, 10
_TPACKET_V2 = 1
_STATUS_KERNEL, _STATUS_USER = 0, 1
_PROMISCUOUS = 1
_ALL_PROTOCOLS = 3
_SO_ATTACH_FILTER = 26
_MEMBERSHIP = struct.Struct("=iHH8x")
_COUNTS = struct.Struct("=II")
_RING_REQUEST = struct.Struct("=IIII")
# struct tpacket2_hdr: status, length, sampled length, offset of the Ethernet header.
_SLOT_HEADER = struct.Struct("=IIIH")
# A slot has room for 190 bytes of a frame. The ring consists of whole pages of up to 64 kB.
_SLOT_BYTES = 256
_WORD_BYTES = 4
_INSTRUCTION_BYTES = 8


def attach_filter(s: socket.socket, program: bytes) -> None:
    """Replace a socket's filter by an array of ``struct sock_filter``. Raises OSError."""
    instructions = array.array("B", program)
    fprog = struct.pack("HP", len(program) // _INSTRUCTION_BYTES, instructions.buffer_info()[0])
    s.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, fprog)


class SampleSocket:
    """A packet socket that samples the frames of one device. Opening it raises OSError.

    A bridge passes forwarded frames to the socket only if it is ``promiscuous``. The kernel reverts
    that mode when the socket closes, even after `kill -9`.
    """

    def __init__(
        self, name: str, index: int, program: bytes, capacity: int, *, promiscuous: bool
    ) -> None:
        """Open a socket that queues ``capacity`` samples, which must be a multiple of 256."""
        self._size_bytes = capacity * _SLOT_BYTES
        self._next_at = 0
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
        # With protocol 0 the socket receives nothing until bound, by when it has its filter.
        self._socket = socket.socket(socket.AF_PACKET, kind, 0)
        try:
            self.set_filter(program)
            self._socket.setsockopt(_SOL_PACKET, _VERSION, _TPACKET_V2)
            pages = self._size_bytes // mmap.PAGESIZE
            request = _RING_REQUEST.pack(mmap.PAGESIZE, pages, _SLOT_BYTES, capacity)
            self._socket.setsockopt(_SOL_PACKET, _RX_RING, request)
            self._socket.bind((name, _ALL_PROTOCOLS))
            if promiscuous:
                membership = _MEMBERSHIP.pack(index, _PROMISCUOUS, 0)
                self._socket.setsockopt(_SOL_PACKET, _ADD_MEMBERSHIP, membership)
            self._ring = mmap.mmap(self._socket.fileno(), self._size_bytes)
        except OSError:
            self._socket.close()
            raise
        self._words = memoryview(self._ring).cast("I")

    def set_filter(self, program: bytes) -> None:
        """Replace the BPF program, whose return value is the number of bytes to sample."""
        attach_filter(self._socket, program)

    def read_counts(self) -> tuple[int, int]:
        """Return how many packets were sampled since the last read, and how many were queued."""
        counts = self._socket.getsockopt(_SOL_PACKET, _STATISTICS, _COUNTS.size)
        sampled, dropped = _COUNTS.unpack(counts)
        return sampled, sampled - dropped

    def has_queued(self, count: int) -> bool:
        """Return True if at least ``count`` samples are queued, without a system call."""
        at = (self._next_at + (count - 1) * _SLOT_BYTES) % self._size_bytes
        return bool(self._words[at // _WORD_BYTES] & _STATUS_USER)

    def read(self, limit: int) -> list[tuple[bytes, int]]:
        """Return the oldest sampled Ethernet frames, each as (leading bytes, full length).

        The result ends before a sample that the kernel has counted, but is still writing.
        """
        samples: list[tuple[bytes, int]] = []
        ring, words, at, unpack = self._ring, self._words, self._next_at, _SLOT_HEADER.unpack_from
        for _ in range(limit):
            status, length, snap_bytes, offset = unpack(ring, at)
            if not status & _STATUS_USER:
                break
            samples.append((ring[at + offset : at + offset + snap_bytes], length))
            words[at // _WORD_BYTES] = _STATUS_KERNEL
            at = (at + _SLOT_BYTES) % self._size_bytes
        self._next_at = at
        return samples

    def clear_error(self) -> None:
        """Clear the packet socket's error after a device goes down, or it would stay readable."""
        self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)

    def fileno(self) -> int:
        """Return a descriptor that is readable while sampled Ethernet frames are queued."""
        return self._socket.fileno()

    def close(self) -> None:
        """Close the packet sampling socket. Idempotent."""
        self._words.release()
        self._ring.close()
        self._socket.close()
