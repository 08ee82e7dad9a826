"""Fixtures for the browser tests: one shared browser, and shared meshes for read-only tests."""

import contextlib
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Page

from support import sample_meshes
from support.browser import launch_chromium, open_page
from support.emulated_mesh import EmulatedMesh
from support.emulated_node import View, run_view

_running = contextlib.ExitStack()


@cache
def _browser() -> Browser:
    _running.callback(_browser.cache_clear)
    return _running.enter_context(launch_chromium())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(nextitem: pytest.Item | None) -> Iterator[None]:
    """Close the browser after the last browser test, as playwright blocks asyncio in others."""
    try:
        return (yield)
    finally:
        if nextitem is None or nextitem.path.parent != Path(__file__).parent:
            _running.close()


def pytest_sessionfinish() -> None:
    _running.close()


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    """Provide an exit stack, so that a page closes before its server does."""
    with contextlib.ExitStack() as started:
        yield started


@pytest.fixture
def start_view(stack: contextlib.ExitStack) -> Callable[[EmulatedMesh], View]:
    """Provide a factory for private views, for tests that modify their mesh."""
    return lambda mesh: stack.enter_context(run_view(mesh))


@pytest.fixture
def show(stack: contextlib.ExitStack) -> Callable[..., Page]:
    """Provide a function that opens a view, given a URL fragment and `open_page` options."""
    browser = _browser()

    def open_view(view: View, fragment: str = "", *, address: str = "", **options: Any) -> Page:
        view.wait_for_all_hosts()
        address = f"{address or view.address}#{fragment}".removesuffix("#")
        return stack.enter_context(open_page(browser, address, **options))

    return open_view


def _create_shared_fixture(make: Callable[[], EmulatedMesh], scope: Any) -> Any:
    @pytest.fixture(scope=scope)
    def view() -> Iterator[View]:
        with run_view(make()) as running:
            yield running

    return view


small = _create_shared_fixture(sample_meshes.small, "session")
trouble = _create_shared_fixture(sample_meshes.trouble, "session")
# Module scope, because these meshes use CPU for as long as they run.
busy = _create_shared_fixture(sample_meshes.busy, "module")
large = _create_shared_fixture(sample_meshes.large, "module")
