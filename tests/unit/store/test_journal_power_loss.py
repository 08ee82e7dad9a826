"""Fault sequences that random tests rarely generate, each run with many seeds of the fake disk."""

import contextlib
import errno

import pytest

from meshnet.errors import StateError
from meshnet.store.journal import FileJournal
from support.disk import ROOT, Disk, Killed

SEEDS = range(40)
LONG = bytes(range(100))


@pytest.mark.parametrize("seed", SEEDS)
def test_append_left_in_page_cache_by_a_failed_sync_is_rewritten_on_open(
    seed: int,
) -> None:
    disk = Disk(seed)
    with disk.mounted():
        journal = FileJournal(ROOT)
        # The write succeeds, but the sync and the rollback fail.
        disk.fail_at(2, errno.EIO, times=2)
        with pytest.raises(StateError, match="Input/output error"):
            journal.append([LONG])
        disk.kill()
        again = FileJournal(ROOT)
        assert again.records() == [LONG]
        again.append([b"after"])
        disk.lose_power()
        assert FileJournal(ROOT).records() == [LONG, b"after"]


@pytest.mark.parametrize("seed", SEEDS)
def test_append_left_unsynced_by_a_killed_process_is_synced_on_open(seed: int) -> None:
    disk = Disk(seed)
    with disk.mounted():
        journal = FileJournal(ROOT)
        disk.fail_at(2, None)
        with pytest.raises(Killed):
            journal.append([LONG])
        disk.kill()
        found = FileJournal(ROOT).records()
        assert found == [LONG]
        disk.lose_power()
        assert FileJournal(ROOT).records() == found


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("power", [True, False], ids=["power loss", "kill"])
def test_compaction_survives_a_crash_at_any_system_call(power: bool, seed: int) -> None:
    completed = []
    for call in range(1, 20):
        disk = Disk(seed)
        with disk.mounted():
            journal = FileJournal(ROOT)
            journal.append([b"one"])
            journal.append([b"two"])
            sequence = journal.sequence
            disk.fail_at(call, None)
            with contextlib.suppress(Killed):
                journal.compact([b"kept"])
                completed.append(call)
            disk.lose_power() if power else disk.kill()
            again = FileJournal(ROOT)
            assert again.records() in ([b"one", b"two"], [b"kept"])
            assert again.sequence >= sequence
            again.append([b"after"])
            disk.lose_power()
            assert FileJournal(ROOT).records()[-1] == b"after"
    assert completed, "the compaction never completed"
    assert completed == list(range(completed[0], 20)), "every earlier call must be a crash point"


@pytest.mark.parametrize("fault", [errno.EIO, errno.ENOSPC])
def test_compaction_survives_an_error_at_any_system_call(fault: int) -> None:
    for call in range(1, 20):
        disk = Disk(call)
        with disk.mounted():
            journal = FileJournal(ROOT)
            journal.append([b"one"])
            disk.fail_at(call, fault)
            with contextlib.suppress(StateError):
                journal.compact([b"one"])
            disk.heal()
            with contextlib.suppress(StateError):
                journal.append([b"two"])
                disk.lose_power()
                assert FileJournal(ROOT).records() == [b"one", b"two"]
            disk.lose_power()
            assert FileJournal(ROOT).records()[0] == b"one"
