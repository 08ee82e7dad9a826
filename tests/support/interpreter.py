"""conda-forge's Python: that of the package and the image, and a stand-in for a user's own."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

import pytest

from support.tree import ROOT

PYTHON_VERSION = (ROOT / ".python-version").read_text(encoding="utf-8").strip()

CHECK_HOST_FILES = """
import datetime, os, site, ssl, time, zoneinfo
summer = datetime.datetime(2026, 7, 1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"))
assert summer.utcoffset() == datetime.timedelta(hours=2)
os.environ["TZ"] = "Asia/Tokyo"
time.tzset()
assert time.localtime(0).tm_hour == 9
paths = ssl.get_default_verify_paths()
assert os.path.realpath(paths.openssl_cafile) == "/etc/ssl/certs/ca-certificates.crt"
assert os.path.realpath(paths.openssl_capath) == "/etc/ssl/certs"
assert not site.ENABLE_USER_SITE
"""
"""A program that fails unless Python uses the system's time zones and CAs, but not ~/.local."""


class Archive(NamedTuple):
    """A line of deploy/locks/interpreter.txt."""

    architecture: str
    name: str
    version: str
    path: str
    sha256: str
    licence: str


def read_archives() -> list[Archive]:
    lines = (ROOT / "deploy/locks/interpreter.txt").read_text(encoding="utf-8").splitlines()
    return [Archive(*line.split(maxsplit=5)) for line in lines if not line.startswith("#")]


def install_user_python(root: Path, prefix: str, *options: str) -> None:
    """Install a complete Python at ``prefix`` in a host's root, and link it into the PATH.

    ``options`` are those of `micromamba create`. Skip the test if micromamba is missing.
    """
    if not shutil.which("micromamba"):
        pytest.skip("not on this machine: no micromamba")
    # micromamba would resolve a root below /proc to this machine's.
    with tempfile.TemporaryDirectory() as work:
        command = ["micromamba", "create", "-qy", "-r", f"{work}/mamba", "-p", f"{work}/python"]
        command += ["--relocate-prefix", prefix, "--override-channels", "-c", "conda-forge"]
        command += [*options, f"python={PYTHON_VERSION}"]
        subprocess.run(command, env=os.environ | {"MAMBA_REGISTER_ENVS": "false"}, check=True)
        shutil.copytree(f"{work}/python", root / prefix.lstrip("/"), symlinks=True)
    name = f"python{PYTHON_VERSION}"
    (root / "usr/local/bin" / name).symlink_to(f"{prefix}/bin/{name}")
