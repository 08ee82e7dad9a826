"""Runs the full test matrices as named parts, and records each part's result for the commit.

A part that has passed does not run again, so the same command resumes an interrupted run and
retries the failures. The results and logs are in build/deep/COMMIT; delete it to start again.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]

_PYTEST = "DEEP=1 .venv/bin/pytest --color=no"
_PARALLEL_TIERS = ("meta", "unit", "property", "fuzz", "loopback", "sim")
_BASIC_SETUP = ("tools/engines.sh test",)
_SYSTEM_SETUP = ("tools/deps.sh deep", "tools/engines.sh deep")
_KERNELS = "tools/vm.sh kernel-{bullseye,trixie} nft-forky"
_DEBIAN_ROOTS = "tools/debian-root.sh bookworm && tools/debian-root.sh trixie"
_ARM64 = "tools/vm.sh kernel-bookworm-arm64 && tools/vm-root.sh arm64"
# Each test file of these tiers is a part, because a whole tier takes an hour or more.
_SPLIT_TIERS = {"netns": (_KERNELS, _DEBIAN_ROOTS), "uml": (), "vm": (_KERNELS, _ARM64)}
_PART_SETUP = {"netns/application": ("tools/application.sh",)}
# The tests of a Kubernetes part share one cluster: its variables, and the test files.
_CLUSTERS = {
    "dual-stack": ("", ""),
    "ipv4": ("CLUSTER_FAMILIES=4", "test_kubernetes_{connectivity,policy}.py"),
    "ipv6": ("CLUSTER_FAMILIES=6", "test_kubernetes_{connectivity,policy}.py"),
    "ipv6-primary": ("CLUSTER_FAMILIES=6,4", "test_kubernetes_connectivity.py"),
    "kubeadm": ("CLUSTER_INSTALLER=kubeadm", "test_kubernetes_{connectivity,policy}.py"),
    "kubeadm-guides": ("CLUSTER_INSTALLER=kubeadm", "test_kubernetes_kubeadm.py"),
}
# These variables make a part test less than its name says, so its result would be misleading.
_NARROWING_VARIABLES = ("PYTEST_ADDOPTS", "KERNELS", "SOAK_MINUTES", "CLUSTER_DIR")
_NARROWING_VARIABLES += ("CLUSTER_FAMILIES", "CLUSTER_INSTALLER")
# The exit status that a shell reports for a process that Ctrl-C terminated.
_INTERRUPTED = 130


class Part(NamedTuple):
    """A shell command that runs tests, and the commands that install their requirements."""

    name: str
    command: str
    setup: tuple[str, ...]

    def matches(self, pattern: str) -> bool:
        return fnmatchcase(self.name, pattern) or self.name.startswith(f"{pattern}/")


class Result(NamedTuple):
    """The outcome of a part: passed, failed, pending, or skipped if it lacks a requirement."""

    outcome: str = "pending"
    duration_s: int = 0
    passed_count: int = 0
    skips: tuple[str, ...] = ()


class Recorder:
    """Runs parts, and stores their results for the current revision of the work tree."""

    def __init__(self) -> None:
        self.revision = identify_revision()
        self.directory = Path("build/deep", self.revision)
        self._completed_setup: set[str] = set()

    def read_result(self, part: Part) -> Result:
        try:
            return Result(**json.loads((self.directory / f"{part.name}.json").read_text()))
        except (FileNotFoundError, json.JSONDecodeError):
            return Result()

    def get_log(self, part: Part) -> Path:
        return self.directory / f"{part.name}.log"

    def run_part(self, part: Part) -> None:
        """Run a part and record its result. Exits if the work tree has changed meanwhile."""
        log = self.get_log(part)
        log.parent.mkdir(parents=True, exist_ok=True)
        log.write_bytes(b"")
        log.with_suffix(".json").unlink(missing_ok=True)
        started = time.monotonic()
        has_succeeded = self._set_up(part, log) and run_logged(part.command, log)
        duration_s = round(time.monotonic() - started)
        if identify_revision() != self.revision:
            sys.exit(f"meshnet: the work tree changed while {part.name} ran: use a separate clone")
        result = parse_result(log.read_text(errors="replace"), has_succeeded, duration_s)
        log.with_suffix(".json").write_text(json.dumps(result._asdict()))

    def _set_up(self, part: Part, log: Path) -> bool:
        for command in part.setup:
            if command not in self._completed_setup and not run_logged(command, log):
                return False
            self._completed_setup.add(command)
        return True


def list_parts() -> Iterator[Part]:
    """Yield all parts, beginning with those that need no root."""
    for tier in _PARALLEL_TIERS:
        command = f"HYPOTHESIS_PROFILE=ci {_PYTEST} -n auto --dist worksteal --timeout 600"
        yield Part(tier, f"{command} tests/{tier}", _BASIC_SETUP)
    yield Part("newest-python", "tools/newest-python.sh", ())
    yield Part("browser", f"{_PYTEST} tests/browser", _SYSTEM_SETUP)
    for tier, setup in _SPLIT_TIERS.items():
        for path in sorted(Path("tests", tier).glob("test_*.py")):
            name = f"{tier}/" + path.stem.removeprefix(f"test_{tier}_")
            yield Part(name, f"{_PYTEST} {path}", _SYSTEM_SETUP + _PART_SETUP.get(name, setup))
    for name, (variables, files) in _CLUSTERS.items():
        command = f"{variables} {_PYTEST} tests/kubernetes/{files}"
        yield Part(f"kubernetes/{name}", command, _SYSTEM_SETUP)


def identify_revision() -> str:
    """Return the commit, followed by a digest of any uncommitted changes and new files."""
    commit = run_git("rev-parse", "--short=12", "HEAD").decode().strip()
    changes = run_git("diff", "--binary", "HEAD")
    if new_files := run_git("ls-files", "--others", "--exclude-standard"):
        changes += new_files + run_git("hash-object", "--stdin-paths", stdin=new_files)
    if not changes:
        return commit
    return f"{commit}-dirty-{hashlib.sha256(changes).hexdigest()[:8]}"


def run_git(*arguments: str, stdin: bytes = b"") -> bytes:
    return subprocess.check_output(["git", *arguments], input=stdin)


def run_logged(command: str, log: Path) -> bool:
    """Run a shell command, show its output and append it to ``log``; return True on success."""
    # After Ctrl-C, tee must outlive pytest, which still writes while it removes its namespaces.
    script = f'set -o pipefail; {{ {command}; }} </dev/null 2>&1 | tee -ai "$0"'
    process = subprocess.Popen(["bash", "-c", script, log])
    try:
        return process.wait() == 0
    finally:
        process.wait()


def parse_result(output: str, has_succeeded: bool, duration_s: int) -> Result:
    """Build a part's result from the output of pytest."""
    passed_count = sum(map(int, re.findall(r"^=.*?(\d+) passed.* in [\d.]+s", output, re.M)))
    skips = tuple(re.findall(r"^SKIPPED (.*)", output, re.M))
    if not has_succeeded:
        outcome = "failed"
    elif passed_count == 0 or any("not on this machine:" not in skip for skip in skips):
        outcome = "skipped"
    else:
        outcome = "passed"
    return Result(outcome, duration_s, passed_count, skips)


