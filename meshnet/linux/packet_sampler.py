"""Samples the headers of a device's frames through a packet(7) socket.

A classic BPF program (Documentation/networking/filter.rst) selects them in the kernel, so frames
that are not sampled cost almost nothing.
"""

from __future__ import annotations

import array
import contextlib
import errno
import socket
import struct

# linux/if_packet.h, linux/if_ether.h, asm-generic/socket.h
_SOL_PACKET = 263
_ADD_MEMBERSHIP, _STATISTICS, _AUXDATA = 1, 6, 8
_PROMISCUOUS = 1
_ALL_PROTOCOLS = 3
_SO_ATTACH_FILTER, _SO_RCVBUFFORCE = 26, 33
_MEMBERSHIP = struct.Struct("=iHH8x")
_COUNTS = struct.Struct("=II")
_LENGTH = struct.Struct("=4xI12x")
_AUXDATA_BYTES = socket.CMSG_SPACE(_LENGTH.size)
# The kernel doubles this value, and charges one to three kilobytes per sample.
_BUFFER_BYTES = 256 * 1024
_MAX_SNAP_BYTES = 128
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

    def __init__(self, name: str, index: int, program: bytes, *, promiscuous: bool) -> None:
        self.index = index
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
        # With protocol 0 the socket receives nothing until bound, by when it has its filter.
        self._socket = socket.socket(socket.AF_PACKET, kind, 0)
        try:
            self.set_filter(program)
            self._socket.setsockopt(_SOL_PACKET, _AUXDATA, 1)
            with contextlib.suppress(PermissionError):
                self._socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
            self._socket.bind((name, _ALL_PROTOCOLS))
            if promiscuous:
                membership = _MEMBERSHIP.pack(index, _PROMISCUOUS, 0)
                self._socket.setsockopt(_SOL_PACKET, _ADD_MEMBERSHIP, membership)
        except OSError:
            self.close()
            raise

    def set_filter(self, program: bytes) -> None:
        """Replace the BPF program, whose return value is the number of bytes to sample."""
        attach_filter(self._socket, program)

    def read_counts(self) -> tuple[int, int]:
        """Return how many packets were sampled since the last read, and how many were queued."""
        counts = self._socket.getsockopt(_SOL_PACKET, _STATISTICS, _COUNTS.size)
        sampled, dropped = _COUNTS.unpack(counts)
        return sampled, sampled - dropped

    def read(self, limit: int) -> list[tuple[bytes, int]]:
        """Return the oldest sampled Ethernet frames, each as (leading bytes, full length)."""
        samples: list[tuple[bytes, int]] = []
        receive = self._socket.recvmsg
        while len(samples) < limit:
            try:
                head, [(_, _, length)], _, _ = receive(_MAX_SNAP_BYTES, _AUXDATA_BYTES)
            except BlockingIOError:
                break
            except OSError as error:
                if error.errno != errno.ENETDOWN:  # It is reported once, and the queue remains.
                    raise
            else:
                samples.append((head, _LENGTH.unpack(length)[0]))
        return samples

    def clear_error(self) -> None:
        """Clear the packet socket's error after a device goes down, or it would stay readable."""
        self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)

    def fileno(self) -> int:
        """Return a descriptor that is readable while sampled Ethernet frames are queued."""
        return self._socket.fileno()

    def close(self) -> None:
        """Close the packet sampling socket. Idempotent."""
        self._socket.close()
