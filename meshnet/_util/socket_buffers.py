"""Sizes the kernel's buffers of a socket, and reads the state of its receive queue."""

from __future__ import annotations

import socket
import struct

# Missing from the socket module: asm-generic/socket.h.
_FORCE_OPTIONS = {socket.SO_SNDBUF: 32, socket.SO_RCVBUF: 33}
_SO_MEMINFO = 55
# SK_MEMINFO_RMEM_ALLOC and SK_MEMINFO_DROPS in linux/sock_diag.h.
_MEMORY = struct.Struct("=I28xI")


def set_buffer_size(sock: socket.socket, option: int, size_bytes: int) -> None:
    """Set SO_RCVBUF or SO_SNDBUF, beyond the system's limit if the process has CAP_NET_ADMIN."""
    try:
        sock.setsockopt(socket.SOL_SOCKET, _FORCE_OPTIONS[option], size_bytes)
    except PermissionError:
        sock.setsockopt(socket.SOL_SOCKET, option, size_bytes)


def read_queue_state(sock: socket.socket) -> tuple[int, int]:
    """Return the bytes charged to the receive queue, and its total drops. Raises OSError."""
    return _MEMORY.unpack(sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMORY.size))
