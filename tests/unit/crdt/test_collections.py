"""The CRDT maps are read-only `Mapping`s and `OrSet` is a `Set`, also during updates."""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import Any

import pytest

from meshnet.crdt import LwwMap, Origin, OrMap, OrSet
from meshnet.ids import PeerName

A, B = Origin(PeerName(bytes(16)), 1), Origin(PeerName(b"\1" * 16), 1)
maps = pytest.mark.parametrize("kind", [LwwMap, OrMap])
collections = pytest.mark.parametrize("kind", [LwwMap, OrMap, OrSet])


def add(value: Any, key: str, content: bytes = b"1", origin: Origin = A) -> None:
    is_set = isinstance(value, OrSet)
    value.apply(value.add(origin, key) if is_set else value.put(origin, key, content))


def build(kind: Any, *keys: str) -> Any:
    """Return a value with ``keys``, and with the tombstone of the key "removed"."""
    value = kind()
    for key in (*keys, "removed"):
        add(value, key)
    value.apply(value.remove(A, "removed"))
    return value


@maps
def test_map_reads_like_a_dict(kind: Any) -> None:
    value, plain = build(kind, "ab", "c"), {"ab": b"1", "c": b""}
    add(value, "c", b"")
    assert isinstance(value, Mapping)
    assert dict(value) == {**value} == value == plain
    assert value != plain | {"c": b"other"}
    assert (value.keys(), value.items()) == (plain.keys(), plain.items())
    assert sorted(value.values()) == [b"", b"1"]
    assert len(value) == len(value.copy()) == len(value.items()) == 2
    assert (value.get("removed"), value.get("removed", 5), value.get("c", 5)) == (None, 5, b"")
    assert value.get(key="absent", default=5) == 5
    assert 5 not in value


@maps
def test_items_is_a_reusable_view_that_also_supports_next(kind: Any) -> None:
    items = build(kind, "a", "b").items()
    both = list(items)
    assert list(items) == both
    assert [next(items), *items] == both
    assert next(items, None) is None


def test_set_reads_like_a_frozenset() -> None:
    value = build(OrSet, "a", "b")
    assert isinstance(value, AbstractSet)
    assert {"a", "b"} == value == frozenset("ab") != build(OrSet, "a")
    assert {"a"} < value <= build(OrSet, "a", "b", "c")
    results = [value & {"b", "c"}, value | {"c"}, value - {"a"}, {"a", "c"} - value, value ^ {"a"}]
    assert results == [{"b"}, {"a", "b", "c"}, {"b"}, {"c"}, {"b"}]
    assert {type(each) for each in results} == {frozenset}


@collections
def test_two_crdts_still_compare_their_history_and_are_unhashable(kind: Any) -> None:
    assert build(kind) == build(kind) != kind()
    assert all(kind() != other() for other in (LwwMap, OrMap, OrSet) if other is not kind)
    with pytest.raises(TypeError):
        hash(kind())


@pytest.mark.parametrize(
    ("kind", "view"),
    [(OrSet, "__iter__")]
    + [(kind, view) for kind in (LwwMap, OrMap) for view in ("keys", "values", "items")],
)
def test_iteration_skips_removed_keys_and_survives_added_ones(kind: Any, view: str) -> None:
    value, steps = build(kind, "a", "b", "c"), 0
    for _ in getattr(value, view)():
        steps += 1
        for key in "abc":
            value.apply(value.remove(A, key))
        add(value, f"new {steps}")
    assert (steps, list(value)) == (1, ["new 1"])


def test_length_of_a_fragment_follows_its_compaction() -> None:
    own = build(LwwMap, "a", "b")
    whole = own.copy()
    for key in ("a", "removed"):
        add(whole, key, origin=B)
    own.settle(whole, A.peer, own.copy())
    assert (len(own), len(whole)) == (1, 3)
