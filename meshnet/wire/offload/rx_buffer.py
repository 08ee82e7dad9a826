"""The receive buffer, in which bursts of datagrams are decrypted in place.

With UDP_GRO the kernel returns up to 64 KiB of datagrams at once, all of one size except the last.
Datagrams that are read individually are laid out in the same way. Fields are compared across a
burst by one strided operation, and payloads are written to the device without copying.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence

from meshnet.ids import Endpoint
from meshnet.wire.ciphers import Cipher
from meshnet.wire.datagram import HEADER_BYTES
from meshnet.wire.inplace_aead import SlotBuffer
from meshnet.wire.offload.runs import (
    WORD_BYTES,
    pack_sequence,
)

MAX_BURST_BYTES = 65535
"""The maximum size of one read, and of a burst assembled from individual datagrams."""
_MAX_COUNTER = 2**64 - 1
# Number of datagram sizes and layouts whose views are cached.
_MAX_CACHED_SIZES = 64


class RxBuffer(SlotBuffer):
    """The preallocated receive buffer of one UDP socket."""

    def __init__(self, memory: bytearray | None = None, offset: int = 0) -> None:
        # A maximum-size read must fit wherever it starts.
        self.memory = memory or bytearray(2 * (MAX_BURST_BYTES + 1))
        super().__init__(memoryview(self.memory)[offset:])
        self._offset = offset
        self._shifted: dict[int, RxBuffer] = {}
        self._payloads: dict[tuple[int, int, int], list[memoryview]] = {}

    def read_column(self, start: int, end: int, step: int) -> bytearray:
        """Return every ``step``-th byte, which is much faster than a strided view."""
        return self.memory[self._offset + start : self._offset + end : step]

    def shift(self, offset: int) -> RxBuffer:
        """Return a buffer whose views start ``offset`` bytes into the same memory."""
        if (shifted := self._shifted.get(offset)) is None:
            shifted = self._shifted[offset] = RxBuffer(self.memory, offset)
        return shifted

    def payloads(
        self, datagram_bytes: int, payload_offset: int, run_bytes: int
    ) -> list[memoryview]:
        """Return a receive-buffer view of each datagram's payload, for this size and layout."""
        key = (datagram_bytes, payload_offset, run_bytes)
        if (views := self._payloads.get(key)) is None:
            if len(self._payloads) >= _MAX_CACHED_SIZES:
                self._payloads.clear()
            starts = range(payload_offset, len(self.view) - run_bytes, datagram_bytes)
            views = self._payloads[key] = [
                self.view[offset : offset + run_bytes] for offset in starts
            ]
        return views


