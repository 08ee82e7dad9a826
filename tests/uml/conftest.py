"""Runs this tier's tests under User-Mode Linux (machine.py).

The selected tests are divided among one guest per core, and the guests' reports are replayed as if
they were local. Do not use xdist here, as each worker would run all the tests.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from meshnet.cli.lab import mesh
from netns.tools import TIMEOUT_SCALE
from support.matrix import IS_DEEP
from uml.machine import SHARE_VARIABLE, find_skip_reason, run_in_guest
from uml.starting import use_starter

_HERE = Path(__file__).parent
_SHARE = os.environ.get(SHARE_VARIABLE)
_REPORTS = "reports"
_POLL_S = 0.1
_TEST_TIMEOUT_S = 600 if IS_DEEP else 360
# This timeout detects a hung guest kernel.
_HANG_TIMEOUT_S = _TEST_TIMEOUT_S + 300
# The slowest class takes a third of the tier's time, so further guests would only use memory.
_MAX_GUESTS = 3
_LAST_LINES = 40
# Fetching three node reports takes 50 ms in the guest, so frequent polling would starve the nodes.
_LAB_POLL_S = 0.15
_UNUSED_PLUGINS = ("cacheprovider", "benchmark", "xdist", "hypothesispytest")

_stack = contextlib.ExitStack()
_reports: dict[pytest.Item, Iterator[pytest.TestReport | str]] = {}


@pytest.fixture(scope="session", autouse=True)
def _adapt_labs_to_the_guest() -> Iterator[None]:
    with use_starter(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(mesh, "_POLL_S", _LAB_POLL_S)
        for name in ("wait_full_mesh", "wait_fast_paths"):
            patch.setattr(mesh.LabMesh, name, _scale_timeout(getattr(mesh.LabMesh, name)))
        yield


def _scale_timeout(wait: Callable[..., Any]) -> Callable[..., Any]:
    return lambda lab, timeout_s, *rest: wait(lab, TIMEOUT_SCALE * timeout_s, *rest)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    reason = find_skip_reason()
    for item in _select_uml_items(items) if _SHARE is None else ():
        item.add_marker(pytest.mark.timeout(0))
        if reason:
            item.add_marker(pytest.mark.skip(reason=reason))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> bool | None:
    """Replay the guest's reports for ``item``; return None to let pytest run it locally."""
    if _SHARE is not None or find_skip_reason() or not _select_uml_items([item]):
        return None
    if not _reports:
        _start_guests(_select_uml_items(item.session.items))
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    for report in _reports[item]:
        guest_failed = isinstance(report, str)
        if guest_failed:
            report = pytest.TestReport(
                item.nodeid, item.location, {}, "failed", longrepr=report, when="call"
            )
        assert report.nodeid == item.nodeid, "the guest must run the tests in the same order"
        item.ihook.pytest_runtest_logreport(report=report)
        if guest_failed or report.when == "teardown":
            break
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """In the guest, append each test report to the shared file that the host reads."""
    if _SHARE is not None:
        with (Path(_SHARE) / _REPORTS).open("a", encoding="utf-8") as reports:
            reports.write(json.dumps(report._to_json()) + "\n")


def pytest_unconfigure() -> None:
    _stack.close()


def _select_uml_items(items: list[pytest.Item]) -> list[pytest.Item]:
    return [item for item in items if _HERE in item.path.parents]


def _start_guests(items: list[pytest.Item]) -> None:
    cores = sorted(os.sched_getaffinity(0), reverse=True)[:_MAX_GUESTS]
    command = ["env", f"DEEP={int(IS_DEEP)}", sys.executable, "-m", "pytest", "--color=no"]
    command += [f"-pno:{name}" for name in _UNUSED_PLUGINS]
    command += [f"--timeout={_TEST_TIMEOUT_S}", "-m", items[0].config.option.markexpr]
    for core, shard in zip(cores, _split_into_shards(items, len(cores)), strict=False):
        guest = run_in_guest([*command, *(item.nodeid for item in shard)], core)
        _reports.update(dict.fromkeys(shard, _read_reports(*_stack.enter_context(guest))))


def _split_into_shards(items: list[pytest.Item], count: int) -> list[list[pytest.Item]]:
    """Return up to ``count`` shards of similar size. The tests of a class or module share a lab."""
    shards: list[list[pytest.Item]] = [[] for _ in range(count)]
    for _, group in itertools.groupby(items, lambda item: item.parent):
        min(shards, key=len).extend(group)
    return list(filter(None, shards))


def _read_reports(process: subprocess.Popen[bytes], share: Path) -> Iterator[Any]:
    """Yield a guest's reports as they arrive.

    If the guest exits or hangs, yield an error message for every remaining test.
    """
    path, offset, last_report_at = share / _REPORTS, 0, time.monotonic()
    while True:
        has_exited = process.poll() is not None  # Its last reports precede its exit.
        lines = path.read_bytes()[offset:] if path.exists() else b""
        complete = lines[: lines.rfind(b"\n") + 1]
        for line in complete.splitlines():
            yield pytest.TestReport._from_json(json.loads(line))
        if complete:
            offset, last_report_at = offset + len(complete), time.monotonic()
        elif has_exited or time.monotonic() - last_report_at > _HANG_TIMEOUT_S:
            console = (share / "console").read_text(encoding="utf-8", errors="replace")
            yield "\n".join(
                ["the guest exited or hung; console:", *console.splitlines()[-_LAST_LINES:]]
            )
        time.sleep(_POLL_S)
