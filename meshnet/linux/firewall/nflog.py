"""Receives the frames that an nftables `log group` rule of the bridge family selects (NFLOG)."""

from __future__ import annotations

import bisect
import contextlib
import errno
import socket
import struct
from collections import deque

from meshnet._util.socket_buffers import read_queue_state, set_buffer_size
from meshnet.linux import kernel
from meshnet.linux.netlink import (
    NETLINK_NETFILTER,
    NETLINK_NO_ENOBUFS,
    NFGENMSG,
    SOL_NETLINK,
    AttrSelector,
    pack_attr,
    pack_request,
    parse_messages,
)

# linux/netfilter/nfnetlink_log.h
_PACKET, _CONFIG = 4 << 8 | 0, 4 << 8 | 1
_COMMAND, _MODE, _BUFFER_SIZE, _TIMEOUT, _THRESHOLD, _FLAGS = 1, 2, 3, 4, 5, 6
_BIND, _UNBIND, _COPY_PACKET = 1, 2, 2
_INPUT, _OUTPUT, _INPUT_PORT, _OUTPUT_PORT, _PAYLOAD, _ETHERNET_HEADER = 4, 5, 6, 7, 9, 21
_SEQUENCE, _SEQUENCE_FLAG = 12, 1
# linux/netlink.h
_NLMSG_ERROR = 2

_ETHERNET_BYTES, _IPV6_HEADER_BYTES = 14, 40
# Other programs use small group numbers. A socket takes the first of these that is free.
_GROUPS = range(0x6D00, 0x6D20)
# The largest message, and the least metadata that the kernel charges for a batch (sk_buff).
_MESSAGE_BYTES, _BATCH_BYTES = 320, 256
_RECEIVE_BYTES = 16384
_BATCH_TIMEOUT_CENTISECONDS = 1000


