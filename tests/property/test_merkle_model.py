"""Tests that `MerkleTree` behaves like a dict whose digest depends only on its content."""

import random

from hypothesis import given
from hypothesis import strategies as st

from meshnet.core.gossip.state.merkle import (
    EMPTY,
    Change,
    Inner,
    Leaf,
    MerkleTree,
    Node,
    hash_key,
    iter_leaves,
)

KEYS = st.integers(0, 60).map(lambda number: b"%d" % number)
CHANGES = st.lists(st.tuples(KEYS, st.none() | st.sampled_from([b"", b"x", b"y" * 40])))
BATCHES = st.lists(CHANGES, max_size=8)


def apply(model: dict[bytes, bytes], changes: list[Change]) -> None:
    for key, value in changes:
        if value is None:
            model.pop(key, None)
        else:
            model[key] = value


def check(node: Node | None, path: str) -> None:
    """Assert that each leaf is at its key hash's path and each inner node's totals are correct."""
    if isinstance(node, Inner):
        leaves = list(iter_leaves(node))
        assert node.count == len(leaves) >= 2
        assert node.size_bytes == sum(leaf.size_bytes for leaf in leaves)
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
        assert all(tree.get(key) == model.get(key) for key in previous | model | dict(changes))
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
