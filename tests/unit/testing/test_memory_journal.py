"""`MemoryJournal` reproduces the failure modes of a real disk."""

import pytest

from meshnet.errors import StateError
from meshnet.testing import MemoryJournal, MemoryState


@pytest.fixture
def journal() -> MemoryJournal:
    created = MemoryJournal()
    created.append([b"one"])
    return created


def test_full_disk_rejects_writes_until_space_is_freed(journal: MemoryJournal) -> None:
    journal.disk_full = True
    for call in (journal.append, journal.compact):
        with pytest.raises(StateError, match="No space left"):
            call([b"two"])
    assert journal.records() == [b"one"]
    journal.disk_full = False
    journal.append([b"two"])
    assert journal.records() == [b"one", b"two"]


def test_torn_append_is_discarded_on_restart(journal: MemoryJournal) -> None:
    journal.fail_next_append()
    with pytest.raises(StateError, match="Input/output error"):
        journal.append([b"two", b"three"])
    with pytest.raises(StateError, match="earlier failure"):
        journal.append([b"four"])
    reopened = journal.next_life()
    assert reopened.recovered_bytes > 0
    assert reopened.records() == [b"one"]
    reopened.append([b"two"])
    assert reopened.next_life().recovered_bytes == 0


def test_append_with_failed_fsync_may_survive_restart(journal: MemoryJournal) -> None:
    sequence = journal.sequence
    journal.fail_next_append(found_by_restart=True)
    with pytest.raises(StateError):
        journal.append([b"two", b"three"])
    assert journal.sequence == sequence, "the append was not acknowledged"
    reopened = journal.next_life()
    assert reopened.records() == [b"one", b"two", b"three"]
    assert reopened.sequence > sequence
    assert reopened.next_life().records() == [b"one", b"two", b"three"]


@pytest.mark.parametrize("found", [True, False])
def test_compaction_repairs_journal_and_discards_failed_append(
    journal: MemoryJournal, found: bool
) -> None:
    journal.fail_next_append(found_by_restart=found)
    with pytest.raises(StateError):
        journal.append([b"two"])
    journal.compact([b"kept"])
    journal.append([b"three"])
    assert journal.next_life().records() == [b"kept", b"three"]
    assert journal.recovered_bytes == 0


def test_state_keeps_its_journal_across_restart() -> None:
    state = MemoryState()
    state.journal.append([b"one"])
    state.close()
    assert state.next_life().journal.records() == [b"one"]
