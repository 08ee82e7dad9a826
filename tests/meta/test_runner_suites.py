"""Each test belongs to a suite, and the tables and workflows name only what exists."""

import os
import re
import subprocess
import sys

import pytest
import yaml

from runner.essential import is_selected, load_essential_ids
from runner.search import list_search_parts
from runner.suites import DEEP_VARIABLES, SETUPS, SUITES, list_setups
from runner.weights import Weights
from support.tree import ROOT

TEST_FILES = {str(path.relative_to(ROOT)) for path in ROOT.glob("tests/*/**/test_*.py")}
TIERS = {name.split("/")[1] for name in TEST_FILES}


@pytest.fixture
def suites(monkeypatch):
    monkeypatch.chdir(ROOT)
    monkeypatch.setattr(os, "geteuid", lambda: 0)  # Only root searches in all tiers.
    suites = {name: list(list_parts()) for name, list_parts in SUITES.items()}
    return suites | {"search": list(list_search_parts())}


def list_omitted(names, parts):
    """Return the test files that none of the parts runs."""
    prefixes = tuple(f"{path}/" for part in parts for path in part.paths)
    return [name for name in names if not f"{name}/".startswith(prefixes)]


def collect(*arguments, **variables):
    """Return the node ids of the tests that pytest selects."""
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "--collect-only", "-q", *arguments],
        cwd=ROOT,
        env={"PATH": os.environ["PATH"]} | variables,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return set(re.findall(r"^(?:tests|benchmarks)/\S+::.*", done.stdout, re.M))


def list_files(node_ids):
    return {each.partition("::")[0] for each in node_ids}


def list_functions(node_ids):
    return {each.partition("[")[0] for each in node_ids}


def test_each_essential_id_names_a_test_that_the_system_suite_runs(suites):
    entries = load_essential_ids()
    paths = {path for part in suites["system"] for path in part.paths}
    assert list_files(entries) <= paths
    ids = collect("--essential", *list_files(entries))
    assert [entry for entry in entries if not any(is_selected(e, entry) for e in ids)] == []


def test_system_suite_needs_only_its_own_set_ups(suites):
    assert [each.name for each in list_setups(suites["system"])] == ["setup/test", "setup/system"]


def test_each_file_belongs_to_deep_or_to_search(suites):
    deep = [part for part in suites["deep"] if "DEEP=1" in part.command]
    assert list_omitted(TEST_FILES, deep + suites["search"]) == []


@pytest.mark.slow
def test_deep_runs_each_selftest_of_the_benchmarks(suites):
    paths = [path for part in suites["deep"] for path in part.paths if "selftests" in path]
    selected = set().union(*(collect(path, **DEEP_VARIABLES) for path in paths))
    assert selected
    assert selected == collect("benchmarks/selftests", "-m", "long or not long")


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_each_test_runs_in_deep_or_in_search(suites, pytestconfig):
    variables = DEEP_VARIABLES | {"CLUSTER_INSTALLER": "kubeadm"}
    deep = list_functions(collect("tests", **variables))
    searched = list_functions(collect("tests", **variables, SEED="1000000"))
    # The conftests deselect tests, and one of them registers the marker `last`.
    markers = "\n".join([*pytestconfig.getini("markers"), "last"])
    everything = collect("tests", "--noconftest", "-o", f"markers={markers}", **variables)
    assert list_omitted(list_files(deep), suites["deep"]) == []
    assert list_omitted(list_files(searched - deep), suites["search"]) == []
    assert list_functions(everything) == deep | searched


def test_plain_pytest_has_the_tiers_of_the_quick_suite(suites, pytestconfig):
    paths = {path for part in suites["test"] for path in part.paths}
    assert paths == set(pytestconfig.getini("testpaths"))


def test_set_ups_and_weights_belong_to_existing_parts(suites):
    assert len(list_setups(suites["system"] + suites["deep"])) == len(SETUPS)
    for suite, parts in suites.items():
        assert Weights(suite).times.keys() <= {part.name for part in parts}, "run `make weights`"


def test_nightly_workflow_runs_each_part_of_deep_once(suites):
    jobs = yaml.safe_load((ROOT / ".github/workflows/nightly.yml").read_text())["jobs"]
    rows = jobs["deep"]["strategy"]["matrix"]["parts"]
    patterns = [*" ".join(rows).split(), jobs["kubernetes"]["env"]["PARTS"]]
    for part in suites["deep"]:
        assert sum(map(part.matches, patterns)) == 1, part.name
    assert [each for each in patterns if not any(p.matches(each) for p in suites["deep"])] == []


def test_readme_describes_each_tier():
    table = (ROOT / "tests/README.md").read_text(encoding="utf-8")
    assert set(re.findall(r"^\| `(\w+)` \|", table, re.M)) == TIERS
