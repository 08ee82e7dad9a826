"""Judges a part by what pytest reported, and summarises the results of a suite."""

import json
import shlex
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from runner.suites import Part

_MACHINE_LIMIT = "not on this machine:"
_TESTS_FAILED, _NO_TESTS_COLLECTED = 1, 5  # pytest.ExitCode


class Result(NamedTuple):
    """What became of a part: passed, failed, pending, or empty if none of its tests ran."""

    outcome: str = "pending"
    passed_count: int = 0
    failures: Sequence[str] = ()
    """The node ids of the failed tests, or another reason for the outcome."""
    skips: Sequence[str] = ()
    """The reason of each skipped test."""
    flaky: Sequence[str] = ()
    """The node ids of the tests that failed, and then passed while no other part ran."""
    failed_files: Sequence[str] = ()
    """The files of the failed tests, if pytest completed and a retry could pass."""
    duration_s: float = 0.0
    cpu_s: float = 0.0
    log: str = ""
    key: str = ""
    """The digest of the part's inputs, if they did not change while it ran."""


def judge(status: int, outcomes: Path | None) -> Result:
    """Build the result of a command, from its exit status and the file of `pytest --outcomes`."""
    crash = Result("failed", failures=[f"the command exited with status {status}"])
    if outcomes is None:  # A linter counts as one test.
        return crash if status else Result("passed", 1)
    if not outcomes.exists():
        return crash
    reported = json.loads(outcomes.read_text())
    result = Result("passed", reported["passed"], skips=reported["skips"])
    if failures := list(dict.fromkeys(reported["failed"] + reported["errors"])):
        files = {each.partition("::")[0] for each in failures} if status == _TESTS_FAILED else ()
        return result._replace(outcome="failed", failures=failures, failed_files=sorted(files))
    if status not in (0, _NO_TESTS_COLLECTED):
        return crash
    return result if result.passed_count else result._replace(outcome="empty")


def reject_avoidable_skips(result: Result) -> Result:
    """Turn each skipped test into a failure, unless this machine cannot run it."""
    skips = [each for each in result.skips if each.startswith(_MACHINE_LIMIT)]
    rejected = [f"skipped: {each}" for each in result.skips if each not in skips]
    if not rejected:
        return result
    failures = [*result.failures, *rejected]
    return result._replace(outcome="failed", failures=failures, skips=skips, failed_files=())


def merge_retry(first: Result, second: Result) -> Result:
    """Return the result of a part whose failed files have run again."""
    if second.outcome != "passed" or Counter(second.skips) - Counter(first.skips):
        return first
    passed_count = first.passed_count + len(first.failures)
    return first._replace(
        outcome="passed", passed_count=passed_count, failures=(), flaky=first.failures
    )


def load_result(path: Path) -> Result:
    try:
        return Result(**json.loads(path.read_text()))
    except FileNotFoundError, json.JSONDecodeError:
        return Result()


def save_result(path: Path, result: Result) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(result._asdict()))


def list_failures(results: Mapping[Part, Result], *, is_ci: bool, is_deep: bool) -> Iterator[str]:
    """Yield a line for each reason why the suite has not passed."""
    for part, result in results.items():
        yield from (f"{part.name}: {each}" for each in result.failures)
        if is_deep and result.outcome == "empty":
            yield f"{part.name}: no test ran"
    if pending := [part.name for part, result in results.items() if result.outcome == "pending"]:
        yield f"{len(pending)} parts have not run on these files, such as {pending[0]}"
    for tier, members in _group_by_tier(results).items():
        is_empty = all(each.outcome == "empty" for each in members)
        if is_empty and not is_deep and (is_ci or not any(each.skips for each in members)):
            yield f"{tier}: no test ran"


def format_summary(results: Mapping[Part, Result], failures: Sequence[str]) -> Iterator[str]:
    """Yield a row for each tier, then the skipped, flaky and failed tests, and last the totals."""
    yield f"{'tier':14} {'parts':>5} {'seconds':>8} {'CPU s':>6} {'passed':>7} {'failed':>7}"
    for tier, members in _group_by_tier(results).items():
        duration_s, cpu_s, passed, failed = (
            sum(column)
            for column in zip(
                *((r.duration_s, r.cpu_s, r.passed_count, len(r.failures)) for r in members),
                strict=True,
            )
        )
        yield f"{tier:14} {len(members):5} {duration_s:8.0f} {cpu_s:6.0f} {passed:7} {failed:7}"
    skips = Counter((part.tier, each) for part in results for each in results[part].skips)
    for (tier, reason), count in skips.items():
        yield f"skipped: {tier}: {count} x {reason}"
    for result in results.values():
        yield from (f"FLAKY: {each} (log: {result.log})" for each in result.flaky)
    yield from (f"FAILED: {each}" for each in failures)
    for part, result in results.items():
        if result.outcome == "failed" and result.log:
            yield f"rerun: {format_rerun(part, result)}"
    passed = sum(each.passed_count for each in results.values())
    yield f"\n{passed} passed, {len(failures)} failed, {skips.total()} skipped"


def format_rerun(part: Part, result: Result) -> str:
    """Return the command line that repeats the failed tests of a part, and names their log."""
    arguments = shlex.join(result.failures if result.failed_files else part.paths)
    return f"{part.command} {arguments}    # log: {result.log}"


def _group_by_tier(results: Mapping[Part, Result]) -> dict[str, list[Result]]:
    tiers = defaultdict(list)
    for part, result in results.items():
        tiers[part.tier].append(result)
    return tiers
