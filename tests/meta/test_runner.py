"""The runner selects each test once, and turns pytest's outcomes into the right verdict."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from runner.results import Result, list_failures, reject_avoidable_skips
from runner.suites import SETUPS, SUITES, Part, list_setups
from runner.weights import Weights
from support.prerequisites import require
from support.tree import ROOT

TEST_FILES = {str(path.relative_to(ROOT)) for path in ROOT.glob("tests/*/**/test_*.py")}
TIERS = {name.split("/")[1] for name in TEST_FILES}
PASSING = "def test_passes(): pass\n"
FAILING = "def test_fails(): assert False\n"
FLAKY = """import pathlib
def test_flaky():
    is_retry = (path := pathlib.Path("build/has-run")).exists()
    path.touch()
    assert is_retry
"""
FAILING_TEARDOWN = """import pytest
@pytest.fixture(scope="module")
def errors():
    yield (errors := [])
    assert not errors
def test_causes_an_error(errors): errors.append(1)
def test_is_last(errors): pass
"""
FAILING_AFTER_ANOTHER = """log = []
def test_leaks(): log.append("secret")
def test_finds_no_leak(): assert not log
"""
SKIPPED_IN_RETRY = """import pathlib, pytest
def test_passes(): pass
def test_fails_and_then_skips():
    if (path := pathlib.Path("build/has-run")).exists():
        pytest.skip("not on this machine: a tool")
    path.touch()
    assert False