class Burst:
    """Contiguous datagrams from one source in a receive buffer, valid until the next read.

    All are ``datagram_bytes`` long, except that the last may be shorter. These sizes include
    ``gap_bytes`` after each datagram, which only the result of `strip_prefixes` has.
    """

    __slots__ = (
        "buffer",
        "datagram_bytes",
        "datagram_count",
        "gap_bytes",
        "last_bytes",
        "size_bytes",
        "source",
    )

    def __init__(
        self, buffer: RxBuffer, size_bytes: int, datagram_bytes: int, source: Endpoint
    ) -> None:
        self.buffer = buffer
        self.size_bytes = size_bytes
        self.datagram_bytes = datagram_bytes
        self.source = source
        self.gap_bytes = 0
        self.datagram_count = -(-size_bytes // datagram_bytes)
        self.last_bytes = size_bytes - (self.datagram_count - 1) * datagram_bytes

    def datagrams(self) -> list[tuple[bytes, Endpoint]]:
        """Return a copy of each datagram in the received burst, with the source address."""
        view, step = self.buffer.view[: self.size_bytes - self.gap_bytes], self.datagram_bytes
        starts, size = range(0, self.size_bytes, step), step - self.gap_bytes
        return [(bytes(view[offset : offset + size]), self.source) for offset in starts]

    def strip_prefixes(self, prefix_bytes: int) -> Burst:
        """Return the burst of the inner datagrams that follow each prefix, without copying."""
        buffer = self.buffer.shift(prefix_bytes)
        inner = Burst(buffer, self.size_bytes, self.datagram_bytes, self.source)
        inner.gap_bytes = prefix_bytes
        return inner

    @property
    def is_uniform(self) -> bool:
        """True if a burst's datagrams share a type and session, and so can be batch-processed."""
        if self.datagram_bytes % WORD_BYTES or self.last_bytes < HEADER_BYTES:
            return False
        first = bytes(self.buffer.view[:WORD_BYTES])
        return self.get_word_column(0).tobytes() == first * self.datagram_count

    @property
    def first_counter(self) -> int | None:
        """The first nonce counter of a one-session datagram burst if consecutive, else None."""
        count, step, words = (
            self.datagram_count,
            self.datagram_bytes // WORD_BYTES,
            self.buffer.words,
        )
        last = (count - 1) * step
        if (
            self.datagram_bytes % WORD_BYTES
            or self.last_bytes < HEADER_BYTES
            # A datagram of another session in between would break the counter sequence.
            or words[last] != words[0]
            # DATA and RELAYED share their counters, and neither may be read as the other.
            or self.buffer.read_column(0, self.size_bytes, self.datagram_bytes).strip(
                self.buffer.view[:1]
            )
        ):
            return None
        found = words[1 : last + 2 : step].tobytes()
        first = int.from_bytes(found[:WORD_BYTES], "big")
        is_consecutive = first <= _MAX_COUNTER - count and found == pack_sequence(first, count)
        return first if is_consecutive else None

    def open(self, cipher: Cipher, key: bytes) -> Sequence[int]:
        """Decrypt the datagram burst in place; return the indexes that failed authentication."""
        overhead_bytes = HEADER_BYTES + cipher.tag_bytes + self.gap_bytes
        return self.buffer.slots(self.datagram_bytes).open(
            cipher,
            key,
            self.datagram_bytes - overhead_bytes,
            self.datagram_count,
            self.last_bytes - overhead_bytes,
        )

    def plaintexts(self, first: int, end: int, trailer_bytes: int) -> list[bytes]:
        """Return a copy of the plaintext of each decrypted datagram from ``first`` to ``end``."""
        step = self.datagram_bytes
        data = bytes(
            self.buffer.view[first * step : min(end * step, self.size_bytes) - trailer_bytes]
        )
        size = step - HEADER_BYTES - trailer_bytes
        return [data[start : start + size] for start in range(HEADER_BYTES, len(data) + 1, step)]

    def iter_counter_ranges(self, without: Sequence[int]) -> Iterator[tuple[int, int, int]]:
        """Yield (index, count, counter) per datagram range with consecutive nonce counters.

        The datagrams whose indexes are in ``without`` are skipped.
        """
        count = self.datagram_count
        words = self.get_word_column(1).tobytes()
        first = int.from_bytes(words[:WORD_BYTES], "big")
        if not without and first <= _MAX_COUNTER - count and words == pack_sequence(first, count):
            yield 0, count, first
            return
        found = struct.unpack(f">{count}Q", words)
        skipped, start = frozenset(without), 0
        for number in range(1, count + 1):
            if number == count or number in skipped or found[number] != found[number - 1] + 1:
                if start not in skipped:
                    yield start, number - start, found[start]
                start = number
            elif start in skipped:
                start = number

    def get_word_column(self, offset: int, first: int = 0, end: int | None = None) -> memoryview:
        """Return a strided view of one 64-bit word in each datagram from ``first`` to ``end``."""
        step = self.datagram_bytes // WORD_BYTES
        last = (self.datagram_count if end is None else end) - 1
        return self.buffer.words[offset + first * step : offset + last * step + 1 : step]
