"""The launcher prepares the pod in a child process, and so stays small."""

import subprocess
import sys

import pytest

PRELUDE = """
import os, sys
import meshnet.node.pod.__main__
from meshnet.node.pod.launcher import call_in_child
from meshnet.node.pod.preparation import TroubleHandler, prepare_pod
"""


def run_python(*arguments):
    command = [sys.executable, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def test_the_launcher_gets_its_settings_without_importing_the_node(tmp_path):
    code = """
settings = call_in_child(prepare_pod)
TroubleHandler(settings).find_blocker()
print(settings.plan.variables["MESHNET_NICKNAME"], *sys.modules)
"""
    result = run_python("-c", PRELUDE + code, "--kubernetes-node=n1", f"--host-run-dir={tmp_path}")
    assert result.returncode == 0, result.stderr
    nickname, *modules = result.stdout.split()
    assert nickname == "n1"
    assert {"asyncio", "attrs", "nacl", "ssl", "meshnet.core"}.isdisjoint(modules)
    assert {"hashlib", "shutil", "meshnet.report"}.isdisjoint(modules)


def test_a_child_returns_a_result_that_exceeds_the_capacity_of_a_pipe():
    code = "print(len(call_in_child(lambda: bytes(1_000_000))))"
    assert run_python("-c", PRELUDE + code).stdout == "1000000\n"


@pytest.mark.slow
def test_help_and_an_invalid_option_end_the_launcher():
    result = run_python("-m", "meshnet.node.pod", "--help")
    assert (result.returncode, "--cni-bin-dir" in result.stdout) == (0, True)
    result = run_python("-m", "meshnet.node.pod", "--kubernetes-node=n1", "--mtu=x")
    [line] = result.stderr.splitlines()
    assert (result.returncode, "--mtu" in line) == (2, True)


@pytest.mark.parametrize("crash", ["1 / 0", "os.kill(os.getpid(), 9)"])
def test_a_crash_of_the_child_raises_only_in_the_parent(crash):
    code = f"""
try:
    call_in_child(lambda: {crash})
except Exception as error:
    print(type(error).__name__)
"""
    assert run_python("-c", PRELUDE + code).stdout == "ChildProcessError\n"
