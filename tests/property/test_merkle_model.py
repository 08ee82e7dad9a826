"""Tests that `MerkleTree` behaves like a dict whose digest depends only on its content."""

import copy
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.core.gossip.state import merkle
from meshnet.core.gossip.state.merkle import (
    EMPTY,
    Change,
    DeferredTree,
    Inner,
    Leaf,
    MerkleTree,
    Node,
    Packed,
    get_entry_size,
    hash_key,
    iter_entries,
)

KEYS = st.integers(0, 60).map(lambda number: b"%d" % number)
CHANGES = st.lists(st.tuples(KEYS, st.none() | st.sampled_from([b"", b"x", b"y" * 40])))
BATCHES = st.lists(CHANGES, max_size=8)


@pytest.fixture(autouse=True, scope="module", params=[None, 400, 8192])
def packing(request):
    """Run each law without packed subtrees, with small ones, and with a packed root."""
    with pytest.MonkeyPatch.context() as patch:
        if request.param is not None:
            patch.setattr(merkle, "MIN_BULK_CHANGES", 4)
            patch.setattr(merkle, "MAX_PACKED_BYTES", request.param)
        yield


def apply(model: dict[bytes, bytes], changes: list[Change]) -> None:
    for key, value in changes:
        if value is None:
            model.pop(key, None)
        else:
            model[key] = value


def check(node: Node | None, path: str) -> None:
    """Assert that each leaf is at its key hash's path and each inner node's totals are correct."""
    if isinstance(node, Packed):
        unpacked = copy.copy(node).unpack()
        assert (node.digest, node.count) == (unpacked.digest, unpacked.count)
        assert node.size_bytes == unpacked.size_bytes <= merkle.MAX_PACKED_BYTES
        assert list(iter_entries(node)) == list(iter_entries(unpacked))
        check(unpacked, path)
    elif isinstance(node, Inner):
        entries = list(iter_entries(node))
        assert node.count == len(entries) >= 2
        assert node.size_bytes == sum(map(get_entry_size, entries))
        for number, child in enumerate(node.children):
            check(child, path + f"{number:x}")
    elif isinstance(node, Leaf):
        assert node.key_hash == hash_key(node.key)
        assert node.key_hash.startswith(path)


@given(BATCHES)
def test_tree_behaves_like_a_dict(batches: list[list[Change]]) -> None:
    model: dict[bytes, bytes] = {}
    tree = EMPTY
    for changes in batches:
        before, previous = tree, dict(model)
        tree = tree.updated(changes)
        apply(model, changes)
        assert dict(tree) == model
        assert len(tree) == len(model)
        assert (tree is before) == (model == previous)
        assert dict(before) == previous, "trees must be immutable"
        check(tree.root, "")
        found = list(tree.changes_since(before))
        assert {key: (old, new) for key, old, new in found} == {
            key: (previous.get(key), model.get(key))
            for key in previous | model
            if previous.get(key) != model.get(key)
        }
        assert len({key for key, *_ in found}) == len(found)
        assert before.updated((key, new) for key, _, new in found).digest == tree.digest
        # A look-up unpacks nodes, so it gets a copy.
        copied = copy.deepcopy(tree)
        assert all(copied.get(key) == model.get(key) for key in previous | model | dict(changes))


@given(BATCHES, st.sets(st.integers(0, 8)))
def test_deferred_tree_equals_the_updated_one(batches, built_early):
    deferred, updated = [EMPTY], [EMPTY]
    for number, changes in enumerate(batches):
        deferred.append(DeferredTree(deferred[-1], dict(changes)))
        updated.append(updated[-1].updated(changes))
        assert deferred[-1].max_size_bytes >= updated[-1].size_bytes
        if number in built_early:
            for _ in deferred[-1].iter_build_steps() if number % 2 else ():
                pass
            assert deferred[-1].digest == updated[-1].digest
    for one, other in zip(deferred[::-1], updated[::-1], strict=True):
        assert (one.digest, one.max_size_bytes) == (other.digest, other.size_bytes)


@given(BATCHES, st.randoms(use_true_random=False))
def test_digest_is_independent_of_update_history(
    batches: list[list[Change]], shuffler: random.Random
) -> None:
    model: dict[bytes, bytes] = {}
    tree = EMPTY
    for changes in batches:
        tree = tree.updated(changes)
        apply(model, changes)
    entries = list(model.items())
    shuffler.shuffle(entries)
    assert MerkleTree.from_entries(entries).digest == tree.digest
    one_by_one = EMPTY
    for entry in entries:
        one_by_one = one_by_one.updated([entry])
    assert one_by_one.digest == tree.digest


@given(
    st.dictionaries(KEYS, st.binary(max_size=2), max_size=5),
    st.dictionaries(KEYS, st.binary(max_size=2), max_size=5),
)
def test_digests_are_equal_only_for_equal_content(
    one: dict[bytes, bytes], other: dict[bytes, bytes]
) -> None:
    digests = (
        MerkleTree.from_entries(one.items()).digest,
        MerkleTree.from_entries(other.items()).digest,
    )
    assert (digests[0] == digests[1]) == (one == other)


@given(CHANGES, CHANGES, st.booleans())
def test_replaced_content_equals_a_new_tree(first, second, is_similar):
    old = EMPTY.updated(first)
    content = first + second if is_similar else second
    new = old.replaced(content)
    assert new.digest == EMPTY.updated(content).digest
    check(new.root, "")
    if new.digest == old.digest:
        assert new.root is old.root
