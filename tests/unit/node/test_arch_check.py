"""A node refuses to start on architectures with different kernel constants."""

import subprocess
import sys
from pathlib import Path

import pytest

from meshnet.errors import ConfigError
from meshnet.node.arch_check import check_architecture
from meshnet.settings.options import EXIT_USAGE

# Runs a complete node with a faked architecture.
NODE_ON_PPC = """
import os, runpy, sys
here = os.uname()
os.uname = lambda: os.uname_result((*here[:4], "ppc64le"))
runpy.run_module("meshnet.node", run_name="__main__")
"""


@pytest.mark.parametrize(
    "machine", ["x86_64", "i686", "aarch64", "armv7l", "riscv64", "loongarch64"]
)
def test_supported_architecture_is_accepted(machine: str) -> None:
    check_architecture(machine, "little")


@pytest.mark.parametrize(
    ("machine", "byte_order"),
    [
        ("ppc64le", "little"),
        ("ppc64", "big"),
        ("mips64", "little"),
        ("alpha", "little"),
        ("s390x", "big"),
        ("sparc64", "big"),
        ("aarch64_be", "big"),
    ],
)
def test_unsupported_architecture_is_rejected(machine: str, byte_order: str) -> None:
    with pytest.raises(ConfigError, match=f"{machine}.*x86, ARM"):
        check_architecture(machine, byte_order)


@pytest.mark.slow
def test_node_exits_before_creating_any_file(tmp_path: Path) -> None:
    options = ["--state-dir", f"{tmp_path}/state", "--api", f"{tmp_path}/api.sock", "--no-tap"]
    done = subprocess.run(
        [sys.executable, "-c", NODE_ON_PPC, *options],
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
    )
    [line] = done.stderr.splitlines()
    assert line.startswith("meshnet.node: unsupported CPU architecture ppc64le")
    assert (done.returncode, done.stdout) == (EXIT_USAGE, "")
    assert list(tmp_path.iterdir()) == []
