"""Measures the branch coverage of each parser's corpus: `python -m fuzz.branch_coverage`.

The result is one JSON object. It runs in a separate process so that tracing does not slow down
other tests. Each parser is measured only while its own harness runs, so one harness cannot supply
coverage for another's parser.
"""

import importlib
import json
import sys
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from attrs import asdict, define
from coverage import Coverage

from fuzz.harness import Harness, list_harnesses, load

DATA_FILE = None
"""Coverage data stays in memory."""


@define(frozen=True)
class BranchCoverage:
    """One parser's branch counts, missed branches and functions that were never entered."""

    parser: str
    branches: int
    taken: int
    never_entered: list[str]
    not_taken: list[str]

    @property
    def ratio(self) -> float:
        return self.taken / self.branches if self.branches else 1.0


def measure(harness: Harness) -> BranchCoverage:
    parts = [part.partition(":")[::2] for part in harness.covers]
    files = [str(importlib.import_module(module).__file__) for module, _ in parts]
    inputs = harness.inputs()
    coverage = Coverage(data_file=DATA_FILE, branch=True, include=sorted(set(files)))
    with coverage.collect():
        for data in inputs:
            harness.check(data)
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "report.json"
        coverage.json_report(outfile=str(path))
        report = {
            str(Path(name).resolve()): found
            for name, found in json.loads(path.read_text(encoding="utf-8"))["files"].items()
        }
    branches = taken = 0
    never_entered, not_taken = [], []
    for (module, selector), file in zip(parts, files, strict=True):
        for name, found in _select_functions(report[file], selector):
            branches += found["summary"]["num_branches"]
            taken += found["summary"]["covered_branches"]
            if found["summary"]["covered_lines"] == 0:
                never_entered.append(f"{module}:{name}")
            not_taken += [
                f"{module}:{name} {start} -> {end}" for start, end in found["missing_branches"]
            ]
    return BranchCoverage(harness.name, branches, taken, never_entered, not_taken)


def _select_functions(
    found: Mapping[str, Any], selector: str
) -> Iterable[tuple[str, Mapping[str, Any]]]:
    """Select a file's functions by name: one function, a class's methods, or all if empty."""
    matching = [
        (name, function)
        for name, function in found["functions"].items()
        if name and (not selector or name == selector or name.startswith(f"{selector}."))
    ]
    if not matching:
        raise ValueError(f"no function {selector} to measure")
    return matching


def main() -> None:
    selected = sys.argv[1:] or list_harnesses()
    json.dump({name: asdict(measure(load(name))) for name in selected}, sys.stdout)


if __name__ == "__main__":
    main()
