"""Tests that the test kit's examples run, and that its documentation covers its public names."""

import re
from typing import Any

import pytest

from meshnet import testing
from meshnet.testing import Cluster, strategies
from support.pages import flat, page, python_blocks

PAGE = page("reference/test-kit.md")
WORDS = re.compile(r"\w+").findall
CLUSTER_EXAMPLE, HYPOTHESIS_EXAMPLE = python_blocks(PAGE)


def test_cluster_example_runs() -> None:
    names: dict[str, object] = {}
    exec(CLUSTER_EXAMPLE, names)
    cluster = names["cluster"]
    assert isinstance(cluster, Cluster)
    cluster.run_for(20.0)
    assert cluster.meshed()


@pytest.mark.slow
def test_hypothesis_example_passes() -> None:
    names: dict[str, Any] = {}
    exec(CLUSTER_EXAMPLE, names)
    exec(HYPOTHESIS_EXAMPLE, names)
    names["test_set_converges"]()


def test_cluster_converges_after_the_documented_fault_schedules() -> None:
    names: dict[str, Any] = dict(vars(testing))
    exec(CLUSTER_EXAMPLE, names)
    spans = re.findall(r"`(\[Fault\(.*?\]|draw_faults\(.*?\))`", flat(PAGE))
    assert len(spans) == 2
    cluster = names["cluster"]
    for span in spans:
        testing.schedule(cluster, eval(span, names))
    cluster.run_for(20.0)
    testing.end_faults(cluster)
    cluster.run_until(lambda: testing.settled(cluster), within_s=60.0, every_s=0.25)


def test_every_public_name_is_documented() -> None:
    names = {word for code in re.findall(r"`[^`]+`|```.*?```", PAGE, re.S) for word in WORDS(code)}
    assert [name for name in testing.__all__ if name not in names] == []


def test_every_strategy_is_documented() -> None:
    public = [
        name
        for name, value in vars(strategies).items()
        if callable(value)
        and getattr(value, "__module__", "") == strategies.__name__
        and not name.startswith("_")
    ]
    assert public
    assert [name for name in public if f"`{name}`" not in PAGE] == []