class LogSocket:
    """An NFLOG socket that samples the frames of one bridge, like a `SampleSocket`.

    The kernel delivers samples in batches of ``batch_size``. Completing a partial batch can lose a
    sample, so only a socket with a size of 1 receives them all. Opening it raises OSError.
    """

    def __init__(self, bridge_index: int, snap_bytes: int, capacity: int, batch_size: int) -> None:
        self.foreign_ports: set[int] = set()
        """The other bridges' ports whose frames `read` has discarded. The owner drains this."""
        self._bridge = bridge_index.to_bytes(4)
        self._batch_size = batch_size
        self._buffer_bytes = batch_size * _MESSAGE_BYTES
        self._messages: deque[bytes] = deque()
        self._dropped = 0
        self._selector = AttrSelector(
            _INPUT, _OUTPUT, _INPUT_PORT, _OUTPUT_PORT, _PAYLOAD, _ETHERNET_HEADER, _SEQUENCE
        )
        self._settings = b"".join(
            (
                pack_attr(_COMMAND, bytes((_BIND,))),
                pack_attr(_MODE, struct.pack(">IBx", snap_bytes - _ETHERNET_BYTES, _COPY_PACKET)),
                pack_attr(_BUFFER_SIZE, self._buffer_bytes.to_bytes(4)),
                pack_attr(_TIMEOUT, _BATCH_TIMEOUT_CENTISECONDS.to_bytes(4)),
                pack_attr(_THRESHOLD, batch_size.to_bytes(4)),
                pack_attr(_FLAGS, _SEQUENCE_FLAG.to_bytes(2)),
            )
        )
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
        self._socket = socket.socket(socket.AF_NETLINK, kind, NETLINK_NETFILTER)
        try:
            self._socket.setsockopt(SOL_NETLINK, NETLINK_NO_ENOBUFS, 1)
            size_bytes = self._estimate_bytes(capacity) // 2  # The kernel doubles it.
            set_buffer_size(self._socket, socket.SO_RCVBUF, size_bytes)
            self.group = self._bind_free_group()
        except OSError:
            self._socket.close()
            raise

    def _bind_free_group(self) -> int:
        number = 0
        for group in _GROUPS:
            self._socket.send(_pack_config(group, self._settings))
            try:
                kind, body = next(
                    parse_messages(self._socket.recv(_RECEIVE_BYTES, socket.MSG_PEEK))
                )
            except BlockingIOError:
                return group
            if kind != _NLMSG_ERROR:
                return group  # An earlier process has left its rules, which are already logging.
            self._socket.recv(_RECEIVE_BYTES)
            if (number := -struct.unpack_from("=i", body)[0]) not in (errno.EPERM, errno.EBUSY):
                break
        if number == errno.EINVAL:
            raise OSError(number, kernel.NFLOG.absence)
        raise OSError(number, f"cannot bind an NFLOG group ({errno.errorcode[number]})")

    def _estimate_bytes(self, samples: int) -> int:
        return -(-samples // self._batch_size) * (self._buffer_bytes + 2 * _BATCH_BYTES)

    def read_counts(self) -> tuple[int, int]:
        """Return how many packets were sampled since the last read, and how many were queued.

        After an overflow of batches, the last frames to be read are those that preceded it.
        """
        before = len(self._messages)
        self._receive()
        if self._batch_size > 1:
            # Only unbinding delivers a partial batch (__instance_destroy in nfnetlink_log.c).
            unbind = _pack_config(self.group, pack_attr(_COMMAND, bytes((_UNBIND,))))
            self._socket.send(unbind + _pack_config(self.group, self._settings))
            self._receive()
        _, dropped = read_queue_state(self._socket)
        lost, self._dropped = (dropped - self._dropped) * self._batch_size, dropped
        if lost and self._messages and self._batch_size > 1:
            self._messages.rotate(-self._find_overflow())
        return len(self._messages) - before + lost, len(self._messages) - before

    def _find_overflow(self) -> int:
        """Return the index of the first message after the gap in the sequence numbers."""

        def compute_offset(index: int) -> int:
            values = self._selector.select(self._messages[index][NFGENMSG.size :])
            return int.from_bytes(values.get(_SEQUENCE, b"")) - index

        # A full queue precedes the gap. A message that raced with the binding has no number.
        indexes, middle = range(len(self._messages)), len(self._messages) // 2
        offset = compute_offset(middle)
        return bisect.bisect(indexes, False, middle, key=lambda at: compute_offset(at) != offset)

    def _receive(self) -> None:
        """Receive about what is queued now, because a flood could keep the socket readable."""
        queued_bytes, _ = read_queue_state(self._socket)
        with contextlib.suppress(BlockingIOError):
            while queued_bytes > 0:
                batch = self._socket.recv(_RECEIVE_BYTES)
                queued_bytes -= len(batch) + _BATCH_BYTES
                self._messages += (body for kind, body in parse_messages(batch) if kind == _PACKET)

    def has_queued(self, count: int) -> bool:
        """Return True if about ``count`` or more samples are queued, in complete batches."""
        return read_queue_state(self._socket)[0] > self._estimate_bytes(count - 1)

    def read(self, limit: int) -> list[tuple[bytes, int]]:
        """Return the oldest counted frames, each as (leading bytes, full length).

        The frames of other bridges have no leading bytes.
        """
        return [
            self._parse(self._messages.popleft()) for _ in range(min(limit, len(self._messages)))
        ]

    def _parse(self, message: bytes) -> tuple[bytes, int]:
        values = self._selector.select(message[NFGENMSG.size :])
        # A kernel without CONFIG_BRIDGE_NETFILTER reports only the port, so all frames count.
        port = values.get(_INPUT_PORT) or values.get(_OUTPUT_PORT)
        if port and (values.get(_INPUT) or values.get(_OUTPUT)) != self._bridge:
            self.foreign_ports.add(int.from_bytes(port))
            return b"", 0
        frame = values.get(_ETHERNET_HEADER, b"") + values.get(_PAYLOAD, b"")
        # The message has no field for the original length.
        if frame[12:14] == b"\x08\x00":
            return frame, _ETHERNET_BYTES + int.from_bytes(frame[16:18])
        if frame[12:14] == b"\x86\xdd":
            return frame, _ETHERNET_BYTES + _IPV6_HEADER_BYTES + int.from_bytes(frame[18:20])
        return frame, len(frame)

    def clear_error(self) -> None:
        """Do nothing, as a netlink socket does not depend on the state of a device."""

    def fileno(self) -> int:
        """Return a descriptor that is readable while a complete batch is queued."""
        return self._socket.fileno()

    def close(self) -> None:
        """Close the socket, which frees its group. Idempotent."""
        self._socket.close()


def _pack_config(group: int, attributes: bytes) -> bytes:
    return pack_request(_CONFIG, NFGENMSG.pack(socket.AF_UNSPEC, 0, group) + attributes)
