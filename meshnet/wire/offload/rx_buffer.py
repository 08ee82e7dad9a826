"""The receive buffer, in which bursts of datagrams are decrypted in place.

With UDP_GRO the kernel returns up to 64 KiB of datagrams at once, all of one size except the last.
Datagrams that are read individually are laid out in the same way. Fields are compared across a
burst by one strided operation, and payloads are written to the device without copying.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from itertools import groupby
from operator import sub
from typing import NamedTuple

from meshnet.ids import Endpoint
from meshnet.wire.ciphers import Cipher
from meshnet.wire.datagram import HEADER_BYTES
from meshnet.wire.inplace_aead import SlotBuffer
from meshnet.wire.offload.runs import (
    WORD_BYTES,
    pack_sequence,
)

MAX_READ_BYTES = 65535
"""The maximum size of one read. A burst of up to this size is extended by a further read."""
MAX_BURST_BYTES = 2 * MAX_READ_BYTES
_MAX_COUNTER = 2**64 - 1


class RxBuffer(SlotBuffer):
    """The preallocated receive buffer of one UDP socket."""

    def __init__(self, memory: bytearray | None = None, offset: int = 0) -> None:
        # A burst's last datagram has a whole slot, however short it is.
        self.memory = memory or bytearray(3 * (MAX_READ_BYTES + 1))
        super().__init__(memoryview(self.memory)[offset:])
        self.opened = bytearray(0 if offset else len(self.memory))
        """The target for decrypting a burst without destroying it."""
        self._offset = offset
        self._shifted: dict[int, RxBuffer] = {}

    def read_column(self, start: int, end: int, step: int) -> bytearray:
        """Return every ``step``-th byte, which is much faster than a strided view."""
        return self.memory[self._offset + start : self._offset + end : step]

    def shift(self, offset: int) -> RxBuffer:
        """Return a buffer whose views start ``offset`` bytes into the same memory."""
        if (shifted := self._shifted.get(offset)) is None:
            shifted = self._shifted[offset] = RxBuffer(self.memory, offset)
        return shifted


class Plaintexts(NamedTuple):
    """Consecutive decrypted datagrams in a buffer, each followed by ``trailer_bytes``."""

    memory: memoryview
    start: int
    end: int
    datagram_bytes: int
    trailer_bytes: int

    def copy(self) -> list[bytes]:
        memory, start, end, step, trailer_bytes = self
        return [
            bytes(memory[at + HEADER_BYTES : min(at + step, end) - trailer_bytes])
            for at in range(start, end, step)
        ]


Read = tuple[RxBuffer, int, int, Endpoint]
"""The arguments of a `Burst`. Most reads are processed without creating one."""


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
        full, rest = divmod(size_bytes - 1, datagram_bytes)
        self.datagram_count, self.last_bytes = full + 1, rest + 1

    def datagrams(self) -> list[tuple[bytes, Endpoint]]:
        """Return a copy of each datagram in the received burst, with the source address."""
        view, step = self.buffer.view[: self.size_bytes - self.gap_bytes], self.datagram_bytes
        starts, size = range(0, self.size_bytes or 1, step), step - self.gap_bytes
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
        return self._read_word_column(0) == first * self.datagram_count

    @property
    def first_counter(self) -> int | None:
        """The first nonce counter of a one-session datagram burst if consecutive, else None."""
        step, unaligned = divmod(self.datagram_bytes, WORD_BYTES)
        count, words = self.datagram_count, self.buffer.words
        if (unaligned and count > 1) or self.last_bytes < HEADER_BYTES:
            return None
        end = count * step
        kinds, counters = words[:end:step].tobytes(), words[1:end:step].tobytes()
        first = int.from_bytes(counters[:WORD_BYTES])
        # DATA and RELAYED share their counters, and neither may be read as the other.
        if first > _MAX_COUNTER - count or kinds != kinds[:WORD_BYTES] * count:
            return None
        return first if counters == pack_sequence(first, count) else None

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

    def find_plaintexts(self, first: int, end: int, tag_bytes: int) -> Plaintexts:
        """Locate the plaintexts of the decrypted datagrams from ``first`` to ``end``."""
        step, trailer_bytes = self.datagram_bytes, tag_bytes + self.gap_bytes
        end_offset = min(end * step, self.size_bytes)
        return Plaintexts(self.buffer.view, first * step, end_offset, step, trailer_bytes)

    def iter_counter_ranges(self, without: Sequence[int]) -> Iterator[tuple[int, int, int]]:
        """Yield (index, count, counter) per datagram range with consecutive nonce counters.

        The datagrams whose indexes are in ``without`` are skipped.
        """
        count, index = self.datagram_count, 0
        counters = struct.unpack(f">{count}Q", self._read_word_column(1))
        # Consecutive counters have the same distance from their indexes.
        distances: list[int | None] = list(map(sub, counters, range(count)))
        for skipped in without:
            distances[skipped] = None
        for distance, group in groupby(distances):
            length = len(list(group))
            if distance is not None:
                yield index, length, counters[index]
            index += length

    def _read_word_column(self, offset: int) -> bytes:
        """Return one 64-bit word of each datagram."""
        step = self.datagram_bytes // WORD_BYTES
        return self.buffer.words[offset : self.datagram_count * step : step].tobytes()
