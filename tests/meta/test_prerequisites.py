"""Only a limit of the machine skips a test, and the skip names that limit."""

import re
import subprocess

import pytest

from support import former_release, prerequisites
from support.tree import ROOT


@pytest.mark.parametrize(
    "path",
    ["tests/support/prerequisites.py", "tests/support/tree.py", "tests/support/ovs_probe.py"],
)
def test_probes_import_no_code_of_the_product(path):
    source = (ROOT / path).read_text(encoding="utf-8")
    imported = re.findall(r"(?:from|import) ((?:meshnet|support|netns)\b[\w.]*)", source)
    assert set(imported) <= {"support.tree"}


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        (["no-such-program"], "no-such-program"),
        (["sh", "-c", "echo denied >&2; exit 1"], "denied"),
        (["sh", "-c", "exit 7"], "7"),
    ],
)
def test_failed_probe_skips_with_its_cause(command, cause):
    with pytest.raises(pytest.skip.Exception, match=f"^not on this machine: a device.*{cause}"):
        prerequisites.require("a device", *command)


def test_successful_probe_is_no_failure():
    assert prerequisites.find_failure("sh", "-c", "echo warning >&2") == ""


def test_history_of_an_enclosing_repository_is_not_used(monkeypatch):
    monkeypatch.setattr(prerequisites, "ROOT", ROOT / "tests")
    with pytest.raises(pytest.skip.Exception):
        prerequisites.require_git_commit()


def test_only_a_missing_commit_skips_a_former_release():
    with pytest.raises(pytest.skip.Exception):
        former_release.read_file("1" * 40, "README.md")
    prerequisites.require_git_commit()
    with pytest.raises((subprocess.CalledProcessError, pytest.skip.Exception)) as raised:
        former_release.read_file("HEAD", "no-such-file")
    assert raised.type is subprocess.CalledProcessError
