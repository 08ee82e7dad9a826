"""The state directory: identity, lock, monotonic counters and journals.

Every write is atomic and durable, and the journal retains every acknowledged record after a crash.
"""

from __future__ import annotations

import contextlib
import errno
import json
import math
import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Self

from msgspec import convert

from meshnet._platform.files import lock_file, open_file, set_mode, sync_directory
from meshnet.errors import LocalProtocolError, StateError
from meshnet.ids import PeerName
from meshnet.store.damage import keep_damaged
from meshnet.store.files import create_directory, read_file, write_durably
from meshnet.store.identity import IDENTITY_FILE, load_seed
from meshnet.store.journal import FileJournal, check_journal_name
from meshnet.store.journal_format import LOCKED_VERSION, VERSION, UnknownFormatError
from meshnet.store.owner import read_owner, write_owner
from meshnet.store.pins import PINS_FILE, parse_pin_records
from meshnet.store.target_notes import TARGET_NOTES_FILE, parse_target_notes

LOCK_FILE = "lock"

_YEAR_2020_S = 1_577_836_800
_MAX_GENERATION = 2**24 - 1
# A generation reserves 2^40 counter values, of which a run never uses half. Starts that cannot
# store their generation share the upper half of the last stored one, at this rate until 2087.
_SPARE_COUNTERS = 2**39
_SPARE_COUNTERS_PER_S = 256
_MIN_COUNTERS_PER_START = 2**32


def lock_directory(directory: Path) -> int:
    """Lock a state directory until the returned descriptor is closed. Raises StateError."""
    try:
        lock = _open_lock_file(directory / LOCK_FILE)
    except OSError as error:
        raise _build_directory_error(directory, error) from error
    # Any user who can read the file can lock it, and a restored backup may have another mode.
    with contextlib.suppress(OSError):
        set_mode(lock, 0o600)
    try:
        lock_file(lock)
    except OSError as error:
        os.close(lock)
        raise StateError(
            f"state directory {directory} is in use by another node; "
            "stop it, or choose another directory (--state-dir)"
        ) from error
    return lock


def _open_lock_file(path: Path) -> int:
    try:
        return open_file(path, os.O_RDWR | os.O_CREAT, follow_symlinks=False)
    except OSError as error:
        if error.errno not in (errno.EROFS, errno.EPERM) or not path.exists():
            raise
        return open_file(path, os.O_RDONLY, follow_symlinks=False)


def _build_directory_error(directory: Path, error: OSError) -> StateError:
    return StateError(f"cannot use state directory {directory}: {error.strerror}; see --state-dir")


