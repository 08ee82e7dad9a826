"""After a failed podman-restart.service, the node's script starts what that unit would have."""

import os
import subprocess

import pytest

from support.tree import ROOT

SYSTEMCTL = """case $* in
*InactiveExitTimestamp*) echo 'Sat 2026-01-03 00:00:00 UTC' ;;
*ExecStart*) echo "{ argv[]=/usr/bin/podman start --all --filter $FILTER ; }" ;;
esac"""
# A podman before 5.8 refuses the newer filter.
PODMAN = """case "$* $FILTER" in
start*) echo "$2" ;;
*should-start-on-boot=true*should-start-on-boot=true) printf '%s 1000 Exited\\n' always unless ;;
*restart-policy=always*--format*) echo always 1000 Exited ;;
*) exit 125 ;;
esac"""


@pytest.mark.parametrize(
    ("filter_", "started"),
    [("restart-policy=always", ["always"]), ("should-start-on-boot=true", ["always", "unless"])],
)
def test_script_follows_the_filter_of_podmans_unit(tmp_path, filter_, started):
    for name, script in ("systemctl", SYSTEMCTL), ("podman", PODMAN):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    variables = {"PATH": f"{tmp_path}:{os.defpath}", "FILTER": filter_}
    command = ["sh", ROOT / "meshnet/node/install/podman-restart.sh"]
    assert subprocess.check_output(command, env=variables, text=True).split() == started
