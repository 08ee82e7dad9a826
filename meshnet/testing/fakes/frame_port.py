"""In-memory fakes of a TAP device, without and with segmentation offloads."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import weakref
from collections.abc import Iterable, Sequence
from typing import Self

from meshnet._platform.sockets import open_packet_pair
from meshnet.errors import TapError
from meshnet.ports import Offload
from meshnet.wire.offload.segmentation import UDP, read_layout, segment_frames
from meshnet.wire.offload.virtio import (
    NO_OFFLOAD_HEADER,
    VIRTIO_HEADER,
    VIRTIO_HEADER_BYTES,
    build_virtio_header,
)

_MAX_FRAME_BYTES = 65536 + 10  # Includes room for a virtio-net header.


class MemoryPort:
    """A fake TAP device (`FramePort`). `send` and `receive` operate the host's end of it.

    It uses a socket pair, so it can be polled, and it queues and drops frames like a real device.
    Use it as a context manager, or call `close`; otherwise it is closed on garbage collection.
    """

    def __init__(self, name: str = "memory") -> None:
        self.name = name
        self.overflowed = 0
        self._node, self._host = open_packet_pair()
        self._finalizer = weakref.finalize(self, _close, self._node, self._host)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def send(self, frame: bytes) -> None:
        """Send a frame from the host to the mesh. Raises BlockingIOError if the queue is full."""
        if not frame:
            raise ValueError("cannot send an empty frame: it needs at least an Ethernet header")
        try:
            self._host.send(frame)
        except BlockingIOError:
            self.overflowed += 1
            raise

    async def receive(self, *, timeout_s: float = 5.0) -> bytes:
        """Wait for the next frame that the mesh delivers to the host. Raises TimeoutError."""
        async with asyncio.timeout(timeout_s):
            return await asyncio.get_running_loop().sock_recv(self._host, _MAX_FRAME_BYTES)

    def fileno(self) -> int:
        return self._node.fileno()

    def read_frames(self, limit: int) -> list[bytes]:
        frames: list[bytes] = []
        self._check_host()
        with contextlib.suppress(BlockingIOError):
            while len(frames) < limit:
                frames.append(self._node.recv(_MAX_FRAME_BYTES))
        return frames

    def write_frames(self, frames: Iterable[bytes]) -> int:
        dropped = 0
        for frame in frames:
            try:
                self._node.send(frame)
            except OSError:
                dropped += 1
        return dropped

    def close_host(self) -> None:
        """Close the host's end of the fake TAP device, to simulate the device's deletion."""
        with contextlib.suppress(OSError):
            self._host.send(b"")  # A datagram socket has no end of file to wake its reader.
        self._host.close()

    def close(self) -> None:
        self._finalizer()

    def _check_host(self) -> None:
        if self._host.fileno() < 0:
            raise TapError(f"{self.name}: the host's side is closed")


def _close(*ends: socket.socket) -> None:
    for end in ends:
        end.close()


class MemoryOffloadPort(MemoryPort):
    """An in-memory fake of a TAP device with segmentation offloads (`OffloadPort`).

    The host sends GSO super-frames with `send_joined`. `receive` always returns single frames with
    complete checksums. If ``takes_joined`` is False, the host rejects super-frames.
    """

    def __init__(self, name: str = "memory") -> None:
        super().__init__(name)
        self.offloads = {Offload.TSO: "", Offload.USO: ""}
        self.takes_joined = True
        self._segments: list[bytes] = []

    def send(self, frame: bytes) -> None:
        super().send(NO_OFFLOAD_HEADER + frame)

    def send_joined(self, headers: bytes, payload: bytes, segment_bytes: int) -> None:
        """Send ``payload`` from the host as one GSO super-frame of ``segment_bytes`` segments.

        ``headers`` describe the whole payload. If the offload is off, segments are sent separately.
        """
        layout = read_layout(headers)
        if layout is None:
            raise ValueError("invalid headers: expected TCP or UDP over IP")
        if self.offloads[Offload.USO if layout.protocol == UDP else Offload.TSO]:
            for frame in segment_frames(headers, layout, payload, segment_bytes):
                self.send(frame)
            return
        virtio_header = build_virtio_header(headers, layout, len(payload), segment_bytes)
        self._host.send(virtio_header + headers + payload)

    async def receive(self, *, timeout_s: float = 5.0) -> bytes:
        while not self._segments:
            data = await super().receive(timeout_s=timeout_s)
            _, kind, _, segment_bytes, _, _ = VIRTIO_HEADER.unpack_from(data)
            frame = data[VIRTIO_HEADER_BYTES:]
            layout = read_layout(frame) if data[:VIRTIO_HEADER_BYTES] != NO_OFFLOAD_HEADER else None
            if layout is None:
                self._segments.append(frame)
            else:
                headers, payload = frame[: layout.payload_offset], frame[layout.payload_offset :]
                size = segment_bytes if kind else max(1, len(payload))
                self._segments += segment_frames(headers, layout, payload, size)
        return self._segments.pop(0)

    def stop_offloads(self, reason: str) -> None:
        self.offloads = dict.fromkeys(self.offloads, reason)

    def read_packets(self, limit: int) -> list[bytes]:
        return super().read_frames(limit)

    def write_packets(self, packets: Iterable[bytes]) -> int:
        return sum(not self.write_pieces((packet,)) for packet in packets)

    def read_pieces(self, targets: Sequence[memoryview]) -> int:
        self._check_host()
        try:
            return self._node.recvmsg_into(targets)[0]
        except BlockingIOError:
            return 0

    def write_pieces(self, pieces: Sequence[bytes | memoryview]) -> bool:
        if VIRTIO_HEADER.unpack_from(pieces[0])[1] and not self.takes_joined:
            return False
        try:
            self._node.sendmsg(pieces)
        except OSError:
            return False
        return True

    def read_frames(self, limit: int) -> list[bytes]:
        return [frame[VIRTIO_HEADER_BYTES:] for frame in self.read_packets(limit)]

    def write_frames(self, frames: Iterable[bytes]) -> int:
        return self.write_packets(NO_OFFLOAD_HEADER + frame for frame in frames)
