"""Deletes the state of a peer that leaves the mesh permanently, or that renews its identity."""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from meshnet._platform.files import sync_directory
from meshnet.errors import StateError
from meshnet.store.damage import DAMAGED_SUFFIX
from meshnet.store.files import write_durably
from meshnet.store.identity import IDENTITY_FILE, SPARE_FILE, read_seed
from meshnet.store.journal import is_journal_name
from meshnet.store.journal_format import JOURNAL_MAGIC, SNAPSHOT_MAGIC
from meshnet.store.pins import PINS_FILE
from meshnet.store.state import lock_directory
from meshnet.store.target_notes import TARGET_NOTES_FILE

_JOURNAL_FILES = ("journal", "snapshot")
# The files that a node writes; all others are left alone. The identity is deleted first, because
# the rest is unusable without it. Feature journals are in subdirectories.
_FILES = (
    *(IDENTITY_FILE, SPARE_FILE, "life.json", *_JOURNAL_FILES),
    *("targets.json", "absences.json", PINS_FILE, TARGET_NOTES_FILE),
)
FORMER_STATE = "former.state"
"""The copy that `set_state_aside` makes. A sandboxed node cannot write outside its directory."""
# What a new identity inherits. Without the owner, the node could start as an open network.
_HOST_STATE = ("owner", "machine-id", "overlay-mtu", "docker-networks", "targets.json", PINS_FILE)
# A new peer must not publish its predecessor's address ownership again.
_PEER_STATE = (IDENTITY_FILE, "identity-spare", "ipam-owners")


class LockedState:
    """A state directory that is locked for deletion, so that no node can use it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    @property
    def identity_seed(self) -> bytes | None:
        """The peer's identity seed, or None if it is missing or unreadable."""
        return read_seed(self._directory)

    def wipe(self) -> None:
        """Delete the node's state files, and their directory if empty. Raises StateError."""
        try:
            for path in _paths(self._directory, _FILES):
                path.unlink(missing_ok=True)
            for journal_directory in _list_feature_directories(self._directory):
                _wipe_journal(journal_directory)
            _delete_former_state(self._directory)
            (self._directory / "lock").unlink(missing_ok=True)
            sync_directory(self._directory)
        except OSError as error:
            reason = f"cannot remove the state in {self._directory}: {error.strerror}"
            raise StateError(reason) from error
        with contextlib.suppress(OSError):  # It has foreign files, or its parent is read-only.
            self._directory.rmdir()


def set_state_aside(directory: Path, *, keeps_workloads: bool = False) -> Path:
    """Make a stopped node's next start a new peer, and return the path of a copy of its state.

    The copy replaces an earlier one. With ``keeps_workloads``, the new peer inherits the attached
    containers, the policies and the known peers. Raises StateError.
    """
    former, lock = directory / FORMER_STATE, lock_directory(directory)
    try:
        _delete_former_state(directory)
        former.mkdir(mode=0o700)
        journals = _list_feature_directories(directory)
        files = [path for each in journals for path in _paths(each, _JOURNAL_FILES)]
        # The identity goes last, so that the caller repeats an interrupted renewal.
        files += _paths(directory, reversed(_FILES))
        files = [path for path in dict.fromkeys(files) if path.is_file()]
        # The copy is complete before any deletion, because the retry after a full disk replaces it.
        for path in files:
            copy = former / path.relative_to(directory)
            copy.parent.mkdir(mode=0o700, exist_ok=True)
            write_durably(copy, path.read_bytes())
        for path in files:
            name = path.relative_to(directory).parts[0]
            if name in _PEER_STATE or not (keeps_workloads or name in _HOST_STATE):
                path.unlink()
                sync_directory(path.parent)
        for each in journals:
            with contextlib.suppress(OSError):  # It is not empty.
                each.rmdir()
    except OSError as error:
        raise StateError(f"cannot set the state in {directory} aside: {error.strerror}") from error
    finally:
        os.close(lock)
    return former


def _delete_former_state(directory: Path) -> None:
    with contextlib.suppress(FileNotFoundError):
        shutil.rmtree(directory / FORMER_STATE)


def _paths(directory: Path, names: Iterable[str]) -> list[Path]:
    """Return the paths of the named state files, their damaged versions and temporary files."""
    suffixes = "", ".new", DAMAGED_SUFFIX, f"{DAMAGED_SUFFIX}.new"
    return [directory / f"{name}{suffix}" for name in names for suffix in suffixes]


def _list_feature_directories(directory: Path) -> list[Path]:
    return [
        Path(entry)
        for entry in os.scandir(directory)
        if is_journal_name(entry.name) and entry.is_dir(follow_symlinks=False)
    ]


def _wipe_journal(journal_directory: Path) -> None:
    """Delete a feature's journal, and its directory if that is then empty.

    The magic number is checked first, because an unrelated directory may use the same names.
    """
    paths = _paths(journal_directory, _JOURNAL_FILES)
    if any(map(_is_journal_file, paths)):
        for path in paths:
            path.unlink(missing_ok=True)
    with contextlib.suppress(OSError):
        journal_directory.rmdir()


def _is_journal_file(path: Path) -> bool:
    with contextlib.suppress(OSError), path.open("rb") as file:
        start = file.read(len(JOURNAL_MAGIC))  # A truncated file has only a part of it.
        return JOURNAL_MAGIC.startswith(start) or SNAPSHOT_MAGIC.startswith(start)
    return False


def _is_missing(directory: Path) -> bool:
    """Return True if no such directory exists. `Path.is_dir` would also hide EACCES."""
    try:
        return not stat.S_ISDIR(directory.stat().st_mode)
    except FileNotFoundError, NotADirectoryError:
        return True
    except OSError:  # Locking the directory reports the cause.
        return False


@contextmanager
def lock_for_wipe(directory: Path) -> Iterator[LockedState | None]:
    """Lock a state directory for deletion and yield it, or None if it does not exist.

    Raises StateError if a node is using it, or if it is inaccessible.
    """
    if _is_missing(directory):
        yield None
        return
    lock = lock_directory(directory)
    try:
        yield LockedState(directory)
    finally:
        os.close(lock)
