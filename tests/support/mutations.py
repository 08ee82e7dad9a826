"""Deterministic byte mutations that model bit errors, faulty senders and attackers."""

import random
from collections.abc import Sequence

from support.samples import flip

_EXTREMES = (0, 1, 0x7F, 0x80, 0xFF, 0x7FFF, 0x8000, 0xFFFF, 0x7FFFFFFF, 0x80000000, 0xFFFFFFFF)


def mutate(data: bytes, others: Sequence[bytes], rng: random.Random) -> bytes:
    """Apply one to four random mutations to ``data``.

    A mutation flips a bit; truncates, deletes, inserts or repeats bytes; changes an integer that
    may be a length; or splices in the tail of one of ``others``.
    """
    for _ in range(rng.choice((1, 1, 1, 2, 4))):
        data = rng.choice(_MUTATORS)(data, others, rng)
    return data


def _flip(data: bytes, _others: Sequence[bytes], rng: random.Random) -> bytes:
    return flip(data, rng.randrange(8 * len(data))) if data else b"\x80"


def _truncate(data: bytes, _others: Sequence[bytes], rng: random.Random) -> bytes:
    return data[: rng.randrange(len(data) + 1)]


def _delete(data: bytes, _others: Sequence[bytes], rng: random.Random) -> bytes:
    start, end = _pick_range(data, rng)
    return data[:start] + data[end:]


def _repeat(data: bytes, _others: Sequence[bytes], rng: random.Random) -> bytes:
    start, end = _pick_range(data, rng)
    return data[:end] + data[start:]


def _insert(data: bytes, _others: Sequence[bytes], rng: random.Random) -> bytes:
    at = rng.randrange(len(data) + 1)
    return data[:at] + rng.randbytes(rng.randint(1, 8)) + data[at:]


def _change_integer(data: bytes, _others: Sequence[bytes], rng: random.Random) -> bytes:
    """Replace a 1-, 2- or 4-byte integer with a nearby or an extreme value."""
    size = rng.choice((1, 2, 4))
    if len(data) < size:
        return data
    at = rng.randrange(len(data) - size + 1)
    old = int.from_bytes(data[at : at + size], "big")
    new = old + rng.randint(-3, 3) if rng.random() < 0.5 else rng.choice(_EXTREMES)
    return data[:at] + (new % (1 << 8 * size)).to_bytes(size, "big") + data[at + size :]


def _splice(data: bytes, others: Sequence[bytes], rng: random.Random) -> bytes:
    other = rng.choice(others) if others else data
    return data[: rng.randrange(len(data) + 1)] + other[rng.randrange(len(other) + 1) :]


def _pick_range(data: bytes, rng: random.Random) -> tuple[int, int]:
    one, other = rng.randrange(len(data) + 1), rng.randrange(len(data) + 1)
    return min(one, other), max(one, other)


_MUTATORS = (_flip, _truncate, _delete, _repeat, _insert, _change_integer, _splice)
