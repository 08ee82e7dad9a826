"""The indexes find every match, and try only the candidates of a selector's rarest attribute."""

from unittest import mock

from meshnet.features.policy.engine.index import SelectorIndex, WorkloadIndex
from meshnet.features.policy.model import Selector, Workload, build_selector

DB, WEB = (Workload(name, {"kind": ("container",), "name": (name,)}, ()) for name in ("db", "web"))
IS_DB, IS_WEB = (build_selector(kind="container", name=name) for name in ("db", "web"))


def test_removal_keeps_the_other_workloads_with_the_same_value():
    index = WorkloadIndex()
    for key in ("first", "second"):
        index.replace(key, DB)
    assert list(index.select(IS_DB)) == [DB, DB]
    assert index.replace("first", None) == DB
    assert list(index.select(IS_DB)) == [DB]


def test_removal_keeps_the_other_selectors_with_the_same_anchor():
    index, by_name = SelectorIndex(), build_selector(name="db")
    for selector in (IS_DB, by_name):
        index.add(selector)
    index.remove(by_name)
    assert list(index.select(DB)) == [IS_DB]


def test_common_attribute_does_not_make_every_pair_a_candidate():
    workloads, selectors = WorkloadIndex(), SelectorIndex()
    for workload, selector in ((DB, IS_DB), (WEB, IS_WEB)):
        workloads.replace(workload.name, workload)
        selectors.add(selector)
    with mock.patch.object(Selector, "evaluate", return_value=True):
        assert list(workloads.select(IS_DB)) == [DB]
        assert list(selectors.select(DB)) == [IS_DB]
