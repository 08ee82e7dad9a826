"""The conformance checks detect each violation, shown with deliberately broken fakes."""

import asyncio
from collections.abc import Callable, Iterable, Sequence

import pytest

from meshnet.errors import StateError
from meshnet.testing import (
    MemoryJournal,
    MemoryPort,
    MemoryState,
    check_frame_port,
    check_journal_port,
    check_state_port,
)

# Frames.


class IgnoresReadLimit(MemoryPort):
    def read_frames(self, limit: int) -> list[bytes]:
        return super().read_frames(64)


class ReadsNothing(MemoryPort):
    def read_frames(self, limit: int) -> list[bytes]:
        return []


class ReversesReads(MemoryPort):
    def read_frames(self, limit: int) -> list[bytes]:
        return super().read_frames(limit)[::-1]


class TruncatesFrames(MemoryPort):
    def read_frames(self, limit: int) -> list[bytes]:
        return [frame[:-1] for frame in super().read_frames(limit)]


class NeverEmpty(MemoryPort):
    def read_frames(self, limit: int) -> list[bytes]:
        return super().read_frames(limit) or [b"\0" * 60]


class DropsWrites(MemoryPort):
    def write_frames(self, frames: Iterable[bytes]) -> int:
        return super().write_frames(list(frames)[1:]) + 1


class ReversesWrites(MemoryPort):
    def write_frames(self, frames: Iterable[bytes]) -> int:
        return super().write_frames(reversed(list(frames)))


@pytest.mark.parametrize(
    ("kind", "requirement"),
    [
        (IgnoresReadLimit, "up to the limit"),
        (ReadsNothing, "from one frame"),
        (ReversesReads, "read unmodified and in order"),
        (TruncatesFrames, "read unmodified"),
        (NeverEmpty, "idle port"),
        (DropsWrites, "without drops"),
        (ReversesWrites, "host must receive"),
    ],
)
def test_frame_port_violation_is_named(kind: type[MemoryPort], requirement: str) -> None:
    port = kind()
    try:
        with pytest.raises(AssertionError, match=requirement):
            asyncio.run(check_frame_port(port, port.send, port.receive))
    finally:
        port.close()


def test_frame_port_without_name_is_detected() -> None:
    port = MemoryPort(name="")
    with pytest.raises(AssertionError, match="name"):
        asyncio.run(check_frame_port(port, port.send, port.receive))
    port.close()


# States.


def new_identity(state: MemoryState) -> None:
    state.identity_seed = bytes((state.generation,)) * 32


def short_identity(state: MemoryState) -> None:
    state.identity_seed = bytes(31)


def new_incarnation(state: MemoryState) -> None:
    state.incarnation += 1


def same_generation(state: MemoryState) -> None:
    state.generation = 1


def falling_generation(state: MemoryState) -> None:
    state.generation = 100 - state.generation


def lost_targets(state: MemoryState) -> None:
    state.targets = ()


@pytest.mark.parametrize(
    ("corrupt", "requirement"),
    [
        (new_identity, "identity must survive"),
        (short_identity, "32 bytes"),
        (new_incarnation, "incarnation"),
        (same_generation, "generation"),
        (falling_generation, "generation"),
        (lost_targets, "targets must survive"),
    ],
)
def test_state_port_violation_is_named(
    corrupt: Callable[[MemoryState], None], requirement: str
) -> None:
    state = MemoryState()

    def next_life() -> MemoryState:
        corrupt(state.next_life())
        return state

    with pytest.raises(AssertionError, match=requirement):
        check_state_port(next_life)


def test_state_port_that_ignores_targets_is_detected() -> None:
    class IgnoresTargets(MemoryState):
        def keep_targets(self, targets: Sequence[str]) -> None:
            pass

    with pytest.raises(AssertionError, match="targets must be visible"):
        check_state_port(IgnoresTargets().next_life)


def test_state_port_that_leaves_journal_open_is_detected() -> None:
    class LeavesOpen(MemoryState):
        def close(self) -> None:
            pass

    with pytest.raises(AssertionError, match="close its journals"):
        check_state_port(LeavesOpen().next_life)


# Journals.


class InitiallyNotEmpty(MemoryJournal):
    def records(self) -> list[bytes]:
        return super().records() or [b"stale record"]


class ReportsSpuriousRecovery(MemoryJournal):
    def __init__(self) -> None:
        super().__init__()
        self.recovered_bytes = 1

    def next_life(self) -> MemoryJournal:
        return self


class LosesEmptyRecords(MemoryJournal):
    def append(self, records: Sequence[bytes]) -> None:
        super().append([record for record in records if record])


class LosesLastRecord(MemoryJournal):
    def next_life(self) -> MemoryJournal:
        super().next_life()
        self._appended = self._appended[:-1]
        return self


class ResetsSequence(MemoryJournal):
    def next_life(self) -> MemoryJournal:
        super().next_life()
        self.sequence = 0
        return self


class CountsEmptyAppends(MemoryJournal):
    def append(self, records: Sequence[bytes]) -> None:
        super().append(records)
        self.sequence += not records


class CompactionKeepsSequence(MemoryJournal):
    def compact(self, records: Sequence[bytes]) -> None:
        super().compact(records)
        self.sequence -= 1


class CompactsToNothing(MemoryJournal):
    def compact(self, records: Sequence[bytes]) -> None:
        super().compact(records)
        self._snapshot = []


class TruncatesOnAppend(MemoryJournal):
    def append(self, records: Sequence[bytes]) -> None:
        super().append([record[: 2**24] for record in records])


class TruncatesOnCompaction(MemoryJournal):
    def compact(self, records: Sequence[bytes]) -> None:
        super().compact([record[: 2**24] for record in records])


class NeverWantsCompaction(MemoryJournal):
    @property
    def wants_compaction(self) -> bool:
        return False


class AlwaysWantsCompaction(MemoryJournal):
    @property
    def wants_compaction(self) -> bool:
        return True


class ConstantSize(MemoryJournal):
    @property
    def size_bytes(self) -> int:
        return 100


class StaysOpen(MemoryJournal):
    def close(self) -> None:
        pass


@pytest.mark.parametrize(
    ("kind", "requirement"),
    [
        (InitiallyNotEmpty, "must be empty"),
        (ReportsSpuriousRecovery, "torn append"),
        (LosesEmptyRecords, "returned unmodified"),
        (LosesLastRecord, "acknowledged records"),
        (ResetsSequence, "sequence and size"),
        (CountsEmptyAppends, "empty append"),
        (CompactionKeepsSequence, "increase the sequence"),
        (CompactsToNothing, "returned unmodified"),
        (TruncatesOnAppend, "append must reject"),
        (TruncatesOnCompaction, "compact must reject"),
        (NeverWantsCompaction, "growing journal"),
        (AlwaysWantsCompaction, "small journal"),
        (ConstantSize, "increase the size"),
        (StaysOpen, "closed journal"),
    ],
)
def test_journal_violation_is_named(kind: type[MemoryJournal], requirement: str) -> None:
    journal = kind()
    with pytest.raises(AssertionError, match=requirement):
        check_journal_port(journal.next_life)


def test_non_atomic_append_is_detected() -> None:
    class AppendsPartially(MemoryJournal):
        def append(self, records: Sequence[bytes]) -> None:
            for record in records:
                super().append([record])

    with pytest.raises(AssertionError, match="returned unmodified"):
        check_journal_port(AppendsPartially().next_life)


def test_implementation_errors_propagate() -> None:
    journal = MemoryJournal()
    journal.disk_full = True
    with pytest.raises(StateError, match="No space left"):
        check_journal_port(journal.next_life)
