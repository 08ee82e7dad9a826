"""The runner turns pytest's outcomes into the right verdict."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from runner.results import Result, list_failures, reject_avoidable_skips
from runner.suites import Part
from support.prerequisites import require
from support.tree import ROOT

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
    """A repository with the real runner and pytest, and two essential test files in `netns`."""

    def __init__(self, root):
        require("git", "git", "--version")
        self.root = root
        self.write(".gitignore", "build\n__pycache__\n.*_cache\n.hypothesis\n.benchmarks\n")
        shutil.copytree(ROOT / "tests/runner", root / "tests/runner")
        self.write("tests/runner/essential.toml", "[features]\n")
        for name in ("deps", "engines", "vm", "debian-root"):
            self.write(f"tools/{name}.sh", "#!/bin/sh\n")
        for name in ("one", "two"):
            self.add_scenario(name, f"tests/netns/test_{name}.py", PASSING)
        for name in ("pyproject.toml", "tests/conftest.py"):
            shutil.copy(ROOT / name, root / name)
        (root / "tests/support").symlink_to(ROOT / "tests/support")
        (root / ".venv").symlink_to(sys.prefix)
        subprocess.run(["git", "init", "--quiet"], cwd=root, check=True)

    def write(self, name, text):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)

    def add_scenario(self, feature, node_id, text):
        """Write a test file, and list the file or one of its tests as essential."""
        self.write(node_id.partition("::")[0], text)
        with (self.root / "tests/runner/essential.toml").open("a") as table:
            table.write(f'{feature} = ["{node_id}"]\n')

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
        project.write("tests/netns/test_one.py", PASSING + FLAKY)
        assert project.run("system", "netns") == (0, ["netns/one", "netns/one-retry", "netns/two"])
        [flaky] = project.list_lines("FLAKY")
        assert flaky.startswith("tests/netns/test_one.py::test_flaky ")
        assert project.output.endswith("\n3 passed, 0 failed, 0 skipped\n")
        assert project.run("system", "netns/two") == (0, ["netns/two"]), "no result is reused"

    def test_system_suite_runs_only_the_essential_tests(self, project):
        project.write("tests/netns/test_unlisted.py", FAILING)
        project.write("tests/sim/test_sim_unlisted.py", FAILING)
        text = f"{FAILING}from support.matrix import deep_only\n@deep_only\n{PASSING}"
        text += "def test_passes_not(): assert False\n"
        project.add_scenario("maps", "tests/sim/test_sim_maps.py::test_passes", text)
        assert project.run("system", "netns sim") == (0, ["netns/one", "netns/two", "sim"])
        assert project.output.endswith("\n3 passed, 0 failed, 0 skipped\n")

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
            project.add_scenario(f"{name}-failure", f"tests/netns/test_{name}.py", text)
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
        project.write("tests/netns/test_one.py", FAILING)
        assert project.run("deep", "netns") == (1, ["netns/one", "netns/one-retry", "netns/two"])
        project.write("tests/netns/test_one.py", PASSING)
        assert project.run("deep", "netns", "--summary") == (1, [])
        assert project.run("deep", "netns") == (0, ["netns/one"])
        project.write("docs/guide.md", "Prose.")
        assert project.run("deep", "netns") == (0, [])
        project.write("meshnet/version.py", "")
        assert project.run("deep", "netns", "--summary") == (1, [])

    def test_deep_stores_no_pass_of_a_part_whose_files_changed_meanwhile(self, project):
        text = "import pathlib\ndef test_edits(): pathlib.Path(__file__).touch()"
        project.write("tests/netns/test_one.py", text)
        assert project.run("deep", "netns/one") == (1, ["netns/one"])
        assert project.run("deep", "netns/one", "--summary") == (1, [])

    def test_directory_selects_the_parts_of_its_files(self, project):
        for name in ("dns/test_one", "dns_other/test_one"):
            project.write(f"tests/netns/{name}.py", PASSING)
        assert project.run("deep", "netns/dns") == (0, ["netns/dns/one"])

    def test_unknown_part_and_narrowed_matrix_are_refused(self, project):
        assert project.run("deep", "netns ntens") == (1, [])
        assert project.run("deep", "netns", PYTEST_ADDOPTS="-k one") == (1, [])

    def test_search_refuses_a_seed_and_a_duration_without_a_run(self, project):
        project.write("tests/sim/test_sim_one.py", "from hypothesis import given\n" + PASSING)
        assert project.run("search", "--minutes=0.001", SEED="7")[0] == 1
        for minutes in ("0", "-1", "nan"):
            assert project.run("search", f"--minutes={minutes}")[0] == 1

    @pytest.mark.skipif(os.geteuid() != 0, reason="not on this machine: root")
    def test_search_runs_the_soak_test_once_if_it_has_the_time(self, project):
        text = f"from support.matrix import search_only\npytestmark = search_only\n{FAILING}"
        project.write("tests/netns/scenarios/test_soak.py", text)
        assert project.run("search", "--minutes=29")[0] == 1
        assert project.list_lines("FAILED") == []
        assert project.run("search", "--minutes=30")[0] == 1
        [command] = project.list_lines("FAILED")
        assert "test_soak.py::test_fails " in command

    def test_deep_runs_only_the_found_seeds_of_a_searched_test(self, project):
        text = """import pytest
from support.matrix import seeds
@pytest.mark.parametrize("seed", seeds(0))
def test_has_found_nothing(seed): assert False
@pytest.mark.parametrize("seed", seeds(0, found=[7]))
def test_has_found_a_fault(seed): assert seed == 7
"""
        project.write("tests/sim/test_sim_one.py", text)
        assert project.run("deep", "sim") == (0, ["sim/one"])
        assert project.output.endswith("\n1 passed, 0 failed, 0 skipped\n")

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
