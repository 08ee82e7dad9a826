"""Trains: one ciphertext that spans several datagrams (wire.md section 5.18).

A call of the cipher costs Python several times as much as encrypting a datagram, so a train needs
only one. The price is that the loss of a datagram loses its train, which `compute_train_limit`
bounds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from math import inf
from operator import itemgetter

from meshnet.wire.ciphers import Cipher
from meshnet.wire.crypto import constant_time_equal
from meshnet.wire.datagram import HEADER, HEADER_BYTES, TRAIN_FLAG, DatagramType
from meshnet.wire.inplace_aead import SlotBuffer, bind_encrypter
from meshnet.wire.replay import ReplayWindow

# From wire.md section 5.18.
TOKEN_BYTES = 6
LENGTH_OFFSET = HEADER_BYTES + TOKEN_BYTES
POSITION_OFFSET = LENGTH_OFFSET + 1
TRAIN_HEADER_BYTES = POSITION_OFFSET + 1
MAX_TRAIN_DATAGRAMS = 64
MAX_PLAINTEXT_BYTES = 65535
MAX_REASSEMBLY_BYTES = 1 << 20
REASSEMBLY_TIMEOUT_S = 1.0
# The memory of a stored datagram beyond its content, so that tiny ones reach the limit too.
_DATAGRAM_OVERHEAD_BYTES = 400

# The largest acceptable probability that a train is lost.
MAX_TRAIN_LOSS = 0.02
# Shorter trains save too little to justify any additional loss.
MIN_TRAIN_LIMIT = 4
# In datagrams per second, about 120 Mb/s. A slower lossy path is limited by congestion and not by
# CPU time, and there a lost train makes several connections back off instead of one.
MIN_LOSSY_RATE = 10_000
# The newest datagrams may be reordered rather than lost. This is 3 ms at 1 Gb/s.
_REORDERED_DATAGRAMS = 256
# The short sample detects the onset of loss, and the long one measures low rates.
_SAMPLE_DATAGRAMS = 2048, 16_000
_MAX_SHORT_GAP = 7
# More incomplete trains than this in the long sample would forbid trains anyway.
_MAX_REMEMBERED_LOSSES = 128
# A path that loses 1 % passes this many datagrams without a loss once in 30,000 attempts.
MIN_SAMPLE_DATAGRAMS = 1024

_DATA = int(DatagramType.DATA)
_NO_TOKEN = bytes(TOKEN_BYTES)
_POSITIONS = bytearray(range(MAX_TRAIN_DATAGRAMS))
_LENGTHS = [bytes((length,)) for length in range(256)]
_get_position = itemgetter(POSITION_OFFSET)
_get_slice = itemgetter(slice(TRAIN_HEADER_BYTES, None))
get_train_id = itemgetter(slice(POSITION_OFFSET))
"""Returns the bytes that all datagrams of a train share."""


def bind_identifier(cipher: Cipher, key: bytes, index: int) -> Callable[[int, int], bytes]:
    """Return a function from a train's counter and length to its `get_train_id`."""
    encrypt, pack = bind_encrypter(cipher, key, tag := bytearray(cipher.tag_bytes)), HEADER.pack

    def identify(counter: int, length: int) -> bytes:
        header = pack(_DATA, TRAIN_FLAG, 0, index, counter)
        if length == 1:
            return header + _NO_TOKEN + _LENGTHS[1]
        # The train has reserved its second counter, and uses it for nothing else.
        encrypt(pack(_DATA, TRAIN_FLAG, length, index, counter + 1), b"")
        return header + tag[:TOKEN_BYTES] + _LENGTHS[length]

    return identify


