"""Every drop reason, close code, explain cause and exception is provoked by a test with real input.

`COVERED` names the parametrized tests that provoke and assert one member per case. Their actual
parameters are compared with the full set, so a new member fails here until it has a case.
"""

import importlib.util
import inspect
from collections.abc import Iterable
from pathlib import Path
from types import ModuleType

import pytest

from meshnet import errors
from meshnet.errors import CloseCode, DropReason, MeshError
from meshnet.report import ExplainCause

TESTS = Path(__file__).parents[1]

EXCEPTIONS = {
    value
    for value in vars(errors).values()
    if inspect.isclass(value) and issubclass(value, MeshError) and value is not MeshError
}

# (all members, the tests whose first parameter is a member)
COVERED: dict[str, tuple[set[object], list[str]]] = {
    "drop reasons": (
        set(DropReason),
        [
            "unit/test_drop_reasons.py::test_invalid_input_is_counted_under_its_reason",
            "sim/test_sim_nat_traversal.py::test_member_cannot_use_a_peer_to_flood_an_address",
            "sim/test_sim_tcp_fallback.py::test_saturated_tunnel_keeps_its_link_and_session",
            "sim/test_sim_tcp_fallback.py::test_one_end_can_force_tcp",
            "loopback/test_metrics.py::test_driver_drop_is_counted_under_its_reason",
        ],
    ),
    "close codes": (
        set(CloseCode),
        ["unit/test_close_codes.py::test_close_code_is_the_last_frame_sent"],
    ),
    "causes": (
        set(ExplainCause),
        ["unit/core/engine/test_explain.py::test_each_cause_is_reported_when_it_applies"],
    ),
    "exceptions": (
        set(EXCEPTIONS),
        ["loopback/test_exceptions.py::test_each_exception_is_raised_with_one_line"],
    ),
}


def load_module(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location(f"cases_of_{path.stem}", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def list_covered_members(test: str) -> Iterable[object]:
    """Return the first parameter of each case of ``test``, which must have no skip or xfail
    mark."""
    path, _, name = test.partition("::")
    function = getattr(load_module(TESTS / path), name)
    marks = getattr(function, "pytestmark", [])
    assert [mark.name for mark in marks] == ["parametrize"], f"{test} is not run with all its cases"
    _names, cases = marks[0].args
    return [case[0] for case in cases]


@pytest.mark.parametrize("kind", COVERED)
def test_every_error_is_provoked_by_a_test(kind: str) -> None:
    expected, tests = COVERED[kind]
    found = [member for test in tests for member in list_covered_members(test)]
    assert set(found) == expected
