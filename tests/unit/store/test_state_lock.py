"""Other users cannot take the lock of a state directory."""

import os
from pathlib import Path

from meshnet.store.state import lock_directory


def test_world_readable_lock_file_becomes_private(tmp_path: Path) -> None:
    (lock := tmp_path / "lock").touch()
    lock.chmod(0o644)
    os.close(lock_directory(tmp_path))
    assert lock.stat().st_mode & 0o777 == 0o600
