"""Unpack former releases from the git history, to run them against the current code."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path
from zipfile import ZipFile

import pytest

from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.report import Report
from support.tree import ROOT

FIRST_RELEASE = "bd527c6"
SECOND_RELEASE = "3f6db9c"
THIRD_RELEASE = "f04cdf42"
FORMER_RELEASES = (FIRST_RELEASE, SECOND_RELEASE, THIRD_RELEASE)


def unpack_first_release(directory: Path) -> Path:
    return unpack(FIRST_RELEASE, directory)


def unpack(commit: str, directory: Path) -> Path:
    """Extract the package at ``commit`` into ``directory``, and return that directory."""
    archive = _git("archive", "--format=zip", commit, "meshnet")
    ZipFile(BytesIO(archive)).extractall(directory)
    return directory


def file_of_first_release(path: str) -> str:
    """Return the text of the file at ``path`` in the first release."""
    return _git("show", f"{FIRST_RELEASE}:{path}").decode()


def _git(*command: str) -> bytes:
    """Run git and return its output. Skip the test if the clone lacks the history."""
    try:
        return subprocess.run(
            ["git", "-C", str(ROOT), *command], capture_output=True, check=True
        ).stdout
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("not on this machine: the git history lacks the former releases")


def environment_of(code: Path) -> dict[str, str]:
    """Return an environment in which Python imports meshnet from the directory ``code``."""
    kept = {key: value for key, value in os.environ.items() if not key.startswith("MESHNET_")}
    # Without PYTHONSAFEPATH, the working directory (often this repository) would take precedence.
    environment = kept | {"PYTHONPATH": str(code), "PYTHONSAFEPATH": "1"}
    loaded = subprocess.run(
        [sys.executable, "-c", "import meshnet; print(meshnet.__file__)"],
        env=environment,
        capture_output=True,
        text=True,
        check=True,
    ).stdout.strip()
    assert loaded == str(code / "meshnet" / "__init__.py")
    return environment


@contextlib.contextmanager
def run_node(environment: dict[str, str], directory: Path) -> Iterator[tuple[Client, Report]]:
    """Run a node with the configuration file in ``directory``; yield a client and a report."""
    log = directory / "log"
    with log.open("wb") as out:
        process = subprocess.Popen(
            [sys.executable, "-m", "meshnet.node", "--config", directory / "meshnet.toml"],
            env=environment,
            stderr=out,
        )
    client, first = Client(directory / "api.sock"), None
    try:
        while first is None:
            assert process.poll() is None, log.read_text()
            with contextlib.suppress(ApiError):
                first = client.report()
            time.sleep(0.02)
        yield client, first
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(10)
    assert process.returncode == 0, log.read_text()
