"""Runs this tier's tests under User-Mode Linux (machine.py), all in one guest."""

import contextlib
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from meshnet.cli.lab import mesh
from netns.fixtures.tools import TIMEOUT_SCALE
from support.guests import IS_GUEST, Guest, build_pytest_command, send_report
from support.matrix import IS_DEEP
from uml.machine import find_skip_reason, run_in_guest
from uml.starting import use_starter

_HERE = Path(__file__).parent
_TEST_TIMEOUT_S = 600 if IS_DEEP else 360
# This timeout detects a hung guest kernel.
_HANG_TIMEOUT_S = _TEST_TIMEOUT_S + 300
# Fetching three node reports takes 50 ms in the guest, so frequent polling would starve the nodes.
_LAB_POLL_S = 0.15

_stack = contextlib.ExitStack()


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
    for item in _select_uml_items(items) if not IS_GUEST else ():
        # The first marker wins. This one must, so that only the guest enforces a timeout.
        item.add_marker(pytest.mark.timeout(0), append=False)
        if reason:
            item.add_marker(pytest.mark.skip(reason=reason))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> bool | None:
    """Replay the guest's reports for ``item``; return None to let pytest run it locally."""
    if IS_GUEST or find_skip_reason() or not _select_uml_items([item]):
        return None
    _start_guest(item.session).replay(item, _HANG_TIMEOUT_S)
    return True


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if IS_GUEST:
        send_report(report)


def pytest_unconfigure() -> None:
    _stack.close()


def _select_uml_items(items: list[pytest.Item]) -> list[pytest.Item]:
    return [item for item in items if _HERE in item.path.parents]


@cache
def _start_guest(session: pytest.Session) -> Guest:
    items = _select_uml_items(session.items)
    command = build_pytest_command(items, _TEST_TIMEOUT_S, "-m", session.config.option.markexpr)
    return _stack.enter_context(run_in_guest(["env", f"DEEP={int(IS_DEEP)}", *command]))
