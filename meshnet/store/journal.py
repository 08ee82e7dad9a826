"""A write-ahead journal with snapshots, which makes updates durable before they are acknowledged.

Each `append` adds one group to the file ``journal`` and syncs it. `compact` writes the file
``snapshot``. Records are opaque, and journal_format.py defines the encoding.

SQLite would cost a megabyte of memory and a second language, for a list that is only read whole.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import threading
from collections.abc import Sequence
from pathlib import Path

from meshnet._platform.files import (
    evict_pages,
    get_attribute,
    open_file,
    set_attribute,
    sync_data,
    sync_directory,
)
from meshnet.errors import ConfigError, LocalProtocolError, StateError
from meshnet.store import journal_format
from meshnet.store.files import (
    commit_temp,
    create_directory,
    discard_temp,
    read_all,
    read_file,
    write_all,
    write_chunks,
    write_durably,
    write_temp,
)

# Below this size, replaying the journal at startup is faster than compacting it.
MIN_COMPACTION_BYTES = 2**20
# A compaction writes as much as was appended, so each record is written at most 3 times.
COMPACTION_FACTOR = 2

_DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
# An extended attribute with a length that the journal has had on disk. It may lag, so it needs no
# sync. It distinguishes a truncated journal from an append that a power failure has torn.
_SYNCED_BYTES = "user.meshnet.synced"

# The state files whose names have no dot. Future state files will have one.
_RESERVED = ("identity", "journal", "lock", "snapshot")
_NAME = re.compile(r"[a-z][a-z0-9-]{0,31}", re.ASCII)


class _CorruptJournalError(StateError):
    """The content of the journal or its snapshot is invalid, as opposed to unreadable."""


class FileJournal:
    """A crash-safe, append-only journal in files. The caller must hold its directory's lock."""

    def __init__(
        self, directory: Path, *, repair: bool = False, version: int = journal_format.VERSION
    ) -> None:
        """Open or create the journal in ``directory``. Raises StateError.

        On return, all `records` are durable, including an append that the last run did not sync.
        With ``repair``, damaged files are set aside instead of being an error, and a full or
        read-only disk fails only the writes, each of which first retries the rest of the opening.
        The file is converted to the format ``version``.
        """
        self._path = directory / "journal"
        self._snapshot_path = directory / "snapshot"
        self._repair = repair
        self._version = version
        self._header_lock = threading.Lock()
        """Held while the file is replaced or its header changes."""
        self._descriptor: int | None = None
        self._failure: str | None = None
        self._is_read_only = False
        self._marker = b""
        self._sequence = self._end = self._snapshot_bytes = 0
        self.recovered_bytes = 0
        try:
            try:
                self._open(rejects_truncation=repair)
            except _CorruptJournalError:
                if not repair:
                    raise
                from meshnet.store.journal_repair import repair_journal

                self.close()
                torn_bytes = self.recovered_bytes
                repair_journal(directory, self._read_synced_bytes())
                self._open(rejects_truncation=False)
                self.recovered_bytes = torn_bytes
        except OSError as error:
            self.close()
            if not repair:
                raise self._build_io_error("open", error) from error
            self._open_read_only()
        except StateError:
            self.close()
            raise

    @property
    def sequence(self) -> int:
        return self._sequence

    @property
    def size_bytes(self) -> int:
        return self._end + self._snapshot_bytes

    @property
    def wants_compaction(self) -> bool:
        return self._end > max(MIN_COMPACTION_BYTES, COMPACTION_FACTOR * self._snapshot_bytes)

    def records(self) -> list[bytes]:
        """Read all journal records from disk, so that no second copy stays in memory."""
        if self._is_read_only:
            return self._read_without_writing()
        descriptor = self._get_descriptor()
        try:
            snapshot = self._read_snapshot()
            data = read_all(descriptor)[: self._end]
        except OSError as error:
            raise StateError(f"cannot read {self._path}: {error.strerror}") from error
        snapshot_records = snapshot.records if snapshot is not None else []
        return snapshot_records + self._parse_journal(data).records

    def append(self, records: Sequence[bytes]) -> None:
        self._ensure_writable()
        descriptor = self._get_descriptor()
        if not records:
            return
        group = journal_format.pack_group_chunks(self._marker, self._sequence + 1, records)
        try:
            write_chunks(descriptor, group, self._end)
        except OSError as error:
            self._roll_back(descriptor, error)
            raise self._build_io_error("write", error) from error
        try:
            sync_data(descriptor)
        except OSError as error:
            # The kernel reports a writeback error once and marks the pages clean, so a retried sync
            # would succeed without writing them.
            self._failure = error.strerror
            self._roll_back(descriptor, error)
            raise self._build_io_error("write", error) from error
        self._sequence += 1
        self._end += sum(map(len, group))
        self._record_synced_bytes()

    def set_version(self, version: int) -> None:
        """Durably convert the file to the format ``version``, in any thread. Raises StateError."""
        with self._header_lock:
            self._version = version
            try:
                # The journal's own descriptor belongs to the thread that appends.
                with self._path.open("r+b", buffering=0) as file:
                    write_all(file.fileno(), bytes((version,)), journal_format.VERSION_OFFSET)
                    sync_data(file.fileno())
            except OSError as error:
                raise self._build_io_error("write", error) from error

    def compact(self, records: Sequence[bytes]) -> None:
        with self._header_lock:
            self._compact(records)

    def _compact(self, records: Sequence[bytes]) -> None:
        self._ensure_writable()
        if self._failure is None:  # A compaction repairs a failed journal.
            self._get_descriptor()
        marker = os.urandom(journal_format.MARKER_BYTES)
        header = journal_format.FileHeader(self._sequence + 1, marker)
        snapshot = [journal_format.pack_header(journal_format.SNAPSHOT_MAGIC, header)]
        snapshot += journal_format.pack_group_chunks(header.marker, header.sequence, records)
        try:
            # Write both files first, so that a full disk leaves the state unchanged.
            write_temp(self._snapshot_path, *snapshot)
            write_temp(self._path, self._pack_header(header))
        except OSError as error:
            with contextlib.suppress(OSError):
                discard_temp(self._snapshot_path)
            raise self._build_io_error("write", error) from error
        self._replace_descriptor(None)  # Windows cannot replace an open file.
        try:
            commit_temp(self._snapshot_path)
            commit_temp(self._path)
            descriptor = open_file(self._path, os.O_RDWR)
        except OSError as error:
            # A restart may find the new snapshot, which invalidates the old journal, so further
            # appends to it would be lost.
            self._failure = error.strerror
            raise self._build_io_error("write", error) from error
        self._replace_descriptor(descriptor)
        self._failure = None
        self._sequence, self._marker = header.sequence, header.marker
        self._end, self._snapshot_bytes = journal_format.HEADER_BYTES, sum(map(len, snapshot))
        self._record_synced_bytes()

    def close(self) -> None:
        self._is_read_only = False
        self._failure = None
        self._replace_descriptor(None)

    def _open_read_only(self) -> None:
        # A failed sync leaves pages that are marked clean but are not on disk. They cannot be
        # rewritten now, so evict them, and read only what would survive a power failure.
        with contextlib.suppress(OSError), self._path.open("rb") as file:
            with contextlib.suppress(OSError):
                sync_data(file.fileno())
            evict_pages(file.fileno())
        self._read_without_writing()
        self._is_read_only = True

    def _read_without_writing(self) -> list[bytes]:
        """Return the records that `_open` would find. Raises StateError."""
        try:
            snapshot = self._read_snapshot()
            data = self._read_journal(snapshot.sequence if snapshot is not None else 0)
        except OSError as error:
            raise self._build_io_error("open", error) from error
        records = snapshot.records if snapshot is not None else []
        if data is None:
            return records
        groups = self._parse_journal(data)
        if groups.end < self._read_synced_bytes():
            raise self._build_corruption_error(self._path, "incomplete")
        return records + groups.records

    def _ensure_writable(self) -> None:
        """Complete the opening of a journal that was opened read-only. Raises StateError."""
        if self._is_read_only:
            try:
                create_directory(self._path.parent)
                self._open(rejects_truncation=False)
            except OSError as error:
                self._replace_descriptor(None)
                raise self._build_io_error("write", error) from error
            self._is_read_only = False

    def _open(self, *, rejects_truncation: bool) -> None:
        discard_temp(self._snapshot_path)
        discard_temp(self._path)
        # The last run may have exited before syncing a rename that is visible here.
        sync_directory(self._path.parent)
        snapshot = self._read_snapshot()
        self._snapshot_bytes = snapshot.end if snapshot is not None else 0
        self._ensure_journal(snapshot.sequence if snapshot is not None else 0)
        self._descriptor = open_file(self._path, os.O_RDWR)
        data = read_all(self._descriptor)
        groups = self._parse_journal(data)
        self._marker = journal_format.parse_header(journal_format.JOURNAL_MAGIC, data).marker
        self._sequence, self._end = groups.sequence, groups.end
        self.recovered_bytes = len(data) - groups.end
        # Without a recorded length, every byte of the file may have been acknowledged.
        if rejects_truncation and groups.end < (self._read_synced_bytes() or len(data)):
            raise self._build_corruption_error(self._path, "incomplete")
        if self.recovered_bytes:
            os.ftruncate(self._descriptor, groups.end)
        # After a failed sync in the last run, the last group may exist only in page cache that is
        # marked clean. Rewrite it to force it to disk.
        write_all(self._descriptor, data[groups.last : groups.end], groups.last)
        if data[journal_format.VERSION_OFFSET] != self._version:
            write_all(self._descriptor, bytes((self._version,)), journal_format.VERSION_OFFSET)
        sync_data(self._descriptor)
        self._record_synced_bytes()

    def _record_synced_bytes(self) -> None:
        if self._repair:
            with contextlib.suppress(OSError):  # Some file systems have no extended attributes.
                set_attribute(self._get_descriptor(), _SYNCED_BYTES, b"%d" % self._end)

    def _read_synced_bytes(self) -> int:
        """Return the journal's recorded length, or 0 if it has none."""
        try:
            return int(get_attribute(self._path, _SYNCED_BYTES))
        except OSError, ValueError:
            return 0

    def _ensure_journal(self, follows: int) -> None:
        """Ensure that a journal exists that follows snapshot number ``follows`` (0: none)."""
        if self._read_journal(follows) is None:
            header = journal_format.FileHeader(follows, os.urandom(journal_format.MARKER_BYTES))
            write_durably(self._path, self._pack_header(header))

    def _pack_header(self, header: journal_format.FileHeader) -> bytes:
        return journal_format.pack_header(journal_format.JOURNAL_MAGIC, header, self._version)

    def _read_journal(self, follows: int) -> bytes | None:
        """Return the journal that follows snapshot number ``follows``, or None if there is none.

        An older journal remains from an interrupted compaction, and the snapshot supersedes it.
        """
        data = read_file(self._path)
        if data is None:
            if follows:
                raise self._build_corruption_error(self._path, "missing")
        else:
            try:
                found = journal_format.parse_header(journal_format.JOURNAL_MAGIC, data).sequence
            except journal_format.CorruptFileError as error:
                raise self._build_corruption_error(self._path, str(error)) from error
            if found == follows:
                return data
            if found > follows:
                problem = "older than the journal" if follows else "missing"
                raise self._build_corruption_error(self._snapshot_path, problem)
        return None

    def _read_snapshot(self) -> journal_format.Groups | None:
        data = read_file(self._snapshot_path)
        try:
            return journal_format.parse_snapshot(data) if data is not None else None
        except journal_format.CorruptFileError as error:
            raise self._build_corruption_error(self._snapshot_path, str(error)) from error

    def _parse_journal(self, data: bytes) -> journal_format.Groups:
        try:
            return journal_format.parse_journal(data)
        except journal_format.CorruptFileError as error:
            raise self._build_corruption_error(self._path, str(error)) from error

    def _roll_back(self, descriptor: int, error: OSError) -> None:
        """Truncate a failed journal append, or reject further appends if that fails too."""
        try:
            os.ftruncate(descriptor, self._end)
        except OSError:
            self._failure = error.strerror

    def _get_descriptor(self) -> int:
        if self._failure is not None:
            raise StateError(
                f"{self._path} rejects writes after an earlier failure ({self._failure}); "
                "check its file system, then restart the node"
            )
        if self._descriptor is None:
            raise LocalProtocolError("the journal is closed")
        return self._descriptor

    def _replace_descriptor(self, descriptor: int | None) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
        self._descriptor = descriptor

    def _build_io_error(self, verb: str, error: OSError) -> StateError:
        full = error.errno in _DISK_FULL_ERRNOS
        remedy = "free space on" if full else "check"
        return StateError(
            f"cannot {verb} {self._path}: {error.strerror}; "
            f"{remedy} its file system (existing records are intact)"
        )

    def _build_corruption_error(self, path: Path, problem: str) -> StateError:
        return _CorruptJournalError(
            f"{path} is {problem}; restore {self._path.name} and {self._snapshot_path.name} in "
            f"{path.parent}, or remove both to start without their data"
        )


def is_journal_name(name: str) -> bool:
    """Return True if ``name`` is valid for a feature's journal."""
    return _NAME.fullmatch(name) is not None and name not in _RESERVED


def check_journal_name(name: str) -> None:
    """Raise ConfigError if ``name`` is not valid for a feature's journal."""
    if not is_journal_name(name):
        raise ConfigError(
            f"invalid journal name {name!r}: expected up to 32 lower-case letters, digits "
            f"and hyphens, starting with a letter, other than {', '.join(_RESERVED)}"
        )
