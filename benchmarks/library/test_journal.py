"""Benchmarks a durable journal append against a bare write and `fdatasync` of the same size."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from meshnet.store.journal import FileJournal
from meshnet.store.journal_format import MARKER_BYTES, pack_group

RECORD = bytes(100)
GROUPS = pytest.mark.parametrize("count", [1, 10, 100])


@pytest.fixture
def journal(tmp_path: Path) -> Iterator[FileJournal]:
    opened = FileJournal(tmp_path)
    yield opened
    opened.close()


@GROUPS
def test_group_append(benchmark: BenchmarkFixture, journal: FileJournal, count: int) -> None:
    benchmark(journal.append, [RECORD] * count)
    benchmark.extra_info["records_per_round"] = count


@GROUPS
def test_bare_write_and_sync(benchmark: BenchmarkFixture, tmp_path: Path, count: int) -> None:
    """Measure the disk's share of a journal append."""
    data = pack_group(bytes(MARKER_BYTES), 1, [RECORD] * count)
    descriptor = os.open(tmp_path / "bare", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def write() -> None:
        os.write(descriptor, data)
        os.fdatasync(descriptor)

    benchmark(write)
    os.close(descriptor)
    benchmark.extra_info["records_per_round"] = count


@GROUPS
def test_group_packing_only(benchmark: BenchmarkFixture, count: int) -> None:
    """Measure the journal's own share of an append: framing and checksum."""
    benchmark(pack_group, bytes(MARKER_BYTES), 1, [RECORD] * count)
