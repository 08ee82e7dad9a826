"""Locates and runs other programs, from PATH, `.venv/engines` or a custom build."""

import os
import subprocess
import sys
from pathlib import Path

from meshnet.cli.lab.hosts import LabError
from support.engines import add_unpacked_to_environment


def add_engines_to_environment() -> None:
    """Make the programs that tools/engines.sh unpacks, and PostgreSQL's, available on the PATH."""
    add_unpacked_to_environment()
    # Debian keeps the server's programs in a directory per major version, outside the PATH.
    for root in (Path("/"), Path(sys.prefix) / "engines"):
        for initdb in root.glob("usr/lib/postgresql/*/bin/initdb"):
            os.environ["PATH"] += f":{initdb.parent}"


def find_sibling(program: str, name: str) -> str:
    """Return the path of ``name`` in ``program``'s directory, or just ``name`` for a PATH
    lookup."""
    path = Path(program).with_name(name)
    return str(path) if path.is_absolute() and path.exists() else name


def run_program(*command: str, text: str = "") -> str:
    """Run a command and return its stdout. Raises LabError with its error message if it fails."""
    try:
        done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    except OSError as error:
        raise LabError(f"cannot run {command[0]}: {error.strerror}") from None
    if done.returncode != 0:
        lines = (done.stdout + done.stderr).splitlines() or ["failed"]
        # Some programs print their usage after the error.
        reason = next((line for line in lines if line.startswith("Error")), lines[-1])
        raise LabError(f"{Path(command[0]).name}: {reason}")
    return done.stdout
