"""Shared by all tiers: unpacked programs, garbage collection and the selection of tests."""

import gc
import os
import signal
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from meshnet._util import option_names
from runner.essential import is_selected, load_essential_ids
from support.engines import add_unpacked_to_environment
from support.matrix import IS_DEEP, SEARCH_SEED, is_deep_only, is_search_only, is_searched
from support.shared_tests import register_shared_tests

_HERE = Path(__file__).parent
# Each xdist worker collects all tests, so further workers would only use memory.
_MAX_WORKERS = 8
# These tiers do not use hypothesis, whose import would add a third to the start of each part.
_SYSTEM_TIERS = ("browser", "kubernetes", "netns", "portable", "uml", "vm")

add_unpacked_to_environment()
register_shared_tests()
# Many tests run a node's parts in this process. test_option_names.py covers the library's terms.
option_names.names_options = True
# The tests start thousands of processes. Without cached bytecode, each would compile the project.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
# A shell's background job ignores SIGINT, and so would the commands that the tests interrupt.
signal.signal(signal.SIGINT, signal.default_int_handler)

# With the default threshold of 700, `unit` spends a sixth of its time scanning long-lived objects.
gc.set_threshold(20_000)


def pytest_runtest_setup() -> None:
    # Importing the command line freezes the heap. Hypothesis then cannot see the owner of its
    # random generator, and warns.
    gc.unfreeze()


@pytest.fixture
def frozen_heap() -> Iterator[None]:
    """Hide the existing objects from `gc.collect`, which would scan every collected test."""
    gc.freeze()
    yield
    gc.unfreeze()


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main(config: pytest.Config) -> Generator[None, object, object]:
    """Run the quick suite, in parallel, if the command line selects no tests."""
    options = config.option
    has_paths = config.args_source is not pytest.Config.ArgsSource.TESTPATHS
    has_filter = options.keyword or options.markexpr or config.getoption("lf", False)
    if not (has_paths or has_filter or IS_DEEP):
        options.markexpr = "not slow"
        # xdist cannot show uncaptured output.
        is_parallel = options.capture != "no" and not hasattr(config, "workerinput")
        if is_parallel and config.getoption("numprocesses", 0) is None:
            options.numprocesses = "auto"
            options.maxprocesses = options.maxprocesses or _MAX_WORKERS
            if options.dist == "no":
                options.dist = "worksteal"
    return (yield)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--essential", action="store_true", help="run what essential.toml lists")


def pytest_pycollect_makemodule(module_path: Path) -> None:
    if not any(module_path.is_relative_to(_HERE / tier) for tier in _SYSTEM_TIERS):
        import support.hypothesis_profiles  # noqa: F401


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Generator[None]:
    yield  # hypothesis marks its tests in this hook.
    if SEARCH_SEED is not None:
        omitted = {item for item in items if not is_searched(item)}
    elif config.getoption("essential", False):
        ids = load_essential_ids(config.rootpath)
        omitted = {item for item in items if not any(is_selected(item.nodeid, e) for e in ids)}
    # The benchmark of the time limits selects `-m timed`, and needs every data path.
    elif IS_DEEP or config.option.markexpr == "timed":
        omitted = set(filter(is_search_only, items))
    else:
        omitted = {item for item in items if is_deep_only(item) or is_search_only(item)}
    config.hook.pytest_deselected(items=list(omitted))
    items[:] = [item for item in items if item not in omitted]
