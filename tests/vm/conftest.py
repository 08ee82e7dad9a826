"""Runs this tier's tests on Debian's kernels (machine.py), in one guest per module and kernel.

A test that requests the fixture `kernel` runs in a guest, on the newest kernel, Debian 13's. Under
`make deep`, it also runs on the oldest, Debian 11's, unless it is `deep_only`. The variable KERNELS
names other releases. Any other test runs on the host, and boots its own guest. A module's
`NIC_MODELS` gives its guests NICs, and its `RELEASES` gives them former releases of meshnet.
"""

import compileall
import contextlib
import os
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from support.guests import IS_GUEST, Guest, build_pytest_command, send_report
from support.matrix import IS_DEEP, is_deep_only
from support.shared_tests import register_shared_tests
from support.tree import PACKAGE
from vm.former_release import find_package
from vm.machine import Machine, run_in_guest

# A guest does not load tests/conftest.py.
register_shared_tests()

_HERE = Path(__file__).parent
_OLDEST_KERNEL, _NEWEST_KERNEL = "bullseye", "trixie"
# This timeout follows the guest's clock.
_TEST_TIMEOUT_S = 600
# This timeout detects a hung guest kernel. A busy guest's clock is up to 100 times too slow.
_HANG_TIMEOUT_S = 3600

_stack = contextlib.ExitStack()
_guests: dict[pytest.Item, Guest] = {}


@pytest.fixture(scope="module")
def kernel(request: pytest.FixtureRequest) -> str:
    """Run the test in a guest, and return the code name of the release whose kernel it has."""
    assert IS_GUEST
    return request.param


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "kernel" in metafunc.fixturenames:
        if IS_GUEST or "KERNELS" in os.environ:
            suites = os.environ["KERNELS"].split()
        elif IS_DEEP and not is_deep_only(metafunc.definition):
            suites = [_OLDEST_KERNEL, _NEWEST_KERNEL]
        else:
            suites = [_NEWEST_KERNEL]
        metafunc.parametrize("kernel", suites, indirect=True, scope="module")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if machine := _find_machine(item):
            # The first marker wins. This one must, so that only the guest enforces a timeout.
            item.add_marker(pytest.mark.timeout(0), append=False)
            if reason := machine.find_skip_reason():
                item.add_marker(pytest.mark.skip(reason=reason))
    # Each guest's tests become consecutive, in the order of their module.
    positions = [index for index, item in enumerate(items) if _find_machine(item)]
    ordered = sorted(
        (items[index] for index in positions), key=lambda i: (i.path, _find_machine(i))
    )
    for index, item in zip(positions, ordered, strict=True):
        items[index] = item


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> bool | None:
    """Replay the guest's reports for ``item``; return None to let pytest run it locally."""
    if (machine := _find_machine(item)) is None or machine.find_skip_reason():
        return None
    if item not in _guests:
        _stack.close()
        items = [
            i for i in item.session.items if (i.path, _find_machine(i)) == (item.path, machine)
        ]
        # The guest needs nothing of tests/conftest.py, which takes long to import.
        command = build_pytest_command(items, _TEST_TIMEOUT_S, f"--confcutdir={_HERE}")
        command = ["env", f"KERNELS={machine.suite}", *command]
        modules = _list_modules(getattr(item.module, "RELEASES", ()))
        guest = run_in_guest(command, machine, item.config.rootpath, modules)
        _guests.update(dict.fromkeys(items, _stack.enter_context(guest)))
    _guests[item].replay(item, _HANG_TIMEOUT_S)
    return True


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if IS_GUEST:
        send_report(report)


def pytest_unconfigure() -> None:
    _stack.close()


def _find_machine(item: pytest.Item) -> Machine | None:
    """Return the guest that runs a test, or None if this process does."""
    if IS_GUEST or _HERE not in item.path.parents or "kernel" not in item.fixturenames:
        return None
    return Machine(
        item.callspec.params["kernel"], nic_models=getattr(item.module, "NIC_MODELS", ())
    )


def _list_modules(releases: Iterable[str]) -> Iterator[Path]:
    """Yield the source and the bytecode of meshnet, and of the modules that pytest has loaded."""
    for package in (PACKAGE, *map(find_package, releases)):
        compileall.compile_dir(package, quiet=1)
        yield from package.rglob("*.py*")
    for name, module in list(sys.modules.items()):
        if not name.startswith(("hypothesis", "pytest_benchmark", "xdist", "execnet")):
            spec = vars(module).get("__spec__")
            files = (spec.origin, spec.cached) if spec and spec.has_location else ()
            yield from (Path(file) for file in files if file and Path(file).is_file())
