"""A persistent Merkle tree that maps bytes to bytes (wire.md section 6.2).

A writer signs the root digest, and any peer with the tree can prove any part of it. Entries are
positioned by key hash, so equal content has the same shape regardless of history, and an attacker
cannot choose keys that make the tree deep. An update copies only one path from the root, so it
costs O(log n) and old versions are cheap to retain for computing deltas.

A tree in key order would have a shape that depends on its history or on exploitable split rules.
The trade-off is that range queries are impossible. An entry takes about 370 bytes of memory in
addition to its key and value.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import compress

from meshnet.wire.crypto import HASH_BYTES, blake2b

# From wire.md section 6.2.
FANOUT = 16
ENTRY_BYTES = 64
"""Overhead charged per entry in addition to its key and value, because small entries use memory."""

EMPTY_DIGEST = bytes(HASH_BYTES)

# The entry for a link to a peer is identical in the records of all its neighbours. Leaves of such
# small entries are interned, in a cache sized for a mesh of thousands of peers.
SHARED_VALUE_BYTES = 8
MAX_SHARED_LEAVES = 8192
# The same keys are looked up repeatedly: the links to this peer's neighbours, in every record.
MAX_CACHED_KEY_HASHES = 1024
_DIGITS = {f"{number:x}": number for number in range(FANOUT)}
_BITS = tuple(1 << number for number in range(FANOUT))

Entry = tuple[bytes, bytes]
"""A key and its value."""
Change = tuple[bytes, bytes | None]
"""A key and its new value, which is None for a deleted entry."""
Difference = tuple[bytes, bytes | None, bytes | None]
"""A key, its old value and its new value, with None for an absent value."""
Path = str
"""A node's position: the hexadecimal prefix shared by the key hashes of all entries below it."""


class Leaf:
    """A Merkle leaf with one entry. Use `create_leaf` to create leaves in bulk.

    The key hash is computed on demand, because storing it would take half of the memory.
    """

    __slots__ = ("digest", "key", "size_bytes", "value")

    count = 1

    def __init__(self, key: bytes, value: bytes) -> None:
        self.key = key
        self.value = value
        self.size_bytes = ENTRY_BYTES + len(key) + len(value)
        self.digest = blake2b(len(key).to_bytes(2, "big") + key + value, b"meshnet-leaf")

    @property
    def key_hash(self) -> str:
        return hash_key(self.key)


class Inner:
    """An inner Merkle node with two or more entries, indexed by the next digit of the key hash."""

    __slots__ = ("children", "count", "digest", "size_bytes")
    count: int
    digest: bytes
    size_bytes: int

    def __init__(self, children: Sequence[Node | None]) -> None:
        # A sparse array would save 0.5 KiB per peer record, but cost a popcount at each level.
        self.children = tuple(children)
        count = size_bytes = 0
        digests = []
        for child in filter(None, children):
            digests.append(child.digest)
            count += child.count
            size_bytes += child.size_bytes
        self.count, self.size_bytes = count, size_bytes
        self.digest = compute_inner_digest(compute_bitmap(children), digests)


Node = Leaf | Inner


def create_leaf(key: bytes, value: bytes) -> Leaf:
    """Return a Merkle leaf for a key-value entry, shared with other trees if the value is small."""
    return _shared_leaf(key, value) if len(value) <= SHARED_VALUE_BYTES else Leaf(key, value)


_shared_leaf = functools.lru_cache(MAX_SHARED_LEAVES)(Leaf)


def get_entry_size(entry: Entry) -> int:
    """Return the number of bytes that a Merkle tree entry counts towards size limits."""
    return ENTRY_BYTES + len(entry[0]) + len(entry[1])


@functools.lru_cache(MAX_CACHED_KEY_HASHES)
def hash_key(key: bytes) -> str:
    """Return the hexadecimal hash of ``key``, which determines its position in the Merkle tree."""
    return blake2b(key, b"meshnet-spot").hex()


def compute_bitmap(children: Sequence[object]) -> int:
    """Return the positions of an inner node's present children as bits."""
    return sum(compress(_BITS, children))


def compute_inner_digest(bitmap: int, digests: Iterable[bytes]) -> bytes:
    """Hash an inner Merkle node from its children's ``digests`` and their position ``bitmap``."""
    return blake2b(bitmap.to_bytes(2, "big") + b"".join(digests), b"meshnet-inner")


