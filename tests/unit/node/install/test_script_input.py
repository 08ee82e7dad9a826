"""A script that a shell reads from stdin is not taken for a piped secret."""

import subprocess
import sys
from pathlib import Path

import pytest

from meshnet.node.install import script_input

CHECK = f"{sys.executable} -S -c 'import sys; sys.path[0] = sys.argv[1]; import script_input; sys.exit(10 + script_input.is_stdin_a_script())' {Path(script_input.__file__).parent}"  # noqa: E501


@pytest.mark.parametrize(
    ("shell", "line", "expected"),
    [
        (["sh"], "{}", True),
        (["bash", "-euo", "pipefail"], "timeout 60 {}", True),
        (["sh", "-s", "argument"], "{}", True),
        (["sh", "-es", "argument"], "{}", True),
        (["sh", "-c", "{}; exit $?", "deploy", "-s"], "password", False),
        (["sh"], "echo password | {}", False),
        (["sh", "-c", "{}; exit $?"], "password", False),
    ],
)
def test_a_script_on_stdin_is_told_from_a_piped_secret(shell, line, expected):
    command, script = [each.format(CHECK) for each in shell], f"{line.format(CHECK)}\nexit $?\n"
    done = subprocess.run(command, input=script, text=True, timeout=60, check=False)
    assert done.returncode == 10 + expected
