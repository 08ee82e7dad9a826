"""Runs this tier's tests under User-Mode Linux (machine.py).

The selected tests are divided among one guest per core.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from meshnet.cli.lab import mesh
from netns.tools import TIMEOUT_SCALE
from support.guests import IS_GUEST, Guest, build_pytest_command, send_report
from support.matrix import IS_DEEP
from uml.machine import find_skip_reason, run_in_guest
from uml.starting import use_starter

_HERE = Path(__file__).parent
_TEST_TIMEOUT_S = 600 if IS_DEEP else 360
# This timeout detects a hung guest kernel.
_HANG_TIMEOUT_S = _TEST_TIMEOUT_S + 300
# The slowest class takes a third of the tier's time, so further guests would only use memory.
_MAX_GUESTS = 3
# Fetching three node reports takes 50 ms in the guest, so frequent polling would starve the nodes.
_LAB_POLL_S = 0.15

_stack = contextlib.ExitStack()
_guests: dict[pytest.Item, Guest] = {}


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
        item.add_marker(pytest.mark.timeout(0))
        if reason:
            item.add_marker(pytest.mark.skip(reason=reason))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> bool | None:
    """Replay the guest's reports for ``item``; return None to let pytest run it locally."""
    if IS_GUEST or find_skip_reason() or not _select_uml_items([item]):
        return None
    if not _guests:
        _start_guests(_select_uml_items(item.session.items))
    _guests[item].replay(item, _HANG_TIMEOUT_S)
    return True


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if IS_GUEST:
        send_report(report)


def pytest_unconfigure() -> None:
    _stack.close()


def _select_uml_items(items: list[pytest.Item]) -> list[pytest.Item]:
    return [item for item in items if _HERE in item.path.parents]


def _start_guests(items: list[pytest.Item]) -> None:
    cores = sorted(os.sched_getaffinity(0), reverse=True)[:_MAX_GUESTS]
    for core, shard in zip(cores, _split_into_shards(items, len(cores)), strict=False):
        command = build_pytest_command(
            shard, _TEST_TIMEOUT_S, "-m", shard[0].config.option.markexpr
        )
        guest = _stack.enter_context(run_in_guest(["env", f"DEEP={int(IS_DEEP)}", *command], core))
        _guests.update(dict.fromkeys(shard, guest))


def _split_into_shards(items: list[pytest.Item], count: int) -> list[list[pytest.Item]]:
    """Return up to ``count`` shards of similar size. The tests of a class or module share a lab."""
    shards: list[list[pytest.Item]] = [[] for _ in range(count)]
    for _, group in itertools.groupby(items, lambda item: item.parent):
        min(shards, key=len).extend(group)
    return list(filter(None, shards))
