"""`pytest benchmarks/` omits the long benchmarks, shows throughput, and reports missed targets.

The benchmarks import the tests' helpers, and the tests import nothing from the benchmarks.
"""

import ast
import os
import re
import shutil
import subprocess
import sys

import pytest

from support.tree import ROOT, relative, sources

BENCHMARKS = """
import pytest
from targets import check_target

def test_missed():
    check_target("latency", 2, 1)
    check_target("rate", 1, 2, is_minimum=True)

def test_met():
    check_target("size", 0.1 + 0.2, 0.3)

def test_stream(benchmark):
    benchmark.pedantic(bytes, [1000])
    benchmark.extra_info["bytes_per_round"] = 1000

@pytest.mark.long
def test_long():
    pass
"""


@pytest.fixture
def run(tmp_path):
    """A function that runs pytest on the sample benchmarks, with the project's configuration."""
    (tmp_path / "benchmarks").mkdir()
    for name in ("pyproject.toml", "benchmarks/conftest.py", "benchmarks/targets.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "benchmarks/test_sample.py").write_text(BENCHMARKS)
    environment = os.environ | {"PYTHONPATH": str(ROOT / "tests")}
    # pytest-benchmark disables itself in what looks like an xdist worker.
    environment.pop("PYTEST_XDIST_WORKER", None)

    def run_pytest(*arguments):
        command = [sys.executable, "-m", "pytest", "-p", "no:hypothesispytest", *arguments]
        return subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
        )

    return run_pytest


@pytest.mark.slow
def test_quick_run_reports_a_missed_target_and_succeeds(run):
    result = run("benchmarks/")
    assert result.returncode == 0, result.stdout
    assert "2 passed, 1 deselected, 1 xfailed" in result.stdout
    assert re.search(r"XFAIL .*test_missed.*latency.*rate", result.stdout)
    assert "size: 0.3" in result.stdout
    assert re.search(r"\d Gb/s +test_stream", result.stdout)


@pytest.mark.slow
@pytest.mark.parametrize(
    "selection", [("benchmarks/", "-m", "long or not long"), ("benchmarks/test_sample.py",)]
)
def test_full_run_fails_on_a_missed_target(run, selection):
    result = run(*selection, "--runxfail")
    assert result.returncode == 1
    assert "1 failed, 3 passed" in result.stdout


def list_imported_packages(source):
    """Yield the top-level name of each module that the source imports."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            yield node.module.partition(".")[0]


def test_tests_import_nothing_from_the_benchmarks():
    directory = ROOT / "benchmarks"
    names = {path.relative_to(directory).with_suffix("").parts[0] for path in sources("benchmarks")}
    names.add(directory.name)
    # Parsing every file would take seconds.
    candidate = re.compile(rf"(?:from|import) (?:{'|'.join(names)})\b")
    texts = {relative(path): path.read_text(encoding="utf-8") for path in sources("tests")}
    importers = [
        name
        for name, text in texts.items()
        if candidate.search(text) and names.intersection(list_imported_packages(text))
    ]
    assert importers == [], "move the shared code to tests/support, or the test to benchmarks/"
