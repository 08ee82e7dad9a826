"""Makes a directory inaccessible to the test, also if the test runs as root."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_NOBODY = 65534


@contextmanager
def deny_access(directory: Path) -> Iterator[None]:
    """Make every path below ``directory`` fail with EACCES during the block."""
    user, mode = os.geteuid(), directory.stat().st_mode
    directory.chmod(0)
    os.seteuid(user or _NOBODY)
    try:
        yield
    finally:
        os.seteuid(user)
        directory.chmod(mode)
