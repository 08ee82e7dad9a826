"""Selects the quick benchmarks, and reports throughput, printed results and missed targets."""

from collections import defaultdict

import pytest

import targets
from support.engines import add_unpacked_to_environment

add_unpacked_to_environment()


def pytest_addoption(parser):
    parser.addoption("--turns", type=int, help="each system's turns in library/test_comparison.py")


def pytest_collection_modifyitems(session, config, items):
    """Deselect each long benchmark, unless ``-m`` names the marker or an argument its file."""
    if "long" in config.option.markexpr:
        return
    deselected = [
        item
        for item in items
        if item.get_closest_marker("long") and not session.isinitpath(item.path)
    ]
    config.hook.pytest_deselected(items=deselected)
    items[:] = [item for item in items if item not in deselected]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    """Report a benchmark that missed a target as xfailed, or with ``--runxfail``, as failed."""
    targets.misses.clear()
    result = yield
    if targets.misses:
        reason = f"missed target: {'; '.join(targets.misses)}"
        if item.config.option.runxfail:
            pytest.fail(reason, pytrace=False)
        pytest.xfail(reason)
    return result


def pytest_benchmark_group_stats(benchmarks, group_by):
    """Group the rows by file, except for one table of all that set ``bytes_per_round``."""
    if group_by != "group":
        return None
    groups = defaultdict(list)
    for row in benchmarks:
        group = row["fullname"].partition("::")[0].removeprefix("benchmarks/")
        if size_bytes := row["extra_info"].get("bytes_per_round"):
            # pytest-benchmark has no custom columns, so the rate becomes part of the first one.
            group = "throughput"
            row["name"] = f"{8 * size_bytes / row['median'] / 1e9:6.2f} Gb/s  {row['name']}"
        groups[group].append(row)
    return sorted(groups.items())


def pytest_terminal_summary(terminalreporter):
    """Show the results that the benchmarks printed, which pytest captures without ``-s``."""
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("xfailed")]
    # A test suite loads this file too, for selftests/.
    reports = [report for report in reports if report.nodeid.startswith("benchmarks/")]
    if lines := [line for report in reports for line in report.capstdout.splitlines() if line]:
        terminalreporter.section("printed results")
        terminalreporter.line("\n".join(lines))
