"""The endpoint index's `SortedRows` behaves like a sorted list, at a bounded cost per insertion."""

import random

import pytest

from meshnet.features.endpoints import sorted_rows
from meshnet.features.endpoints.sorted_rows import SortedRows


@pytest.mark.parametrize("seed", range(5))
def test_rows_match_a_sorted_list(seed, monkeypatch):
    monkeypatch.setattr(sorted_rows, "MAX_CHUNK_ROWS", 4)
    rng, rows, model = random.Random(seed), SortedRows(2), []
    for removal_share in [0.2] * 200 + [0.8] * 300:
        if model and rng.random() < removal_share:
            rows.remove(model.pop(rng.randrange(len(model))))
        else:
            model.append(bytes(rng.choices([0, 1, 2, 255], k=2)))
            rows.add(model[-1])
        first, last = sorted(rng.choices([b"\0", b"\1", b"\7", b"\xff"], k=2))
        expected = [row[1:] for row in sorted(model) if first <= row[:1] <= last]
        assert list(rows.find_between(first, last)) == expected
        assert list(rows.find(b"")) == sorted(model)


def test_loading_shifts_a_linear_number_of_bytes(monkeypatch):
    find_offset, shifted = SortedRows._find_offset, []

    def record_shift(self, chunk, row):
        offset = find_offset(self, chunk, row)
        shifted.append(len(chunk) - offset)
        return offset

    monkeypatch.setattr(SortedRows, "_find_offset", record_shift)
    rng, rows = random.Random(0), SortedRows(8)
    for _ in range(4000):
        rows.add(rng.randbytes(8))
    assert 0 < sum(shifted) <= 5 * sum(shifted[:1000])