class MerkleTree:
    """An immutable map of bytes to bytes, stored as a Merkle tree."""

    __slots__ = ("root",)

    def __init__(self, root: Node | None = None) -> None:
        self.root = root

    @classmethod
    def from_entries(cls, entries: Iterable[Entry]) -> MerkleTree:
        return EMPTY.updated(entries)

    @property
    def digest(self) -> bytes:
        return EMPTY_DIGEST if self.root is None else self.root.digest

    @property
    def size_bytes(self) -> int:
        """The total size of the Merkle tree's keys and values, plus a fixed overhead per entry."""
        return 0 if self.root is None else self.root.size_bytes

    def __len__(self) -> int:
        return 0 if self.root is None else self.root.count

    def __iter__(self) -> Iterator[Entry]:
        """Iterate over all key-value entries of the Merkle tree in key-hash order."""
        return ((leaf.key, leaf.value) for leaf in iter_leaves(self.root))

    def get(self, key: bytes) -> bytes | None:
        node, key_hash, depth = self.root, hash_key(key), 0
        while isinstance(node, Inner):
            node = node.children[_DIGITS[key_hash[depth]]]
            depth += 1
        return node.value if node is not None and node.key == key else None

    def updated(self, changes: Iterable[Change]) -> MerkleTree:
        """Return a new Merkle tree with ``changes`` applied. The last change to a key wins."""
        batch = dict(changes)
        if not batch:
            return self
        hashed = [
            (hash_key(key), create_leaf(key, value) if value is not None else None)
            for key, value in batch.items()
        ]
        root = _updated(self.root, 0, hashed)
        return self if root is self.root else MerkleTree(root)

    def replaced(self, content: Iterable[Change]) -> MerkleTree:
        """Return a tree with only ``content``, which reuses this one's unchanged nodes."""
        changes = dict(content)
        if len(self) > 2 * len(changes):  # The work must be linear in the size of the input.
            return EMPTY.updated(changes.items())
        for leaf in iter_leaves(self.root):
            if changes.setdefault(leaf.key, None) == leaf.value:
                del changes[leaf.key]
        return self.updated(changes.items())

    def node_at(self, path: Path) -> Node | None:
        """Return the Merkle node that contains all entries whose key hashes start with ``path``."""
        node = self.root
        for depth, digit in enumerate(path):
            if not isinstance(node, Inner):
                below = node is not None and node.key_hash.startswith(path[depth:], depth)
                return node if below else None
            node = node.children[_DIGITS[digit]]
        return node

    def changes_since(self, old: MerkleTree) -> Iterator[Difference]:
        """Yield the changes from ``old`` to this Merkle tree, in time linear in their number."""
        return _differences(old.root, self.root)


EMPTY = MerkleTree()


def build_subtree(leaves: Mapping[str, Leaf], depth: int) -> Node | None:
    """Build a Merkle subtree from leaves whose key hashes share their first ``depth`` digits."""
    return _build(list(leaves.items()), depth)


def iter_leaves(node: Node | None) -> Iterator[Leaf]:
    """Yield all Merkle tree leaves below ``node`` in key-hash order."""
    below = [node] if node is not None else []
    while below:
        node = below.pop()
        if isinstance(node, Leaf):
            yield node
        else:
            below += filter(None, node.children[::-1])


def _build(leaves: Sequence[tuple[str, Leaf]], depth: int) -> Node | None:
    if len(leaves) < 2:
        return leaves[0][1] if leaves else None
    groups: dict[int, list[tuple[str, Leaf]]] = {}
    for item in leaves:
        groups.setdefault(_DIGITS[item[0][depth]], []).append(item)
    children: list[Node | None] = [None] * FANOUT
    for number, group in groups.items():
        children[number] = _build(group, depth + 1) if len(group) > 1 else group[0][1]
    return Inner(children)


def _updated(
    node: Node | None, depth: int, changes: Sequence[tuple[str, Leaf | None]]
) -> Node | None:
    """Return a Merkle node with ``changes`` to distinct keys applied, or itself if unchanged."""
    if isinstance(node, Inner):
        groups: dict[int, list[tuple[str, Leaf | None]]] = {}
        for change in changes:
            groups.setdefault(_DIGITS[change[0][depth]], []).append(change)
        children = list(node.children)
        for number, group in groups.items():
            children[number] = _updated(children[number], depth + 1, group)
        if tuple(children) == node.children:
            return node
        present = list(filter(None, children))
        if len(present) < 2 and (not present or isinstance(present[0], Leaf)):
            return present[0] if present else None
        return Inner(children)
    if node is None and len(changes) == 1:
        return changes[0][1]
    leaves = dict(changes)
    if node is not None:
        successor = leaves.get(node_hash := node.key_hash, node)
        if successor is not None and successor.digest == node.digest:
            leaves[node_hash] = node
    return _build([(key_hash, leaf) for key_hash, leaf in leaves.items() if leaf], depth)


def _differences(old: Node | None, new: Node | None) -> Iterator[Difference]:
    if old is new or (old is not None and new is not None and old.digest == new.digest):
        return
    if isinstance(old, Inner) and isinstance(new, Inner):
        for old_child, new_child in zip(old.children, new.children, strict=True):
            if old_child is new_child:
                continue
            if old_child is None and isinstance(new_child, Leaf):
                yield new_child.key, None, new_child.value
            else:
                yield from _differences(old_child, new_child)
        return
    if isinstance(old, Inner):
        # One entry at most has replaced many, so compare in the other direction.
        yield from ((key, before, now) for key, now, before in _differences(new, old))
        return
    for leaf in iter_leaves(new):
        if old is None or old.key != leaf.key:
            yield leaf.key, None, leaf.value
        else:
            if old.value != leaf.value:
                yield leaf.key, old.value, leaf.value
            old = None
    if old is not None:
        yield old.key, old.value, None