def group_trains(datagrams: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Group consecutive datagrams of one train. Each must have `TRAIN_HEADER_BYTES`."""
    for train_id, group in groupby(datagrams, get_train_id):
        if train_id[LENGTH_OFFSET] == 1:  # Without a token, one of equal headers may be forged.
            yield from ([datagram] for datagram in group)
        else:
            yield list(group)


def has_valid_id(datagram: bytes, cipher: Cipher, key: bytes) -> bool:
    """Return True if a holder of ``key`` has sent the `get_train_id` of this datagram."""
    _, _, _, index, counter = HEADER.unpack_from(datagram)
    length = datagram[LENGTH_OFFSET]
    if not 0 < length <= min(MAX_TRAIN_DATAGRAMS, cipher.max_datagrams - counter):
        return False
    expected = bind_identifier(cipher, key, index)(counter, length)
    return constant_time_equal(get_train_id(datagram), expected)


class TrainBuffer(SlotBuffer):
    """The preallocated buffer for the ciphertext of one outgoing train."""

    def __init__(self) -> None:
        self.memory = bytearray(2 * (MAX_PLAINTEXT_BYTES + 1))
        super().__init__(self.memory)

    def bind_sealer(
        self, cipher: Cipher, key: bytes, index: int, slice_bytes: int, prefix_bytes: int
    ) -> Callable[[int, bytes], tuple[bytearray, int]]:
        """Return a function from a counter and a plaintext to a train and its length.

        The datagrams are contiguous, and each follows ``prefix_bytes`` for a relay's hop header.
        """
        identify = bind_identifier(cipher, key, index)
        encrypt = bind_encrypter(cipher, key, self.memory)
        header = bytearray(prefix_bytes + TRAIN_HEADER_BYTES)
        positions = slice(len(header) - 1, None, len(header) + slice_bytes)
        slices = [self.view[:0], *self.get_fields(slice_bytes, 0, slice_bytes)]
        tag_bytes = cipher.tag_bytes

        def seal(counter: int, plaintext: bytes) -> tuple[bytearray, int]:
            length, last_byte = divmod(len(plaintext) + tag_bytes + slice_bytes - 1, slice_bytes)
            header[prefix_bytes:-1] = train_id = identify(counter, length)
            encrypt(train_id[:HEADER_BYTES], plaintext)
            filled = slices[:length]
            filled.append(slices[length][: last_byte + 1])
            datagrams = header.join(filled)
            datagrams[positions] = _POSITIONS[:length]
            return datagrams, length

        return seal


class _PartialTrain:
    __slots__ = ("datagrams", "size_bytes", "started_at")

    def __init__(self, started_at: float) -> None:
        self.started_at = started_at
        self.size_bytes = 0
        self.datagrams: dict[int, bytes] = {}


class TrainReassembler:
    """Collects the datagrams of one session's trains, in any order."""

    def __init__(self) -> None:
        self._trains: dict[bytes, _PartialTrain] = {}
        self._lost: list[bytes] = []
        self._measured = 0, -inf
        self.size_bytes = 0

    def __contains__(self, train_id: bytes) -> bool:
        return train_id in self._trains

    def add(self, datagrams: Sequence[bytes], now: float) -> tuple[bytes | None, int]:
        """Add datagrams that share a valid `get_train_id`.

        Return the outer header with the ciphertext if the train is now complete, and the number of
        datagrams whose position is taken or invalid. Call `evict` afterwards.
        """
        train_id, length = get_train_id(datagrams[0]), datagrams[0][LENGTH_OFFSET]
        if (train := self._trains.get(train_id)) is None:
            train = self._trains[train_id] = _PartialTrain(now)
        by_position, ignored = train.datagrams, len(datagrams) + len(train.datagrams)
        if max(map(_get_position, datagrams)) >= length:
            datagrams = [each for each in datagrams if each[POSITION_OFFSET] < length]
        list(map(by_position.setdefault, map(_get_position, datagrams), datagrams))
        size_bytes = sum(map(len, by_position.values()))
        size_bytes += _DATAGRAM_OVERHEAD_BYTES * (1 + len(by_position))
        self.size_bytes += size_bytes - train.size_bytes
        train.size_bytes = size_bytes
        ignored -= len(by_position)
        if len(by_position) < length:
            return None, ignored
        self.size_bytes -= self._trains.pop(train_id).size_bytes
        slices = map(_get_slice, map(by_position.__getitem__, range(length)))
        return b"".join((train_id[:HEADER_BYTES], *slices)), ignored

    def measure_rate(self, counter: int, now: float) -> float:
        """Return how many counters per second the sender has used since the previous call."""
        previous, since = self._measured
        self._measured = counter, now
        return (counter - previous) / (now - since) if now > since else inf

    def record_loss(self, train_id: bytes) -> None:
        """Remember a train that arrived in part, or damaged."""
        self._lost = [*self._lost[1 - _MAX_REMEMBERED_LOSSES :], train_id]

    def list_long_incomplete(self) -> list[int]:
        """Return the counters of the recent incomplete trains that have left a long gap."""
        train_ids = {*self._lost, *self._trains}
        long_ids = (each for each in train_ids if each[LENGTH_OFFSET] > _MAX_SHORT_GAP)
        return [HEADER.unpack_from(each)[4] for each in long_ids]

    def has_expired(self, now: float) -> bool:
        """Return True if the oldest train has timed out."""
        oldest = next(iter(self._trains.values()), None)
        return oldest is not None and now >= oldest.started_at + REASSEMBLY_TIMEOUT_S

    def evict(self, now: float) -> int:
        """Discard the oldest trains until the rest are within the limits; return their number."""
        trains, count = self._trains, 0
        while self.size_bytes > MAX_REASSEMBLY_BYTES or self.has_expired(now):
            self.size_bytes -= trains.pop(train_id := next(iter(trains))).size_bytes
            self.record_loss(train_id)
            count += 1
        return count


def compute_train_limit(
    window: ReplayWindow, trains: TrainReassembler, datagrams_per_s: float = inf
) -> int | None:
    """Return the most datagrams that a peer should put in a train, or None for lack of evidence.

    A loss counts if a train would have multiplied it: a short gap, or a train that arrived in part.
    Other long gaps are whole batches, which an overflowing socket drops at any length.
    """
    end = window.next_counter - _REORDERED_DATAGRAMS
    if end < MIN_SAMPLE_DATAGRAMS:
        return None
    limit = MAX_TRAIN_DATAGRAMS
    for max_size in _SAMPLE_DATAGRAMS:
        first = max(0, end - max_size)
        losses = window.count_short_gaps(first, end, _MAX_SHORT_GAP)
        losses += sum(first <= each < end for each in trains.list_long_incomplete())
        if losses:
            limit = min(limit, int(MAX_TRAIN_LOSS * (end - first) / losses))
    min_limit = MIN_TRAIN_LIMIT if datagrams_per_s >= MIN_LOSSY_RATE else MAX_TRAIN_DATAGRAMS
    return limit if limit >= min_limit else 0
