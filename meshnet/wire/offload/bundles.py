"""Bundles: the frames for one peer that are ready together, sent by one system call.

The frames fill as few datagrams as possible, which are padded to one size, because UDP segmentation
offload requires that (wire.md section 5.17). TCP segments keep the partial checksum that the
sender's kernel left, so neither node reads their payload. The receiver locates that checksum from
the frame itself: with an offset chosen by the peer, the kernel would overwrite two arbitrary header
bytes after the firewall has inspected them.

UDP checksums are always completed, because some DHCP clients read raw frames and verify them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from meshnet.wire.datagram import (
    HEADER_BYTES,
    PART_HEADER,
    PART_HEADER_BYTES,
    PartType,
)
from meshnet.wire.inplace_aead import SlotBuffer
from meshnet.wire.offload.coalesce import SingleFrame
from meshnet.wire.offload.runs import WORD_BYTES, pack_sequence
from meshnet.wire.offload.segmentation import TCP, TCP_CHECKSUM_OFFSET
from meshnet.wire.offload.virtio import GSO_NONE, NEEDS_CHECKSUM, NO_OFFLOAD_HEADER, VIRTIO_HEADER
from meshnet.wire.session import Session

_FRAME, _SEGMENT, _PAD = int(PartType.FRAME), int(PartType.SEGMENT), int(PartType.PAD)
# The offsets of the TCP header without a VLAN tag, IPv4 options or IPv6 extension headers.
_IPV4_START, _IPV6_START = 34, 54
_TCP_HEADER_BYTES = 20
# Big-endian fields compare like numbers.
_MIN_IPV4_LENGTH, _MIN_IPV6_LENGTH = (40).to_bytes(2), (20).to_bytes(2)
_UNFRAGMENTED = b"\x40\x00", b"\x00\x00"
VIRTIO_HEADERS = {
    start: VIRTIO_HEADER.pack(NEEDS_CHECKSUM, GSO_NONE, 0, 0, start, TCP_CHECKSUM_OFFSET)
    for start in (_IPV4_START, _IPV6_START)
}
"""The virtio header of a SEGMENT part's frame, by the offset of its TCP header."""
# Padded datagrams have few distinct sizes, because both ends cache AEAD arguments for each size.
_SIZE_STEP_BYTES = 64
MAX_PADDING_RATIO = 0.25
"""The most padding in a bundle, relative to its frames. A system call replaces further padding."""
_BUFFER_BYTES = 65000


def find_tcp_header(frame: bytes) -> int:
    """Return the offset of the TCP header if a SEGMENT part can carry this frame, or else 0.

    The IP length must cover that header, because the kernel trims a packet to it.
    """
    size = len(frame) - _TCP_HEADER_BYTES
    if size >= _IPV4_START and frame[12:15] == b"\x08\x00\x45":
        is_whole = frame[16:18] >= _MIN_IPV4_LENGTH and frame[20:22] in _UNFRAGMENTED
        return _IPV4_START if is_whole and frame[23] == TCP else 0
    if size >= _IPV6_START and frame[12:14] == b"\x86\xdd":
        return _IPV6_START if frame[18:20] >= _MIN_IPV6_LENGTH and frame[20] == TCP else 0
    return 0


def pack_frame(frame: SingleFrame, *, keep_partial: bool) -> bytes:
    """Encode a frame as a SEGMENT part if ``keep_partial`` and its layout allow, else as FRAME."""
    data, start, checksum_offset = frame
    if (
        keep_partial
        and start
        and checksum_offset == start + TCP_CHECKSUM_OFFSET
        and start == find_tcp_header(data)
    ):
        return PART_HEADER.pack(_SEGMENT, len(data)) + data
    return PART_HEADER.pack(_FRAME, len(data)) + frame.with_checksum()


def complete_segment(frame: bytes) -> bytes | None:
    """Return the frame of a SEGMENT part with its checksum completed, or None if malformed."""
    start = find_tcp_header(frame)
    return SingleFrame(frame, start, start + TCP_CHECKSUM_OFFSET).with_checksum() if start else None


class Bundle(list[tuple[bytes, bytes]]):
    """Received frames for the local segment, each with the virtio header to write before it."""

    __slots__ = ()

    def frames(self) -> list[bytes]:
        """Return the frames with complete checksums, for a device without offloads."""
        return [
            frame if header is NO_OFFLOAD_HEADER else complete_segment(frame) or frame
            for header, frame in self
        ]


def fill_datagrams(parts: Sequence[bytes], capacity_bytes: int) -> list[bytes]:
    """Concatenate ``parts``, in order, into as few plaintexts of ``capacity_bytes`` as possible."""
    plaintexts, plaintext = [], b""
    for part in parts:
        if plaintext and len(plaintext) + len(part) > capacity_bytes:
            plaintexts.append(plaintext)
            plaintext = part
        else:
            plaintext += part
    plaintexts.append(plaintext)
    return plaintexts


def compute_bundle_capacity(session: Session) -> int:
    """Return the largest plaintext that can be padded to an aligned size within the path MTU."""
    return session.room_bytes // WORD_BYTES * WORD_BYTES - PART_HEADER_BYTES


class BundleBuffer(SlotBuffer):
    """The preallocated buffer in which the datagrams of a bundle are padded and encrypted."""

    def __init__(self) -> None:
        super().__init__(bytearray(_BUFFER_BYTES))

    def seal(
        self, session: Session, plaintexts: Sequence[bytes], *, clear: bool
    ) -> Iterator[tuple[memoryview, int]]:
        """Yield bursts of datagrams with their datagram size. Each is valid until the next.

        No plaintext may exceed `compute_bundle_capacity`.
        """
        size = max(map(len, plaintexts)) + PART_HEADER_BYTES
        size = min(size + -size % _SIZE_STEP_BYTES, session.room_bytes // WORD_BYTES * WORD_BYTES)
        tag = bytes(0 if clear else session.cipher.tag_bytes)
        stride = HEADER_BYTES + size + len(tag)
        for burst in _split_bursts(plaintexts, size, _BUFFER_BYTES // stride):
            count, last = len(burst), burst.pop()
            header, counter = session.take_counters(count, clear=clear)
            chunks: list[bytes] = []
            for plaintext in burst:
                zeros = bytes(size - len(plaintext) - PART_HEADER_BYTES)
                chunks += header, plaintext, PART_HEADER.pack(_PAD, len(zeros)), zeros, tag
            data = b"".join((*chunks, header, last, tag))
            self.view[: len(data)] = data
            step, counters = stride // WORD_BYTES, pack_sequence(counter, count)
            self.words[1 : count * step : step] = memoryview(counters).cast("Q")
            if not clear:
                self.slots(stride).seal(session.cipher, session.send_key, size, count, len(last))
            yield self.view[: len(data)], stride


def _split_bursts(plaintexts: Sequence[bytes], size: int, max_count: int) -> Iterator[list[bytes]]:
    """Group plaintexts into bursts, in which all but the last will be padded to ``size``."""
    allowance = MAX_PADDING_RATIO * sum(map(len, plaintexts))
    burst: list[bytes] = []
    for plaintext in plaintexts:
        burst.append(plaintext)
        if size - len(plaintext) > allowance or len(burst) == max_count:
            yield burst
            burst = []
        else:
            allowance -= size - len(plaintext)
    if burst:
        yield burst
