"""Finds the host's programs without `shutil.which`, whose imports would cost a node 0.7 MiB."""

from __future__ import annotations

import os
from pathlib import Path


def is_installed(program: str) -> bool:
    """Return True if ``program``, which is a path or a name on the PATH, is executable."""
    paths = (
        [Path(program)] if "/" in program else [Path(each, program) for each in os.get_exec_path()]
    )
    return any(os.access(path, os.X_OK) and path.is_file() for path in paths)
