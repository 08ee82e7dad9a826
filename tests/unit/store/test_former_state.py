"""Setting a state aside for a new identity."""

import errno
from unittest.mock import patch

import pytest

from meshnet import FileState
from meshnet.errors import StateError
from meshnet.features.ipam import OWNERS_JOURNAL
from meshnet.store.wipe import lock_for_wipe, set_state_aside


@pytest.mark.parametrize("keeps_workloads", [False, True])
def test_the_new_peer_stays_locked_and_owns_no_addresses(tmp_path, keeps_workloads):
    directory = tmp_path / "state"
    with FileState(directory, repair=True) as old:
        old.keep_owner(bytes(32))
        for name in ("attach", OWNERS_JOURNAL):
            old.journal_of(name).append([b"record"])
        with pytest.raises(StateError):
            set_state_aside(directory)
    former = set_state_aside(directory, keeps_workloads=keeps_workloads)
    with FileState(directory, repair=True) as new, FileState(former) as copy:
        assert copy.identity_seed == old.identity_seed != new.identity_seed
        assert copy.journal_of(OWNERS_JOURNAL).records() == [b"record"]
        assert new.owner == old.owner
        assert not new.journal_of(OWNERS_JOURNAL).records()
        assert bool(new.journal_of("attach").records()) == keeps_workloads
    with lock_for_wipe(directory) as state:
        state.wipe()
    assert not directory.exists()


def test_a_locked_state_has_a_journal_of_format_2(tmp_path):
    with FileState(tmp_path) as state:
        state.keep_owner(bytes(32))
    assert (tmp_path / "journal").read_bytes()[8:12] == (2).to_bytes(4)


def test_a_full_disk_leaves_the_state_in_place_instead_of_setting_a_part_aside(tmp_path):
    with FileState(tmp_path):
        pass
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    del before[tmp_path / "lock"]
    writes = [None, OSError(errno.ENOSPC, "No space left on device")]
    with patch("meshnet.store.wipe.write_durably", side_effect=writes), pytest.raises(StateError):
        set_state_aside(tmp_path)
    assert {path: path.read_bytes() for path in before} == before
