"""The journal on a real file system: crashes, torn writes, corruption and I/O errors."""

import errno
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from meshnet._platform.files import write_at
from meshnet.errors import LocalProtocolError, StateError
from meshnet.store.journal import FileJournal
from meshnet.store.journal_format import HEADER_BYTES
from meshnet.store.state import FileState
from support import journal_writer
from support.matrix import deep_only
from support.prerequisites import posix_only
from support.tree import ROOT

GROUPS = [[b"one"], [b"two", b"", b"three"], [b"four" * 10]]
ALL = [record for group in GROUPS for record in group]
KILLS = 200


@pytest.fixture
def journal(tmp_path: Path) -> Iterator[FileJournal]:
    opened = FileJournal(tmp_path)
    for group in GROUPS:
        opened.append(group)
    yield opened
    opened.close()


def read_records(directory: Path) -> list[bytes]:
    opened = FileJournal(directory)
    try:
        return opened.records()
    finally:
        opened.close()


def get_open_error(directory: Path) -> str:
    """Assert that opening the journal fails with a one-line error, and return that line."""
    with pytest.raises(StateError) as caught:
        FileJournal(directory)
    assert "\n" not in str(caught.value)
    return str(caught.value)


def fail_with(number: int) -> Callable[..., int]:
    def call(*_: object) -> int:
        raise OSError(number, os.strerror(number))

    return call


@deep_only
@pytest.mark.slow
def test_acknowledged_records_survive_200_kills(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, journal_writer.__file__, str(tmp_path / "state"), str(KILLS), "1"],
        env=dict(os.environ, PYTHONPATH=str(ROOT)),
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith(f"{KILLS} kills, "), done.stdout
    kills_during_write = int(done.stdout.split()[2])
    assert kills_during_write >= KILLS // 20, f"only {kills_during_write} kills interrupted a write"


def test_journal_truncated_at_any_byte_recovers_complete_groups(
    tmp_path: Path, journal: FileJournal
) -> None:
    journal.close()
    whole = (tmp_path / "journal").read_bytes()
    for size in range(HEADER_BYTES, len(whole)):
        (tmp_path / "journal").write_bytes(whole[:size])
        opened = FileJournal(tmp_path)
        records = opened.records()
        assert records in [[], GROUPS[0], GROUPS[0] + GROUPS[1]]
        assert opened.recovered_bytes == size - opened.size_bytes
        opened.append([b"after"])
        opened.close()
        assert read_records(tmp_path) == [*records, b"after"]


@posix_only
def test_the_journal_is_private(tmp_path: Path, journal: FileJournal) -> None:
    journal.compact([b"kept"])
    for name in ("journal", "snapshot"):
        assert (tmp_path / name).stat().st_mode & 0o777 == 0o600


def test_state_opens_its_journal_lazily_and_closes_it(tmp_path: Path) -> None:
    state = FileState(tmp_path / "state")
    assert not (tmp_path / "state" / "journal").exists()
    journal = state.journal
    assert state.journal is journal
    journal.append([b"one"])
    state.close()
    with pytest.raises(LocalProtocolError, match="closed"):
        journal.append([b"two"])
    with pytest.raises(LocalProtocolError, match="closed"):
        _ = state.journal
    again = FileState(tmp_path / "state")
    assert again.journal.records() == [b"one"]
    again.close()


def test_corruption_before_the_tail_is_rejected_and_left_untouched(
    tmp_path: Path, journal: FileJournal
) -> None:
    journal.close()
    path = tmp_path / "journal"
    damaged = bytearray(path.read_bytes())
    damaged[HEADER_BYTES + 30] ^= 1
    path.write_bytes(damaged)
    line = get_open_error(tmp_path)
    assert f"{path} is damaged at byte {HEADER_BYTES}" in line
    assert "restore journal and snapshot" in line
    assert "remove both" in line
    assert path.read_bytes() == damaged
    path.unlink()
    assert read_records(tmp_path) == []


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        ("journal", b"", "journal is damaged"),
        ("journal", b"x" * 100, "journal is damaged"),
        ("snapshot", b"", "snapshot is damaged"),
        ("snapshot", b"x" * 100, "snapshot is damaged"),
        ("journal", None, "journal is missing"),
        ("snapshot", None, "snapshot is missing"),
    ],
)
def test_corrupt_or_missing_file_is_rejected(
    tmp_path: Path, journal: FileJournal, name: str, content: bytes | None, expected: str
) -> None:
    journal.compact(ALL)
    journal.close()
    (tmp_path / name).unlink()
    if content is not None:
        (tmp_path / name).write_bytes(content)
    line = get_open_error(tmp_path)
    assert expected in line
    assert "remove both" in line


