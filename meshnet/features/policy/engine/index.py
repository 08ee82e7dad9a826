"""Indexes that match workloads against selectors without trying every pair.

A selector's anchor is one requirement that lists the values of an attribute. Only workloads that
have one of those values can be selected.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from meshnet.containers import selectors
from meshnet.features.policy import model
from meshnet.features.policy.model import NodeSelector, Requirement, Selector, Workload

AnySelector = Selector | NodeSelector

# Many workloads share the values of these keys, the last one most of all.
_COMMON_KEYS = (
    model.NAMESPACE,
    selectors.PROJECT,
    selectors.NETWORK,
    selectors.HOST,
    selectors.KIND,
    selectors.IS_POD,
)


def _find_anchor(selector: AnySelector) -> tuple[str, Collection[str]] | None:
    def rank(each: Requirement) -> tuple[int, str, list[str]]:
        commonness = _COMMON_KEYS.index(each.key) if each.key in _COMMON_KEYS else -1
        return commonness, each.key, sorted(each.values or ())

    if isinstance(selector, NodeSelector):
        return selectors.KIND, ("host",)
    listing = (r for r in selector.requirements if r.values is not None and not r.is_negated)
    anchor = min(listing, key=rank, default=None)
    return (anchor.key, anchor.values or ()) if anchor is not None else None


class WorkloadIndex:
    """All workloads by key. An attribute is indexed once a selector has used it as its anchor."""

    def __init__(self) -> None:
        self.workloads: dict[str, Workload] = {}
        self._keys: dict[str, dict[str, set[str]]] = {}
        """The keys of the workloads, by attribute and value."""

    def replace(self, key: str, workload: Workload | None) -> Workload | None:
        """Store or, for None, remove a workload. Return the previous one."""
        if (previous := self.workloads.pop(key, None)) is not None:
            for attribute in self._keys.keys() & previous.attributes.keys():
                by_value = self._keys[attribute]
                for value in set(previous.attributes[attribute]):
                    by_value[value].remove(key)
                    if not by_value[value]:
                        del by_value[value]
        if workload is not None:
            self.workloads[key] = workload
            for attribute in self._keys.keys() & workload.attributes.keys():
                self._insert(attribute, key, workload)
        return previous

    def select(self, selector: AnySelector) -> Iterator[Workload]:
        """Yield the workloads that are certain to match a selector."""
        keys: Collection[str] = self.workloads
        if (anchor := _find_anchor(selector)) is not None:
            attribute, values = anchor
            if attribute not in self._keys:
                self._keys[attribute] = {}
                for key, workload in self.workloads.items():
                    self._insert(attribute, key, workload)
            keys = {key for value in values for key in self._keys[attribute].get(value, ())}
        return filter(selector.evaluate, map(self.workloads.__getitem__, keys))

    def _insert(self, attribute: str, key: str, workload: Workload) -> None:
        for value in workload.attributes.get(attribute, ()):
            self._keys[attribute].setdefault(value, set()).add(key)


class SelectorIndex:
    """A set of selectors."""

    def __init__(self) -> None:
        self._by_anchor: dict[tuple[str, str] | None, set[AnySelector]] = {}

    def add(self, selector: AnySelector) -> None:
        for anchor in self._list_anchors(selector):
            self._by_anchor.setdefault(anchor, set()).add(selector)

    def remove(self, selector: AnySelector) -> None:
        for anchor in self._list_anchors(selector):
            self._by_anchor[anchor].remove(selector)
            if not self._by_anchor[anchor]:
                del self._by_anchor[anchor]

    def select(self, workload: Workload) -> Iterator[AnySelector]:
        """Yield the selectors that are certain to match a workload."""
        candidates = set(self._by_anchor.get(None, ()))
        for attribute, values in workload.attributes.items():
            for value in values:
                candidates.update(self._by_anchor.get((attribute, value), ()))
        return (selector for selector in candidates if selector.evaluate(workload))

    @staticmethod
    def _list_anchors(selector: AnySelector) -> list[tuple[str, str] | None]:
        anchor = _find_anchor(selector)
        return [(anchor[0], value) for value in anchor[1]] if anchor is not None else [None]
