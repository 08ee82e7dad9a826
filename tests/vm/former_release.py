"""Provides former releases to a guest, where unpacking and compiling one would take minutes."""

from pathlib import Path

from support.former_release import environment_of_release


def find_package(commit: str) -> Path:
    """Return the package's directory in the shared copy of a release, and unpack it if needed."""
    return Path(environment_of_release(commit)["PYTHONPATH"], "meshnet")


def select_release(commit: str) -> tuple[str, ...]:
    """Return the command prefix that selects one of the `RELEASES` of the test's module."""
    return "env", f"PYTHONPATH={find_package(commit).parent}", "PYTHONSAFEPATH=1"