def print_summary(parts: list[Part], selected: list[Part], recorder: Recorder) -> None:
    """Print a row for each part that is selected or has a result, and the totals of all parts."""
    results = {part: recorder.read_result(part) for part in parts}
    for part, result in results.items():
        row = f"{part.name:30} {result.outcome:8}"
        if result.outcome != "pending":
            print(f"{row} {result.duration_s:5} s {result.passed_count:5} passed")
        elif part in selected:
            print(row)
        for skip in result.skips:
            print(f"    skipped: {skip}")
        if result.outcome == "failed":
            print(f"    log: {recorder.get_log(part)}")
    counts = Counter(result.outcome for result in results.values())
    totals = [f"{counts[each]} {each}" for each in ("passed", "failed", "skipped", "pending")]
    print(f"\n{len(parts)} parts at {recorder.revision}: {', '.join(totals)}")


def select_parts(parts: list[Part], patterns: list[str]) -> list[Part]:
    """Return the parts that match a pattern. Exits if a pattern matches none."""
    for pattern in patterns:
        if not any(part.matches(pattern) for part in parts):
            sys.exit(f"meshnet: no part matches {pattern!r}: `make deep-summary` lists the parts")
    return [part for part in parts if any(map(part.matches, patterns))]


def run_remaining(parts: list[Part], recorder: Recorder) -> None:
    """Run the parts that have not passed. Retries come last, so that they delay no first run."""
    for name in _NARROWING_VARIABLES:
        if name in os.environ:
            sys.exit(f"meshnet: {name} would change the parts: unset it, or run DEEP=1 pytest")
    remaining = [part for part in parts if recorder.read_result(part).outcome != "passed"]
    remaining.sort(key=lambda part: recorder.read_result(part).outcome != "pending")
    for number, part in enumerate(remaining, 1):
        print(f"meshnet: part {number} of {len(remaining)}: {part.name}", flush=True)
        recorder.run_part(part)


def main() -> int:
    """Return 0 if all selected parts have passed, in this run or an earlier one."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="?", default="", help="names, tiers or globs; default: all")
    parser.add_argument("--summary", action="store_true", help="only print the recorded results")
    options = parser.parse_args()
    os.chdir(ROOT)
    if not Path(".git").exists():
        sys.exit("meshnet: make deep records its results for a commit: run it in a git clone")
    parts = list(list_parts())
    selected = select_parts(parts, options.parts.split() or ["*"])
    recorder = Recorder()
    if not options.summary:
        try:
            run_remaining(selected, recorder)
        except KeyboardInterrupt:
            print("meshnet: interrupted; run the same command to resume", file=sys.stderr)
            return _INTERRUPTED
    print_summary(parts, selected, recorder)
    return int(any(recorder.read_result(part).outcome != "passed" for part in selected))


if __name__ == "__main__":
    sys.exit(main())
