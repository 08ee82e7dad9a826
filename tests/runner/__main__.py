"""Runs a test suite. The last line of its summary has the totals."""

import argparse
import os
import platform
import re
import signal
import sys
import time
from pathlib import Path

from runner.inputs import Inputs
from runner.results import (
    Result,
    format_summary,
    list_failures,
    load_result,
    merge_retry,
    reject_avoidable_skips,
    save_result,
)
from runner.scheduler import Scheduler
from runner.search import list_search_parts, search
from runner.suites import CORES, SUITES, Part, list_setups
from runner.weights import Weight, Weights

# These variables make a part test less than its name says, so its result would be misleading.
_NARROWING_VARIABLES = ("PYTEST_ADDOPTS", "KERNELS", "SOAK_MINUTES", "SEED")
_NARROWING_VARIABLES += ("CLUSTER_DIR", "CLUSTER_FAMILIES", "CLUSTER_INSTALLER", "CLUSTER_IMAGE")
# More failed parts have a common cause, and their retries would only delay its report.
_MAX_RETRIED_PARTS = 12
_INTERRUPTED = 128 + signal.SIGINT


class SuiteRun:
    """One run of a suite's parts. Only `deep` reuses the results of earlier runs."""

    def __init__(self, suite: str, parts: list[Part]) -> None:
        self._suite, self._directory = suite, Path("build", suite)
        self._is_ci = os.environ.get("CI") == "true"
        self._inputs = Inputs() if suite == "deep" else None
        self._scheduler = Scheduler(CORES, Weights(suite).estimate, self._directory)
        self.results = {part: self._recall(part) for part in parts}

    def run(self) -> None:
        """Run the parts that have not passed, and then retry each failed system test alone."""
        parts = [part for part, result in self.results.items() if result.outcome != "passed"]
        if stored_count := len(self.results) - len(parts):
            print(f"meshnet: {stored_count} parts have already passed on these files")
        queue = [*list_setups(parts), *parts]
        for number, (part, result) in enumerate(self._scheduler.run(queue), 1):
            if self._is_ci or self._inputs:
                result = reject_avoidable_skips(result)
            _report(f"[{number}/{len(queue)}] {part.name}", result)
            if part in self.results:
                self._store(part, result)
        failed = [part for part in parts if part.may_retry and self.results[part].failed_files]
        if self._suite != "test" and len(failed) <= _MAX_RETRIED_PARTS:
            for part in failed:
                self._retry(part)

    def summarise(self) -> int:
        """Print the summary, and return the exit status."""
        is_deep = self._inputs is not None
        failures = list(list_failures(self.results, is_ci=self._is_ci, is_deep=is_deep))
        print("", *format_summary(self.results, failures), sep="\n")
        return int(bool(failures))

    def _retry(self, part: Part) -> None:
        """Repeat whole files, because a test or a fixture may check what earlier tests did."""
        first = self.results[part]
        again = part._replace(name=f"{part.name}-retry", paths=tuple(first.failed_files), setups=())
        [(_, second)] = self._scheduler.run([again])
        _report(again.name, second)
        self._store(part, merge_retry(first, second))

    def _recall(self, part: Part) -> Result:
        if self._inputs is None:
            return Result()
        result = load_result(_locate_result(self._suite, part))
        return result if result.key == self._inputs.compute_key(part) else Result()

    def _store(self, part: Part, result: Result) -> None:
        if self._inputs is not None and self._inputs.has_changed(part):
            result = Result("failed", failures=["its files changed while the suite ran"])
        elif self._inputs is not None:
            result = result._replace(key=self._inputs.compute_key(part))
        self.results[part] = result
        save_result(_locate_result(self._suite, part), result)


def _locate_result(suite: str, part: Part) -> Path:
    return Path("build", suite, f"{part.name}.json")


def _report(title: str, result: Result) -> None:
    if result.outcome == "failed" and result.log:
        print(Path(result.log).read_text(errors="replace"))
    print(f"meshnet: {title}: {result.outcome}, {result.duration_s:.0f} s", flush=True)


def _select_parts(parts: list[Part], patterns: list[str], noun: str = "part") -> list[Part]:
    """Return the parts that match a pattern. Exits if a pattern matches none."""
    for pattern in patterns:
        if not any(part.matches(pattern) for part in parts):
            tiers = ", ".join(dict.fromkeys(part.tier for part in parts))
            hint = f"use TIER[/DIRECTORY][/SUBJECT] for test_[TIER_]SUBJECT.py, of {tiers}"
            sys.exit(f"meshnet: no {noun} matches {pattern!r}: {hint}")
    return [part for part in parts if any(map(part.matches, patterns or ["*"]))]


def _record_weights(suite: str) -> None:
    times = {}
    for part in SUITES[suite]():
        result = load_result(_locate_result(suite, part))
        has_completed = result.outcome in ("passed", "empty")
        times[part.name] = (result.duration_s, result.cpu_s) if has_completed else None
    Weights(suite).record(times)


def _describe_machine() -> str:
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return f"{CORES} cores ({model[1] if model else platform.machine()})"


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m runner", description=__doc__)
    parser.add_argument("suite", choices=[*SUITES, "search", "weights"])
    parser.add_argument("parts", nargs="?", default="", help="names, tiers or globs; default: all")
    parser.add_argument("--summary", action="store_true", help="only print deep's stored results")
    parser.add_argument("--minutes", default="30", help="the duration of a search")
    return parser.parse_args()


def _search(patterns: list[str], minutes: str) -> int:
    if not re.fullmatch(r"\d*\.?\d+", minutes) or not float(minutes):
        sys.exit(f"meshnet: invalid MINUTES {minutes!r}: expected a positive number")
    if "SEED" in os.environ:
        sys.exit(
            "meshnet: make search draws its own seeds: run DEEP=1 SEED=N .venv/bin/pytest FILE"
        )
    parts = _select_parts(list(list_search_parts()), patterns, "part with randomised tests")
    scheduler = Scheduler(CORES, lambda _part: Weight(1, 1), Path("build/search"))
    return int(search(scheduler, parts, float(minutes)) > 0)


def main() -> int:
    """Return 0 if all selected parts have passed."""
    options = _parse_arguments()
    # pytest caches the bytecode of the test modules after it has rewritten their assertions.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    # Each of these stops the parts. A shell's background job ignores SIGINT, and so would they.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    if options.suite == "weights":
        for suite in ("test", "system", "deep"):
            _record_weights(suite)
        return 0
    if options.suite == "search":
        return _search(options.parts.split(), options.minutes)
    if options.suite == "deep":
        if not Path(".git").exists():
            sys.exit("meshnet: make deep asks git for the project's files: run it in a clone")
        for name in filter(os.environ.__contains__, _NARROWING_VARIABLES):
            sys.exit(f"meshnet: make deep refuses {name}: unset it, or run DEEP=1 .venv/bin/pytest")
    parts = _select_parts(list(SUITES[options.suite]()), options.parts.split())
    run, started = SuiteRun(options.suite, parts), time.monotonic()
    if not options.summary:
        print(f"meshnet: the parts write their logs to build/{options.suite}", flush=True)
        run.run()
        print(f"meshnet: took {time.monotonic() - started:.0f} s on {_describe_machine()}")
    return run.summarise()


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        print(
            "meshnet: interrupted; a repeated `make deep` skips the parts that have passed",
            file=sys.stderr,
        )
        sys.exit(_INTERRUPTED)
