"""Tests of `MerkleTree`: canonical shape, digests and structural sharing."""

import pytest

from meshnet.core.gossip.state.merkle import (
    EMPTY,
    EMPTY_DIGEST,
    ENTRY_BYTES,
    SHARED_VALUE_BYTES,
    Inner,
    Leaf,
    MerkleTree,
    Node,
    build_subtree,
    hash_key,
    iter_entries,
)
from meshnet.wire.crypto import blake2b

ENTRIES = [(b"key %d" % number, b"value %d" % number) for number in range(1000)]
TREE = MerkleTree.from_entries(ENTRIES)


def find_colliding_keys(digits: int) -> tuple[bytes, bytes]:
    """Return two keys whose hashes share at least ``digits`` leading digits."""
    seen: dict[str, bytes] = {}
    for number in range(100_000):
        key = b"%d" % number
        other = seen.setdefault(hash_key(key)[:digits], key)
        if other != key:
            return other, key
    raise AssertionError("no colliding keys found")


def inner_nodes(node: Node | None) -> set[int]:
    """Return the object IDs of all inner nodes."""
    if not isinstance(node, Inner):
        return set()
    return {id(node)}.union(*(inner_nodes(child) for child in node.children))


def test_empty_tree_has_the_zero_digest() -> None:
    assert (EMPTY.digest, len(EMPTY), EMPTY.size_bytes, list(EMPTY)) == (bytes(32), 0, 0, [])
    assert bytes(32) == EMPTY_DIGEST
    assert MerkleTree.from_entries([]) is EMPTY
    assert EMPTY.get(b"") is None
    assert EMPTY.node_at("") is None


def test_digests_match_the_specification() -> None:
    # wire.md section 6.2.
    leaf = blake2b(b"\0\3key" + b"value", b"meshnet-leaf")
    assert MerkleTree.from_entries([(b"key", b"value")]).digest == leaf
    one, other = sorted((b"key", b"other"), key=hash_key)
    children = [blake2b(b"\0" + bytes((len(key),)) + key, b"meshnet-leaf") for key in (one, other)]
    digits = [int(hash_key(key)[0], 16) for key in (one, other)]
    assert digits[0] != digits[1]
    bitmap = sum(1 << digit for digit in digits).to_bytes(2, "big")
    both = blake2b(bitmap + b"".join(children), b"meshnet-inner")
    assert MerkleTree.from_entries([(one, b""), (other, b"")]).digest == both


def test_leaf_digest_separates_key_from_value() -> None:
    assert Leaf(b"ab", b"c").digest != Leaf(b"a", b"bc").digest


def test_size_counts_entries_keys_and_values() -> None:
    assert (
        MerkleTree.from_entries([(b"key", b"value"), (b"", b"")]).size_bytes == 2 * ENTRY_BYTES + 8
    )
    grown = TREE.updated([(b"key 1", b"longer than before")])
    assert grown.size_bytes - TREE.size_bytes == len(b"longer than before") - len(b"value 1")


@pytest.mark.parametrize(
    "changes",
    [
        [],
        [(b"no such key", None)],
        [(b"key 1", b"value 1")],
        ENTRIES,
        [(b"key 1", None), (b"key 1", b"value 1")],
    ],
    ids=["empty", "delete absent", "same value", "all unchanged", "delete and restore"],
)
def test_no_op_update_returns_the_same_tree(
    changes: list[tuple[bytes, bytes | None]],
) -> None:
    assert TREE.updated(changes) is TREE


def test_last_change_to_a_key_wins() -> None:
    tree = EMPTY.updated([(b"key", b"1"), (b"other", b""), (b"key", None), (b"key", b"2")])
    assert dict(tree) == {b"key": b"2", b"other": b""}


def test_update_copies_only_one_path_from_the_root() -> None:
    changed = TREE.updated([(b"key 500", b"another")])
    new = inner_nodes(changed.root) - inner_nodes(TREE.root)
    depth = 0
    while isinstance(TREE.node_at(hash_key(b"key 500")[:depth]), Inner):
        depth += 1
    assert len(new) == depth <= 6
    assert dict(TREE) == dict(ENTRIES), "the old tree must be unchanged"


def test_insert_then_delete_restores_the_digest() -> None:
    near, far = find_colliding_keys(3)
    tree = TREE.updated([(near, b"")])
    again = tree.updated([(far, b"")]).updated([(far, None)])
    assert again.digest == tree.digest
    assert len(inner_nodes(again.root)) == len(inner_nodes(tree.root))


def test_keys_with_a_common_hash_prefix_are_stored_deeper() -> None:
    near, far = find_colliding_keys(3)
    tree = MerkleTree.from_entries([(near, b"n"), (far, b"f")])
    common = hash_key(near)[:3]
    assert (tree.get(near), tree.get(far)) == (b"n", b"f")
    for depth in range(4):
        assert {key for key, _ in iter_entries(tree.node_at(common[:depth]))} == {near, far}
    assert tree.node_at(f"{int(common[0], 16) ^ 1:x}") is None
    assert isinstance(tree.updated([(far, None)]).root, Leaf), "a single entry is the root"


def test_node_is_found_by_key_hash_prefix() -> None:
    assert TREE.node_at("") is TREE.root
    for path in ("0", "f", "3a", "123", hash_key(b"key 7"), hash_key(b"key 7")[:30]):
        below = {key for key, _ in ENTRIES if hash_key(key).startswith(path)}
        assert {key for key, _ in iter_entries(TREE.node_at(path))} == below


def test_single_entry_is_found_only_by_prefixes_of_its_key_hash() -> None:
    tree = MerkleTree.from_entries([(b"key", b"value")])
    key_hash = hash_key(b"key")
    assert {tree.node_at(key_hash[:length]) for length in range(65)} == {tree.root}
    wrong = key_hash[:5] + f"{int(key_hash[5], 16) ^ 1:x}"
    assert tree.node_at(wrong) is None


def test_entries_are_iterated_in_key_hash_order() -> None:
    assert [key for key, _ in TREE] == sorted((key for key, _ in ENTRIES), key=hash_key)


def test_diff_yields_only_the_changed_entries() -> None:
    changed = TREE.updated([(b"key 3", b"new"), (b"key 4", None), (b"another", b"one")])
    assert sorted(changed.changes_since(TREE)) == [
        (b"another", None, b"one"),
        (b"key 3", b"value 3", b"new"),
        (b"key 4", b"value 4", None),
    ]
    assert list(changed.changes_since(changed)) == []
    # Trees without shared nodes are compared by digest.
    assert len(list(changed.changes_since(MerkleTree.from_entries(ENTRIES)))) == 3


def test_built_subtree_equals_updated_tree() -> None:
    built = build_subtree({hash_key(entry[0]): entry for entry in ENTRIES}, 0)
    assert built is not None
    assert built.digest == TREE.digest


def test_only_small_leaves_are_interned() -> None:
    """Thousands of peer records contain an identical entry for a link to the same peer."""
    one, other = (
        MerkleTree.from_entries([(b"link", b"\0")]),
        MerkleTree.from_entries([(b"link", b"\0")]),
    )
    assert one.root is other.root
    large = bytes(SHARED_VALUE_BYTES + 1)
    assert (
        MerkleTree.from_entries([(b"key", large)]).root
        is not MerkleTree.from_entries([(b"key", large)]).root
    )
    assert MerkleTree.from_entries([(b"key", large)]).digest == Leaf(b"key", large).digest
