"""An in-memory fake of a state directory."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Self

from meshnet.errors import LocalProtocolError
from meshnet.store.journal_names import check_journal_name
from meshnet.testing.fakes.journal import MemoryJournal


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
