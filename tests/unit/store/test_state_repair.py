"""A node's state directory opens with any file empty or truncated, and keeps the damaged file."""

import os
from ipaddress import ip_address
from pathlib import Path

import pytest

from meshnet.errors import StateError
from meshnet.ids import PeerName
from meshnet.node.host_report import find_damage_troubles
from meshnet.store.identity import SPARE_FILE
from meshnet.store.journal_format import HEADER_BYTES
from meshnet.store.pins import add_pin_records
from meshnet.store.state import FileState
from meshnet.store.target_notes import TARGET_NOTES_FILE, TargetNotes, write_target_notes
from meshnet.store.wipe import lock_for_wipe

RECORDS = [b"compacted", b"first", b"second"]
JOURNALS = ["journal", "snapshot", "notices/journal", "notices/snapshot"]
FILES = ["identity", "life.json", "targets.json", "absences.json", "pins.json", TARGET_NOTES_FILE]


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A state directory with every kind of file."""
    for name in ("fsync", "fdatasync"):  # Durability has its own tests.
        monkeypatch.setattr(os, name, lambda _descriptor: None)
    with FileState(tmp_path / "state", repair=True) as state:
        state.keep_targets(["192.0.2.1:6783"])
        state.keep_absent_s({str(PeerName(bytes(range(16)))): 5.0})
        add_pin_records(state.directory, {ip_address("10.32.0.9"): "resolver"})
        write_target_notes(state.directory, TargetNotes({}, frozenset(["a:1"]), frozenset()))
        for journal in (state.journal, state.journal_of("notices")):
            journal.compact(RECORDS[:1])
            for record in RECORDS[1:]:
                journal.append([record])
    return state.directory


def list_reported(directory: Path) -> set[str]:
    return {trouble.about for trouble in find_damage_troubles(directory)}


def wipe(directory: Path) -> None:
    with lock_for_wipe(directory) as locked:
        assert locked is not None
        locked.wipe()


def test_intact_state_is_not_reported(directory: Path) -> None:
    with FileState(directory, repair=True) as state:
        assert state.journal.records() == RECORDS
    assert list_reported(directory) == set()


@pytest.mark.parametrize("name", [*FILES, *JOURNALS])
@pytest.mark.parametrize("kept", [0.0, 0.1, 0.5, 0.9])
def test_truncated_file_is_kept_and_reported(directory: Path, name: str, kept: float) -> None:
    with FileState(directory) as before:
        pass
    path = directory / name
    content = path.read_bytes()[: int(path.stat().st_size * kept)]
    path.write_bytes(content)
    with FileState(directory, repair=True) as state:
        assert state.identity_seed == before.identity_seed
        assert state.generation > before.generation
        for journal in (state.journal, state.journal_of("notices")):
            assert journal.records() == RECORDS[: len(journal.records())]
            journal.append([b"new"])
    assert Path(f"{path}.damaged").read_bytes() == content
    assert name in list_reported(directory)
    with FileState(directory) as state:  # The result needs no further repair.
        assert state.journal.records()[-1] == state.journal_of("notices").records()[-1] == b"new"
    wipe(directory)
    assert not directory.exists()


def test_records_before_the_damage_survive(directory: Path) -> None:
    content = bytearray((directory / "journal").read_bytes())
    content[HEADER_BYTES] ^= 1
    (directory / "journal").write_bytes(content)
    os.truncate(directory / "notices/journal", len(content) - 1)
    with FileState(directory, repair=True) as state:
        assert state.journal.records() == RECORDS[:1]
        assert state.journal_of("notices").records() == RECORDS[:2]


@pytest.fixture
def journal_path(directory: Path, tmp_path: Path) -> Path:
    """The path of a journal on a file system with extended attributes."""
    try:
        os.setxattr(tmp_path, "user.test", b"")
    except OSError:
        pytest.skip("not on this machine: the file system has no extended attributes")
    return directory / "journal"


@pytest.mark.parametrize("compacts", [False, True])
def test_append_torn_by_a_power_failure_is_no_damage(journal_path: Path, compacts: bool) -> None:
    if compacts:
        with FileState(journal_path.parent, repair=True) as state:
            state.journal.compact(RECORDS)
    with journal_path.open("ab") as file:
        file.write(bytes(10))
    with FileState(journal_path.parent, repair=True) as state:
        assert (state.journal.records(), state.journal.recovered_bytes) == (RECORDS, 10)
    assert list_reported(journal_path.parent) == set()


def test_truncation_between_two_appends_is_reported(journal_path: Path) -> None:
    os.truncate(journal_path, HEADER_BYTES)
    with FileState(journal_path.parent, repair=True) as state:
        assert state.journal.records() == RECORDS[:1]
    assert list_reported(journal_path.parent) == {"journal"}


def test_truncation_is_reported_without_a_recorded_length(directory: Path) -> None:
    content = (directory / "journal").read_bytes()
    (directory / "journal").unlink()
    (directory / "journal").write_bytes(content[:-1])
    with FileState(directory, repair=True) as state:
        assert state.journal.records() == RECORDS[:2]
    assert list_reported(directory) == {"journal"}


def test_journal_of_a_later_release_is_not_repaired(directory: Path) -> None:
    content = bytearray((directory / "journal").read_bytes())
    content[11] = 3
    (directory / "journal").write_bytes(content)
    with FileState(directory, repair=True) as state, pytest.raises(StateError):
        _ = state.journal
    assert (directory / "journal").read_bytes() == content


def test_new_identity_is_reported_if_both_copies_are_damaged(directory: Path) -> None:
    before = (directory / "identity").read_text()
    for name in ("identity", SPARE_FILE):
        os.truncate(directory / name, 10)
    with FileState(directory, repair=True) as state:
        assert state.identity_seed.hex() not in before
    assert list_reported(directory) == {"identity", SPARE_FILE}


def test_deleted_identity_is_not_restored_from_its_copy(directory: Path) -> None:
    before = (directory / "identity").read_text()
    (directory / "identity").unlink()
    with FileState(directory, repair=True) as state:
        assert state.identity_seed.hex() not in before
    os.truncate(directory / "identity", 0)
    with FileState(directory, repair=True) as again:
        assert again.identity_seed == state.identity_seed


def test_reset_removes_an_emptied_journal_that_no_node_has_repaired(directory: Path) -> None:
    for name in ("identity", *JOURNALS):
        os.truncate(directory / name, 0)
    wipe(directory)
    assert not directory.exists()