"""


class Project:
    """A repository with the real runner and pytest, and two test files in `netns`."""

    def __init__(self, root):
        require("git", "git", "--version")
        self.root = root
        self.write(".gitignore", "build\n__pycache__\n.*_cache\n.hypothesis\n.benchmarks\n")
        for name in ("deps", "engines", "vm", "debian-root"):
            self.write(f"tools/{name}.sh", "#!/bin/sh\n")
        for name in ("one", "two"):
            self.write(f"tests/netns/test_netns_{name}.py", PASSING)
        for name in ("pyproject.toml", "tests/conftest.py"):
            shutil.copy(ROOT / name, root / name)
        for name in ("tests/runner", "tests/support"):
            (root / name).symlink_to(ROOT / name)
        (root / ".venv").symlink_to(sys.prefix)
        subprocess.run(["git", "init", "--quiet"], cwd=root, check=True)

    def write(self, name, text):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)

    def run(self, *arguments, **variables):
        """Return the runner's exit status, and the parts that ran, except for the set-ups."""
        done = subprocess.run(
            [sys.executable, "-m", "runner", *arguments],
            cwd=self.root,
            env={"PATH": os.environ["PATH"], "PYTHONPATH": "tests"} | variables,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.output = done.stdout
        names = re.findall(r"^meshnet: (?:\[\S+\] )?(\S+): \w+, \d+ s$", done.stdout, re.M)
        return done.returncode, sorted(each for each in names if not each.startswith("setup/"))

    def list_lines(self, prefix):
        return re.findall(rf"^{prefix}: (.*)", self.output, re.M)


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


@pytest.fixture
def suites(monkeypatch):
    monkeypatch.chdir(ROOT)
    return {name: list(list_parts()) for name, list_parts in SUITES.items()}


def select(parts, name):
    return [part for part in parts if f"{name}/".startswith(tuple(f"{p}/" for p in part.paths))]


def test_the_two_suites_select_each_file_once_and_deep_selects_all(suites):
    repetition = "oldest-python/footprint"  # It uses another interpreter.
    parts = [each for each in suites["test"] + suites["system"] if each.name != repetition]
    for name in TEST_FILES:
        commands = [part.command for part in select(parts, name)]
        markers = [re.findall(r"-m ('not slow'|slow)", each) for each in commands]
        if not name.startswith("tests/vectors/"):
            assert markers in ([[]], [["'not slow'"], ["slow"]]), name
        assert any("DEEP=1" in part.command for part in select(suites["deep"], name)), name


def test_plain_pytest_has_the_tiers_of_the_quick_suite(suites, pytestconfig):
    paths = {path for part in suites["test"] for path in part.paths}
    assert paths == set(pytestconfig.getini("testpaths"))


def test_set_ups_and_weights_belong_to_existing_parts(suites):
    assert len(list_setups(suites["system"] + suites["deep"])) == len(SETUPS)
    for suite, parts in suites.items():
        assert Weights(suite).times.keys() <= {part.name for part in parts}, "run `make weights`"


def test_readme_describes_each_tier():
    table = (ROOT / "tests/README.md").read_text(encoding="utf-8")
    assert set(re.findall(r"^\| `(\w+)` \|", table, re.M)) == TIERS


def test_only_a_limit_of_the_machine_excuses_a_skip():
    excused = Result("passed", 9, skips=["not on this machine: no ESP"])
    assert reject_avoidable_skips(excused) == excused
    assert reject_avoidable_skips(excused._replace(skips=["needs root"])).outcome == "failed"


@pytest.mark.parametrize(
    ("outcomes", "skips", "failing_modes"),
    [
        (["passed", "empty"], [], {"deep"}),
        (["empty", "empty"], [], {"manual", "ci", "deep"}),
        (["empty", "empty"], ["not on this machine: no root"], {"ci", "deep"}),
        (["passed", "pending"], [], {"manual", "ci", "deep"}),
    ],
)
def test_tier_in_which_no_test_ran_fails(outcomes, skips, failing_modes):
    results = {Part(f"uml/{n}", ""): Result(each, skips=skips) for n, each in enumerate(outcomes)}
    for mode in ("manual", "ci", "deep"):
        failures = list(list_failures(results, is_ci=mode == "ci", is_deep=mode == "deep"))
        assert bool(failures) == (mode in failing_modes), mode


@pytest.mark.slow
class TestRuns:
    def test_system_test_that_passes_alone_is_named_as_flaky(self, project):
        project.write("tests/netns/test_netns_one.py", PASSING + FLAKY)
        assert project.run("system", "netns") == (0, ["netns/one", "netns/one-retry", "netns/two"])
        [flaky] = project.list_lines("FLAKY")
        assert flaky.startswith("tests/netns/test_netns_one.py::test_flaky ")
        assert project.output.endswith("\n3 passed, 0 failed, 0 skipped\n")
        assert project.run("system", "netns/two") == (0, ["netns/two"]), "no result is reused"

    def test_quick_suite_never_retries(self, project):
        project.write("tests/loopback/test_one.py", FLAKY)
        assert project.run("test", "loopback") == (1, ["loopback"])

    def test_each_kind_of_failure_fails_the_suite(self, project):
        texts = {
            "one": FAILING,
            "two": FAILING_TEARDOWN,
            "ordered": FAILING_AFTER_ANOTHER,
            "vanishing": SKIPPED_IN_RETRY,
            "broken": "import missing_module",
            "killed": "import os\ndef test_dies(): os.kill(os.getpid(), 9)",
            "skipped": "import pytest\ndef test_skips(): pytest.skip('needs root')",
        }
        for name, text in texts.items():
            project.write(f"tests/netns/test_netns_{name}.py", text)
        assert project.run("system", "netns", CI="true")[0] == 1
        failed = {line.partition(":")[0] for line in project.list_lines("FAILED")}
        assert failed == {f"netns/{name}" for name in texts}
        assert not project.list_lines("FLAKY")
        assert any("one.py::test_fails " in line for line in project.list_lines("rerun"))

    def test_failed_set_up_fails_its_parts(self, project):
        project.write("tools/engines.sh", "#!/bin/sh\nexit 1\n")
        assert project.run("system", "netns")[0] == 1
        assert len(project.list_lines("FAILED")) == 2

    def test_deep_runs_only_what_has_not_passed_on_these_files(self, project):
        project.write("tests/netns/test_netns_one.py", FAILING)
        assert project.run("deep", "netns") == (1, ["netns/one", "netns/one-retry", "netns/two"])
        project.write("tests/netns/test_netns_one.py", PASSING)
        assert project.run("deep", "netns", "--summary") == (1, [])
        assert project.run("deep", "netns") == (0, ["netns/one"])
        project.write("docs/guide.md", "Prose.")
        assert project.run("deep", "netns") == (0, [])
        project.write("meshnet/version.py", "")
        assert project.run("deep", "netns", "--summary") == (1, [])

    def test_deep_stores_no_pass_of_a_part_whose_files_changed_meanwhile(self, project):
        text = "import pathlib\ndef test_edits(): pathlib.Path(__file__).touch()"
        project.write("tests/netns/test_netns_one.py", text)
        assert project.run("deep", "netns/one") == (1, ["netns/one"])
        assert project.run("deep", "netns/one", "--summary") == (1, [])

    def test_unknown_part_and_narrowed_matrix_are_refused(self, project):
        assert project.run("deep", "netns ntens") == (1, [])
        assert project.run("deep", "netns", PYTEST_ADDOPTS="-k one") == (1, [])

    def test_search_refuses_a_seed_and_a_duration_without_a_run(self, project):
        project.write("tests/sim/test_sim_one.py", "from hypothesis import given\n" + PASSING)
        assert project.run("search", "--minutes=0.001", SEED="7")[0] == 1
        for minutes in ("0", "-1", "nan"):
            assert project.run("search", f"--minutes={minutes}")[0] == 1

    def test_search_prints_a_command_that_reproduces_a_failure(self, project):
        text = """import pytest
from support.matrix import seeds
@pytest.mark.parametrize("seed", seeds(1))
def test_seeded(seed): assert seed < 100
def test_has_no_seed(): assert False
"""
        project.write("tests/sim/test_sim_one.py", text)
        assert project.run("search", "--minutes=0.005")[0] == 1
        command = project.list_lines("FAILED")[0]
        assert "test_has_no_seed" not in command
        variables = {"PATH": os.environ["PATH"]}
        assert subprocess.run(command, shell=True, cwd=project.root, env=variables).returncode == 1
