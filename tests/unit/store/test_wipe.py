"""A wipe distinguishes a state directory that is missing from one that is inaccessible."""

from pathlib import Path

import pytest

from meshnet.errors import StateError
from meshnet.store.wipe import lock_for_wipe
from support.permissions import deny_access
from support.prerequisites import posix_only


@pytest.mark.parametrize("name", ["missing", "file", "file/state"])
def test_a_path_without_a_directory_has_no_state(tmp_path: Path, name: str) -> None:
    (tmp_path / "file").touch()
    with lock_for_wipe(tmp_path / name) as state:
        assert state is None


@posix_only
def test_an_inaccessible_directory_is_an_error(tmp_path: Path) -> None:
    directory = tmp_path / "state"
    directory.mkdir()
    with deny_access(tmp_path), pytest.raises(StateError), lock_for_wipe(directory):
        pass
