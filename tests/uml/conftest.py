"""Runs this tier's tests under User-Mode Linux (machine.py).

One guest is booted for all selected tests, and its reports are replayed as if they were local.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from meshnet.cli.lab import mesh
from support.matrix import IS_DEEP
from uml.machine import SHARE_VARIABLE, find_skip_reason, run_in_guest
from uml.starting import use_starter

_HERE = Path(__file__).parent
_SHARE = os.environ.get(SHARE_VARIABLE)
_REPORTS = "reports"
_POLL_S = 0.1
# Tests in the guest have the default timeout; this one detects a hung guest kernel.
_HANG_TIMEOUT_S = 300.0
_LAST_LINES = 40
# Fetching three node reports takes 50 ms in the guest, so frequent polling would starve the nodes.
_LAB_POLL_S = 0.15
_UNUSED_PLUGINS = ("cacheprovider", "benchmark", "xdist", "hypothesispytest")

_stack = contextlib.ExitStack()
_reports: Iterator[pytest.TestReport | str] | None = None


@pytest.fixture(scope="session", autouse=True)
def _low_overhead_labs() -> Iterator[None]:
    with use_starter(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(mesh, "_POLL_S", _LAB_POLL_S)
        yield


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    # A class names in `deep_only` the inherited tests that CI runs for a similar data path. The
    # benchmark of the time limits selects by marker, and needs every data path.
    if _SHARE is None and not IS_DEEP and not config.option.markexpr:
        repeated = [
            item
            for item in _select_uml_items(items)
            if item.originalname in getattr(item.cls, "deep_only", ())
        ]
        config.hook.pytest_deselected(items=repeated)
        items[:] = [item for item in items if item not in repeated]
    reason = find_skip_reason()
    for item in _select_uml_items(items) if _SHARE is None else ():
        item.add_marker(pytest.mark.timeout(0))
        if reason:
            item.add_marker(pytest.mark.skip(reason=reason))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> bool | None:
    """Replay the guest's reports for ``item``; return None to let pytest run it locally."""
    global _reports
    if _SHARE is not None or find_skip_reason() or not _select_uml_items([item]):
        return None
    if _reports is None:
        _reports = _run_in_guest(item.config, _select_uml_items(item.session.items))
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    for report in _reports:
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


def _run_in_guest(config: pytest.Config, items: list[pytest.Item]) -> Iterator[Any]:
    """Run tests in the guest and yield their reports as they arrive.

    If the guest exits or hangs, yield an error message for every remaining test.
    """
    names = [item.nodeid for item in items]
    unused = [f"-pno:{name}" for name in _UNUSED_PLUGINS]
    command = [sys.executable, "-m", "pytest", *unused, "--color=no", *names]
    process, share = _stack.enter_context(run_in_guest(command))
    path, offset, last_report_at = share / _REPORTS, 0, time.monotonic()
    while True:
        lines = path.read_bytes()[offset:] if path.exists() else b""
        complete = lines[: lines.rfind(b"\n") + 1]
        for line in complete.splitlines():
            yield pytest.TestReport._from_json(json.loads(line))
        if complete:
            offset, last_report_at = offset + len(complete), time.monotonic()
        elif process.poll() is not None or time.monotonic() - last_report_at > _HANG_TIMEOUT_S:
            console = (share / "console").read_text(encoding="utf-8", errors="replace")
            yield "\n".join(
                ["the guest exited or hung; console:", *console.splitlines()[-_LAST_LINES:]]
            )
        time.sleep(_POLL_S)
