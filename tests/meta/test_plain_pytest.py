"""Plain `pytest` runs the quick suite, and an explicit selection includes the slow tests."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from support.tree import ROOT

pytestmark = pytest.mark.slow

UNIT_TESTS = """import pytest
def test_quick(): pass
@pytest.mark.slow
def test_slow(): pass
"""


def run_pytest(directory, *arguments):
    """Run pytest successfully, and return its output."""
    variables = {"PATH": os.environ["PATH"], "PYTEST_XDIST_AUTO_NUM_WORKERS": "1"}
    command = [sys.executable, "-m", "pytest", *arguments]
    done = subprocess.run(command, cwd=directory, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], {"quick"}),
        (["-n0"], {"quick"}),
        (["-k", "test_slow"], {"slow"}),
        (["-m", "slow"], {"slow"}),
        (["--lf"], {"quick", "slow"}),
        (["tests/unit"], {"quick", "slow"}),
    ],
)
def test_selection(tmp_path, arguments, expected):
    for tier, text in (("unit", UNIT_TESTS), ("netns", "def test_system(): pass")):
        (tmp_path / "tests" / tier).mkdir(parents=True)
        (tmp_path / "tests" / tier / "test_sample.py").write_text(text)
    for name in ("pyproject.toml", "tests/conftest.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    for name in ("tests/runner", "tests/support"):
        (tmp_path / name).symlink_to(ROOT / name)
    output = run_pytest(tmp_path, "-rp", *arguments)
    assert set(re.findall(r"^PASSED .*::test_(\w+)", output, re.M)) == expected
