"""The scripts of `make demo` select a mode by probing, and tolerate missing packages."""

import os
import shutil
import subprocess

import pytest

from support.tree import ROOT


def run_script(tree, name, argument, programs, **variables):
    """Run a copy of a script of tools/, with shell commands in place of some programs."""
    (tree / "tools").mkdir()
    for each in (name, "lib.sh"):
        shutil.copy(ROOT / "tools" / each, tree / "tools")
    shutil.copy(ROOT / ".python-version", tree)
    for path, command in programs.items():
        (tree / path).parent.mkdir(parents=True, exist_ok=True)
        (tree / path).write_text(f"#!/bin/sh\n{command}\n")
        (tree / path).chmod(0o755)
    environment = {"PATH": f"{tree}/bin:{os.environ['PATH']}", "PYTHON": "false", **variables}
    command = ["bash", tree / "tools" / name, argument]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("status", [0, 7])
@pytest.mark.parametrize(
    ("uid", "probe", "mode", "program"),
    [
        (0, "true", "root", "lab run"),
        (0, '[ "$1" = --user ]', "rootless", "lab run"),
        (1000, "true", "rootless", "lab run"),
        (0, "false", "loopback", "three_peers.py"),
        (1000, "false", "loopback", "three_peers.py"),
    ],
)
def test_only_the_probe_selects_the_mode(tmp_path, uid, probe, mode, program, status):
    programs = {
        "bin/id": f"echo {uid}",
        "bin/unshare": probe,
        "tools/bootstrap.sh": "true",
        ".venv/bin/python": f'[ "$1" = -c ] || {{ echo "$*" >>runs; exit {status}; }}',
    }
    done = run_script(tmp_path, "demo.sh", "", programs)
    [run] = (tmp_path / "runs").read_text().splitlines()
    assert program in run
    assert done.returncode == status
    assert mode in done.stdout.replace(",", " ").split()
    assert ("sudo" in done.stdout) == (uid != 0 and mode == "loopback")


@pytest.mark.parametrize(
    ("uid", "purpose", "ci", "status"),
    [
        (0, "demo", "true", 0),
        (0, "test", "", 0),
        (0, "test", "true", 1),
        (0, "system", "", 1),
        (1000, "test", "true", 0),
    ],
)
def test_missing_packages_stop_only_what_needs_them(tmp_path, uid, purpose, ci, status):
    programs = {
        "bin/id": f"echo {uid}",
        "bin/apt-get": "false",
        # The real function would write /usr/sbin/policy-rc.d.
        "tools/lib.sh": (ROOT / "tools/lib.sh").read_text()
        + "apt_install() { false; }\n"
        + 'command() { [ "$2" != iperf3 ] && builtin command "$@"; }',
    }
    assert run_script(tmp_path, "deps.sh", purpose, programs, CI=ci).returncode == status