class FileState:
    """A node's persistent state in a directory (a `StatePort`), locked by one process at a time.

    Close it after use, or use it as a context manager.
    """

    def __init__(
        self, directory: Path | str, *, repair: bool = False, lock: int | None = None
    ) -> None:
        """Open or create the state directory. Raises StateError.

        With ``repair``, a damaged file is kept as ``NAME.damaged``, and its intact part is used;
        and an existing state also opens on a full or read-only disk, where writes then fail.
        ``lock`` is a descriptor that holds the directory's lock already, and that `close` closes.
        """
        self._repair = repair
        self.directory = directory = Path(directory)
        try:
            missing = [path for path in (directory, *directory.parents) if not path.exists()]
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            for created in missing:
                sync_directory(created.parent)
        except OSError as error:
            raise _build_directory_error(directory, error) from error
        self._lock = lock_directory(directory) if lock is None else lock
        self._closed = False
        self.counter_offset = 0
        """Added to the first counter value of `generation`; negative if that was not stored."""
        self._unstored_life: dict[str, int] | None = None
        # Opening a journal is slow and runs in threads, which must not open the same one twice.
        self._open_lock = threading.Lock()
        self._journals: dict[Path, FileJournal] = {}
        try:
            is_new = not (directory / IDENTITY_FILE).exists()
            self.identity_seed = load_seed(directory, repair=repair)
            self.incarnation, self.generation = self._advance_generation(is_new=is_new)
            self.owner = read_owner(directory)
            self.targets = self._load("targets.json", _parse_targets) or ()
            self.absent_s = self._load("absences.json", _parse_absences) or {}
            if repair:  # The readers of these files ignore a damaged one, and then overwrite it.
                self._load(PINS_FILE, parse_pin_records)
                self._load(TARGET_NOTES_FILE, parse_target_notes)
        except StateError:
            self.close()
            raise
        except OSError as error:
            self.close()
            raise StateError(f"cannot store state in {directory}: {error.strerror}") from error

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def lock_descriptor(self) -> int:
        """The descriptor of the lock file. The lock is held until all its duplicates are closed."""
        return self._lock

    @property
    def journal(self) -> FileJournal:
        """The journal of replicated state. First access opens it; may block or raise StateError."""
        return self._open_journal(self.directory)

    def journal_of(self, name: str) -> FileJournal:
        """Return the feature journal in the subdirectory ``name``, opening it on first use.

        Raises ConfigError for an invalid name.
        """
        check_journal_name(name)
        return self._open_journal(self.directory / name)

    def _open_journal(self, directory: Path) -> FileJournal:
        with self._open_lock:
            if self._closed:
                raise LocalProtocolError("the state directory is closed")
            journal = self._journals.get(directory)
            if journal is None:
                try:
                    create_directory(directory)
                except OSError as error:
                    if not self._repair:  # Otherwise the journal's first write creates it.
                        raise StateError(f"cannot create {directory}: {error.strerror}") from error
                is_locked = self.owner is not None and directory == self.directory
                journal = self._journals[directory] = FileJournal(
                    directory, repair=self._repair, version=LOCKED_VERSION if is_locked else VERSION
                )
            return journal

    def close(self) -> None:
        """Close all journals and release the directory lock. Repeated calls have no effect."""
        with self._open_lock:
            if not self._closed:
                self._closed = True
                for journal in self._journals.values():
                    journal.close()
                os.close(self._lock)

    def store_generation(self) -> None:
        """Persist `generation` if the disk refused it at the start. Raises StateError."""
        if self._unstored_life is None:
            return
        with self._open_lock:  # After `close`, another process may own the directory.
            if not self._closed:
                self._write_json("life.json", self._unstored_life)
                self._unstored_life = None

    def keep_targets(self, targets: Sequence[str]) -> None:
        """Persist the addresses to dial, replacing the previous ones. Raises StateError."""
        self._write_json("targets.json", list(targets))
        self.targets = tuple(targets)

    def keep_absent_s(self, absent_s: Mapping[str, float]) -> None:
        """Persist how long each of these peers has been unreachable. Raises StateError."""
        self._write_json("absences.json", dict(absent_s))
        self.absent_s = dict(absent_s)

    def keep_owner(self, owner: bytes) -> None:
        """Persist the owner whose roster this peer enforces. Raises StateError."""
        # A reader that ignores the owner's file would start as an open network, so it must fail.
        self.journal.set_version(LOCKED_VERSION)
        write_owner(self.directory, owner)
        self.owner = owner

    def _write_json(self, name: str, value: object) -> None:
        path = self.directory / name
        try:
            write_durably(path, f"{json.dumps(value)}\n".encode())
        except OSError as error:
            raise StateError(f"cannot write {path}: {error.strerror}") from error

    def _load[T](
        self, name: str, parse: Callable[[bytes], T], remedy: str = "remove it"
    ) -> T | None:
        """Parse a state file; return None if it is missing or was set aside as damaged."""
        path = self.directory / name
        if (content := read_file(path)) is None:
            return None
        try:
            return parse(content)
        except UnknownFormatError as error:
            raise StateError(f"{path} is {error}; upgrade meshnet, or {remedy}") from None
        except (ValueError, KeyError, TypeError, AttributeError, OverflowError) as error:
            if not self._repair:
                raise StateError(f"{path} is damaged; restore it, or {remedy}") from None
            keep_damaged(path, content, str(error))
        path.unlink()
        return None

    def _advance_generation(self, *, is_new: bool) -> tuple[int, int]:
        """Increment and persist the node's start count; return (random state id, start count)."""
        stored = self._load(
            "life.json", _parse_life, f"remove {self.directory} to become a new peer"
        )
        incarnation, generation = stored or (int.from_bytes(os.urandom(8), "big"), 0)
        if stored is None and self._repair and not is_new:
            generation = _estimate_generation()
        generation += 1
        content = {"incarnation": incarnation, "generation": generation}
        try:
            write_durably(self.directory / "life.json", f"{json.dumps(content)}\n".encode())
        except OSError:
            if stored is None or not self._repair:
                raise
            self._unstored_life, self.counter_offset = content, _compute_counter_offset()
        return incarnation, generation


def _compute_counter_offset() -> int:
    """Return an offset that puts a run's counters between the stored generation and the next.

    The wall clock orders such runs. If it has gone back, the mesh treats the state as it does a
    restored backup.
    """
    elapsed = max(0, int((time.time() - _YEAR_2020_S) * _SPARE_COUNTERS_PER_S))
    return min(elapsed - _SPARE_COUNTERS, -_MIN_COUNTERS_PER_START)


def _parse_life(content: bytes) -> tuple[int, int]:
    stored = json.loads(content)
    incarnation, generation = int(stored["incarnation"]), int(stored["generation"])
    if not (0 <= incarnation < 2**64 and 0 <= generation < _MAX_GENERATION):
        raise ValueError("out of range")
    return incarnation, generation


def _estimate_generation() -> int:
    """Return a start count above the lost one, for a node that averaged under one start an hour.

    If the estimate is too low, the mesh treats the state as it does a restored backup.
    """
    return min(max(0, int(time.time() - _YEAR_2020_S) // 3600), _MAX_GENERATION // 2)


def _parse_targets(content: bytes) -> tuple[str, ...]:
    return convert(json.loads(content), tuple[str, ...])


def _parse_absences(content: bytes) -> dict[str, float]:
    stored = json.loads(content)
    absent_s = {str(PeerName.parse(name)): float(gone_s) for name, gone_s in stored.items()}
    if not all(0.0 <= gone_s < math.inf for gone_s in absent_s.values()):
        raise ValueError("out of range")
    return absent_s
