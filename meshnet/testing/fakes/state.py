"""In-memory fakes of a state directory and its journals, with disk fault injection."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Self

from meshnet.errors import LocalProtocolError, StateError
from meshnet.store.journal import COMPACTION_FACTOR, MIN_COMPACTION_BYTES, check_journal_name
from meshnet.store.journal_format import HEADER_BYTES, MARKER_BYTES, pack_group

_MARKER = bytes(MARKER_BYTES)


class MemoryJournal:
    """An in-memory state journal (`JournalPort`) whose writes fail while ``disk_full`` is True."""

    def __init__(self) -> None:
        self.sequence = 0
        self.recovered_bytes = 0
        self.disk_full = False
        self._snapshot: list[bytes] = []
        self._snapshot_bytes = 0
        self._appended: list[bytes] = []
        self._journal_bytes = HEADER_BYTES
        self._next_failure_persists: bool | None = None
        # What a restart finds of an append whose fsync failed: a torn part, or all of its records.
        self._torn_bytes = 0
        self._unsynced: list[bytes] = []
        self._broken = False
        self._closed = False

    @property
    def size_bytes(self) -> int:
        return self._journal_bytes + self._snapshot_bytes

    @property
    def wants_compaction(self) -> bool:
        return self._journal_bytes > max(
            MIN_COMPACTION_BYTES, COMPACTION_FACTOR * self._snapshot_bytes
        )

    def fail_next_append(self, *, found_by_restart: bool = False) -> None:
        """Make the fsync of the next append fail, after which the journal rejects appends.

        After a restart, that append is torn, or with ``found_by_restart`` it is complete.
        """
        self._next_failure_persists = found_by_restart

    def next_life(self) -> MemoryJournal:
        """Simulate a restart of the peer: reopen this journal, and return it."""
        self.recovered_bytes, self._torn_bytes = self._torn_bytes, 0
        if self._unsynced:
            self._add(self._unsynced)
        self._unsynced = []
        self._broken = self._closed = False
        return self

    def records(self) -> list[bytes]:
        self._check_usable()
        return [*self._snapshot, *self._appended]

    def append(self, records: Sequence[bytes]) -> None:
        self._check_usable()
        if not records:
            return
        group = pack_group(_MARKER, self.sequence + 1, records)
        self._check_space()
        if self._next_failure_persists is not None:
            self._torn_bytes = 0 if self._next_failure_persists else len(group) // 2
            self._unsynced = list(records) if self._next_failure_persists else []
            self._next_failure_persists, self._broken = None, True
            raise StateError("cannot write the journal: Input/output error; check its file system")
        self._add(records)

    def compact(self, records: Sequence[bytes]) -> None:
        self._check_usable(repair=True)
        snapshot = pack_group(_MARKER, self.sequence + 1, records)
        self._check_space()
        self.sequence += 1
        self._snapshot, self._appended = [bytes(record) for record in records], []
        self._snapshot_bytes, self._journal_bytes = HEADER_BYTES + len(snapshot), HEADER_BYTES
        self._torn_bytes, self._unsynced, self._broken = 0, [], False

    def close(self) -> None:
        self._closed = True

    def _add(self, records: Sequence[bytes]) -> None:
        self.sequence += 1
        self._appended += map(bytes, records)
        self._journal_bytes += len(pack_group(_MARKER, self.sequence, records))

    def _check_space(self) -> None:
        if self.disk_full:
            raise StateError(
                "cannot write the journal: No space left on device; free space on its file system"
            )

    def _check_usable(self, *, repair: bool = False) -> None:
        if self._closed:
            raise LocalProtocolError("the journal is closed")
        if self._broken and not repair:
            raise StateError("the journal rejects writes after an earlier failure; restart")


class MemoryState:
    """An in-memory fake of a node's state directory. `next_life` simulates a restart."""

    def __init__(self, seed: bytes | None = None, incarnation: int = 1) -> None:
        self.identity_seed = seed if seed is not None else os.urandom(32)
        self.incarnation = incarnation
        self.generation = 1
        self.targets: tuple[str, ...] = ()
        self.absent_s: dict[str, float] = {}
        self.owner: bytes | None = None
        self.journal = MemoryJournal()
        self._feature_journals: dict[str, MemoryJournal] = {}
        self._closed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def journal_of(self, name: str) -> MemoryJournal:
        check_journal_name(name)
        if self._closed:
            raise LocalProtocolError("the state directory is closed")
        return self._feature_journals.setdefault(name, MemoryJournal())

    def next_life(self) -> MemoryState:
        """Simulate a peer restart: reopen the fake state store with the next generation."""
        self.generation += 1
        self._closed = False
        for journal in (self.journal, *self._feature_journals.values()):
            journal.next_life()
        return self

    def keep_targets(self, targets: Sequence[str]) -> None:
        self.targets = tuple(targets)

    def keep_absent_s(self, absent_s: Mapping[str, float]) -> None:
        self.absent_s = dict(absent_s)

    def keep_owner(self, owner: bytes) -> None:
        self.owner = owner

    def close(self) -> None:
        self._closed = True
        for journal in (self.journal, *self._feature_journals.values()):
            journal.close()