def test_snapshot_from_an_older_backup_is_rejected(tmp_path: Path, journal: FileJournal) -> None:
    journal.compact(ALL)
    old = (tmp_path / "snapshot").read_bytes()
    journal.compact(ALL)
    journal.close()
    (tmp_path / "snapshot").write_bytes(old)
    assert "snapshot is older than the journal" in get_open_error(tmp_path)


def test_stale_journal_of_an_interrupted_compaction_is_discarded(
    tmp_path: Path, journal: FileJournal
) -> None:
    old = (tmp_path / "journal").read_bytes()
    journal.compact([b"kept"])
    journal.close()
    (tmp_path / "journal").write_bytes(old)
    (tmp_path / "journal.new").write_bytes(b"left by a crash")
    assert read_records(tmp_path) == [b"kept"]
    assert {path.name for path in tmp_path.iterdir()} == {"journal", "snapshot"}


def test_full_disk_fails_the_write_and_preserves_existing_records(
    tmp_path: Path, journal: FileJournal, monkeypatch: pytest.MonkeyPatch
) -> None:
    written: list[int] = []

    def fills_up(descriptor: int, data: bytes, offset: int) -> int:
        if written:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        written.append(write_at(descriptor, data[:5], offset))
        return written[0]

    before = (tmp_path / "journal").read_bytes()
    for call, records in ((journal.append, [b"more"]), (journal.compact, ALL)):
        written.clear()
        with monkeypatch.context() as patched:
            patched.setattr("meshnet.store.files.write_at", fills_up)
            with pytest.raises(StateError, match="No space left on device; free space"):
                call(records)
        assert written, "a partial write preceded the error"
        assert (tmp_path / "journal").read_bytes() == before
        assert [path.name for path in tmp_path.iterdir()] == ["journal"]
        assert journal.records() == ALL
    journal.append([b"more"])
    assert journal.records() == [*ALL, b"more"]


def test_failed_sync_blocks_the_journal_until_it_is_reopened(
    tmp_path: Path, journal: FileJournal, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patched:
        patched.setattr("meshnet.store.journal.sync_data", fail_with(errno.EIO))
        with pytest.raises(StateError, match="Input/output error; check"):
            journal.append([b"more"])
    for call in (journal.records, lambda: journal.append([b"again"])):
        with pytest.raises(StateError, match=r"earlier failure .* restart"):
            call()
    journal.close()
    assert read_records(tmp_path) == ALL


def test_compaction_repairs_a_broken_journal(
    tmp_path: Path, journal: FileJournal, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patched:
        patched.setattr("meshnet.store.journal.sync_data", fail_with(errno.EIO))
        with pytest.raises(StateError):
            journal.append([b"more"])
    journal.compact(ALL)
    journal.append([b"again"])
    journal.close()
    assert read_records(tmp_path) == [*ALL, b"again"]


def test_failed_rollback_of_a_partial_write_breaks_the_journal(
    journal: FileJournal, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patched:
        patched.setattr("meshnet.store.files.write_at", fail_with(errno.ENOSPC))
        patched.setattr(os, "ftruncate", fail_with(errno.EIO))
        with pytest.raises(StateError, match="No space left"):
            journal.append([b"more"])
    with pytest.raises(StateError, match="earlier failure"):
        journal.append([b"more"])


def test_full_disk_at_first_start_is_a_one_line_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patched:
        patched.setattr("meshnet.store.files.write_at", fail_with(errno.ENOSPC))
        line = get_open_error(tmp_path)
    assert line.startswith(f"cannot open {tmp_path / 'journal'}: No space left on device; free")
    assert list(tmp_path.iterdir()) == []
    assert read_records(tmp_path) == []
