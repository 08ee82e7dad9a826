"""Tests of `Fetch`: only missing nodes are requested, and only signed data is accepted."""

from collections.abc import Iterable

import pytest

from meshnet.core.gossip.state.codec import (
    Entries,
    InnerNode,
    PackedEntries,
    WireNode,
    pack_nodes,
    parse_nodes,
)
from meshnet.core.gossip.state.digests import pack_entries
from meshnet.core.gossip.state.fragments import MAX_KEY_BYTES, Head, parse_head, sign_fragment
from meshnet.core.gossip.state.merkle import EMPTY, Leaf, MerkleTree, Path, hash_key
from meshnet.core.gossip.sync.tree_fetch import ASSEMBLY_BATCH_NODES, Fetch, InvalidFragmentError
from meshnet.wire.cursor import MalformedError
from support.records import TOPOLOGY, signed
from support.samples import ALICE, NETWORK_ID

OLD = MerkleTree.from_entries((b"key %d" % number, b"value %d" % number) for number in range(2000))
CHANGED = OLD.updated([(b"key 77", b"another"), (b"key 78", None), (b"one more", b"")])


def sign_head(tree: MerkleTree, sequence: int = 1) -> Head:
    return sign_fragment(ALICE, NETWORK_ID, TOPOLOGY, tree, incarnation=1, sequence=sequence).head


def forge_head(root: bytes, size_bytes: int) -> Head:
    """Sign a head with an arbitrary root and size, as a malicious writer could."""
    numbers = (1).to_bytes(8, "big") + (1).to_bytes(8, "big")
    body = ALICE.public_key + numbers + size_bytes.to_bytes(4, "big") + root
    return parse_head(signed(ALICE, body))


def build_response(
    tree: MerkleTree, paths: Iterable[Path], *, is_bulk: bool = False
) -> list[tuple[Path, WireNode]]:
    nodes = pack_nodes(
        None, tree.digest, [(path, tree.node_at(path)) for path in paths], is_bulk=is_bulk
    )
    return list(parse_nodes(nodes).nodes)


def run(fetch: Fetch, tree: MerkleTree, *, is_bulk: bool = False) -> list[Path]:
    """Run the fetch to completion and return the requested paths."""
    requested: list[Path] = []
    while not fetch.finished:
        nodes = build_response(tree, fetch.next_paths(), is_bulk=is_bulk)
        requested += [path for path, _ in nodes]
        fetch.add_nodes(nodes)
    return requested


@pytest.mark.parametrize(
    "tree", [EMPTY, MerkleTree.from_entries([(b"a", b"b")]), OLD], ids=["none", "one", "many"]
)
def test_fragment_is_fetched_completely(tree: MerkleTree) -> None:
    fetch = Fetch(sign_head(tree), EMPTY)
    run(fetch, tree)
    assert fetch.result().head == sign_head(tree)
    assert dict(fetch.result().tree) == dict(tree)


@pytest.mark.parametrize("tree", [EMPTY, MerkleTree.from_entries([(b"a", b"b")]), OLD, CHANGED])
@pytest.mark.parametrize("base", [EMPTY, OLD])
def test_bulk_fetch_yields_the_same_tree_with_no_more_requests(tree, base):
    plain, bulk = Fetch(sign_head(tree), base), Fetch(sign_head(tree), base)
    assert len(run(bulk, tree, is_bulk=True)) <= len(run(plain, tree))
    assert list(bulk.result().tree) == list(tree)


def test_only_changed_nodes_are_requested_and_the_rest_is_shared() -> None:
    fetch = Fetch(sign_head(CHANGED), OLD)
    requested = run(fetch, CHANGED)
    assert len(requested) <= 1 + 3 * 3
    result = fetch.result().tree
    assert result.digest == CHANGED.digest
    for path in "0123456789abcdef":
        mine, old = result.node_at(path), OLD.node_at(path)
        assert mine is not None
        assert (mine is old) == (old is not None and mine.digest == old.digest)


def test_stored_tree_needs_no_requests() -> None:
    fetch = Fetch(sign_head(OLD), OLD)
    assert fetch.finished
    assert fetch.result().tree.root is OLD.root
    assert Fetch(sign_head(EMPTY), OLD).result().tree.digest == EMPTY.digest


def test_retargeting_retains_buffered_nodes() -> None:
    fetch = Fetch(sign_head(OLD), EMPTY)
    for _ in range(3):
        fetch.add_nodes(build_response(OLD, fetch.next_paths()))
    assert not fetch.finished
    whole = len(run(Fetch(sign_head(CHANGED, 2), EMPTY), CHANGED))
    before = fetch.buffered_bytes
    fetch.retarget(sign_head(EMPTY.updated(OLD), 2))
    fetch.retarget(sign_head(CHANGED, 3))
    assert before - 2000 < fetch.buffered_bytes <= before, "all nodes but the root are retained"
    requested = run(fetch, CHANGED)
    assert 0 < len(requested) < whole - 60
    assert fetch.result().head.sequence == 3
    assert fetch.result().tree.digest == CHANGED.digest


def test_fetch_completes_while_the_writer_keeps_writing() -> None:
    tree = OLD
    fetch = Fetch(sign_head(tree), EMPTY)
    for number in range(1000):
        # The writer is always one version ahead.
        tree = tree.updated([(b"key %d" % (number % 2000), b"another %d" % number)])
        fetch.retarget(sign_head(tree, 2 + number))
        for _ in range(3):
            fetch.add_nodes(build_response(tree, fetch.next_paths()))
        if fetch.finished:
            break
    assert fetch.result().tree.digest == tree.digest
    assert number < 50


def test_buffered_nodes_of_older_heads_are_bounded() -> None:
    fetch = Fetch(sign_head(OLD), EMPTY)
    for number in range(20):
        tree = MerkleTree.from_entries((b"%d of %d" % (n, number), bytes(100)) for n in range(500))
        fetch.retarget(sign_head(tree, 2 + number))
        run(fetch, tree)
        assert fetch.buffered_bytes < 4 * OLD.size_bytes
    small = MerkleTree.from_entries([(b"key", b"value")])
    fetch.retarget(sign_head(small, 30))
    run(fetch, small)
    assert fetch.buffered_bytes < 1000


def test_retargeting_to_the_stored_tree_finishes_the_fetch() -> None:
    fetch = Fetch(sign_head(CHANGED), OLD)
    assert fetch.next_paths() == ("",)
    fetch.retarget(sign_head(OLD, 2))
    assert fetch.finished
    assert fetch.result().tree.root is OLD.root


def test_nodes_that_are_no_longer_missing_are_ignored() -> None:
    fetch = Fetch(sign_head(OLD), OLD)
    fetch.add_nodes([("", Entries(((b"anything", b""),)))])
    assert fetch.finished


def test_late_response_for_an_earlier_head_with_same_root_is_tolerated_once() -> None:
    fetch = Fetch(sign_head(OLD), EMPTY)
    fetch.add_nodes(build_response(OLD, fetch.next_paths()))
    late = build_response(OLD, fetch.next_paths())
    other = MerkleTree.from_entries((b"%d" % number, bytes(100)) for number in range(2000))
    fetch.retarget(sign_head(other, 2))
    fetch.add_nodes(build_response(other, fetch.next_paths()))
    fetch.retarget(sign_head(OLD, 3))
    fetch.add_nodes(late)
    assert fetch.next_paths() == ("",)
    with pytest.raises(MalformedError, match="requested"):
        fetch.add_nodes(late)


def test_partial_response_is_accepted() -> None:
    fetch = Fetch(sign_head(OLD), EMPTY)
    while not fetch.finished:
        fetch.add_nodes(build_response(OLD, fetch.next_paths())[:1])
    assert fetch.result().tree.digest == OLD.digest


def test_received_bytes_are_accounted() -> None:
    fetch = Fetch(sign_head(OLD), EMPTY)
    assert fetch.buffered_bytes == 0
    run(fetch, OLD)
    assert OLD.size_bytes < fetch.buffered_bytes < 2 * OLD.size_bytes


# Protocol violations by the sender.


def test_forged_nodes_are_rejected() -> None:
    [(path, root)] = build_response(OLD, [""])
    assert isinstance(root, InnerNode)
    for forged in (
        InnerNode((None, *root.children[1:])),
        InnerNode((root.children[1], root.children[0], *root.children[2:])),
        Entries(()),
        Entries(tuple(OLD.updated([(b"key 1", b"")]))),
    ):
        fetch = Fetch(sign_head(OLD), EMPTY)
        with pytest.raises(MalformedError, match="digest"):
            fetch.add_nodes([(path, forged)])
        assert fetch.next_paths() == ("",), "the root is still missing"


def test_entries_under_the_wrong_path_are_rejected() -> None:
    fetch = Fetch(sign_head(OLD), EMPTY)
    fetch.add_nodes(build_response(OLD, [""]))
    for path in ("0", "1"):
        entries = tuple((key, value) for key, value in OLD if hash_key(key)[0] == path)
        with pytest.raises(MalformedError, match="path"):
            fetch.add_nodes([("2", Entries(entries))])


def test_duplicate_entry_is_rejected() -> None:
    tree = MerkleTree.from_entries([(b"key", b"1")])
    for values in ((b"1", b"1"), (b"1", b"2")):
        with pytest.raises(MalformedError, match="duplicate"):
            Fetch(sign_head(tree), EMPTY).add_nodes(
                [("", Entries(tuple((b"key", value) for value in values)))]
            )


FEW = list(MerkleTree.from_entries((b"%d" % number, b"value") for number in range(5)))
# A writer can sign these trees, but no peer may store them in one packed node.
TOO_LARGE = list(MerkleTree.from_entries((b"%d" % number, b"") for number in range(130)))
LONG_KEY = list(MerkleTree.from_entries([(bytes(MAX_KEY_BYTES + 1), b""), (b"", b"")]))
INVALID_PACKED = {
    "wrong count": (FEW, 4, pack_entries(FEW)),
    "no entry": ([], 0, b""),
    "one entry": (FEW[:1], 1, pack_entries(FEW[:1])),
    "out of order": (FEW, 5, pack_entries(FEW[::-1])),
    "repeated entry": (FEW, 6, pack_entries([*FEW, FEW[-1]])),
    "missing entry": (FEW, 4, pack_entries(FEW[1:])),
    "other value": (FEW, 5, pack_entries(FEW)[:-1] + b"!"),
    "truncated value": (FEW, 5, pack_entries(FEW)[:-1]),
    "truncated length": (FEW, 6, pack_entries(FEW) + b"\0"),
    "too large": (TOO_LARGE, 130, pack_entries(TOO_LARGE)),
    "long key": (LONG_KEY, 2, pack_entries(LONG_KEY)),
}


@pytest.mark.parametrize("case", INVALID_PACKED)
def test_invalid_packed_subtree_is_rejected(case):
    signed_entries, count, raw = INVALID_PACKED[case]
    fetch = Fetch(sign_head(MerkleTree.from_entries(signed_entries or FEW)), EMPTY)
    with pytest.raises(MalformedError):
        fetch.add_nodes([("", PackedEntries(count, raw))])
    assert (fetch.next_paths(), fetch.buffered_bytes) == (("",), 0)


def test_packed_subtree_under_the_wrong_path_is_rejected():
    """Its digest can match, because the digest does not cover the digits above the node."""
    entries = [entry for entry in OLD if hash_key(entry[0]).startswith("1a")]
    misplaced = OLD.node_at("1a")
    nodes = chain(misplaced.digest, "2a", 2)
    fetch = Fetch(forge_head(nodes[0][1].digest, misplaced.size_bytes), EMPTY)
    fetch.add_nodes(nodes)
    with pytest.raises(MalformedError, match="path"):
        fetch.add_nodes([("2a", PackedEntries(len(entries), pack_entries(entries)))])


# Invalid fragments signed by the writer.


@pytest.mark.parametrize("difference", [-1, 1])
def test_wrong_size_makes_a_fragment_invalid(difference: int) -> None:
    fetch = Fetch(forge_head(OLD.digest, OLD.size_bytes + difference), EMPTY)

    def fetched() -> MerkleTree:
        run(fetch, OLD)
        return fetch.result().tree

    with pytest.raises(InvalidFragmentError):
        fetched()


def test_entries_beyond_the_declared_size_are_not_buffered() -> None:
    fetch = Fetch(forge_head(OLD.digest, OLD.size_bytes // 2), EMPTY)
    with pytest.raises(InvalidFragmentError, match=r"more nodes|exceed"):
        run(fetch, OLD)
    assert fetch.buffered_bytes < 2 * OLD.size_bytes


def chain(below: bytes, key_hash: str, levels: int) -> list[tuple[Path, InnerNode]]:
    """Build a chain of single-child nodes from the root down to the digest ``below``."""
    nodes: list[tuple[Path, InnerNode]] = []
    for depth in reversed(range(levels)):
        digit = int(key_hash[depth], 16)
        node = InnerNode(tuple(below if number == digit else None for number in range(16)))
        nodes.append((key_hash[:depth], node))
        below = node.digest
    return nodes[::-1]


@pytest.mark.parametrize("levels", [1, 5])
def test_non_canonical_tree_is_invalid(levels: int) -> None:
    leaf = Leaf(b"key", b"value")
    nodes = chain(leaf.digest, leaf.key_hash, levels)
    fetch = Fetch(forge_head(nodes[0][1].digest, leaf.size_bytes), EMPTY)
    fetch.add_nodes(nodes)
    fetch.add_nodes([(leaf.key_hash[:levels], Entries(((b"key", b"value"),)))])
    assert fetch.finished
    with pytest.raises(InvalidFragmentError, match="shape"):
        fetch.result()


def test_childless_inner_node_is_invalid() -> None:
    childless = InnerNode((None,) * 16)
    fetch = Fetch(forge_head(childless.digest, 0), EMPTY)
    fetch.add_nodes([("", childless)])
    with pytest.raises(InvalidFragmentError, match="shape"):
        fetch.result()


def test_tree_deeper_than_the_key_hash_is_invalid() -> None:
    key_hash = "a" * 65
    nodes = chain(bytes(range(32)), key_hash, 65)
    fetch = Fetch(forge_head(nodes[0][1].digest, 2**20), EMPTY)
    fetch.add_nodes(nodes[:-1])
    assert fetch.next_paths() == (key_hash[:64],)
    with pytest.raises(InvalidFragmentError, match="nodes"):
        fetch.add_nodes(nodes[-1:])


def test_unbounded_inner_nodes_are_invalid() -> None:
    # All subtrees of one level are identical, so this tree is cheap to sign.
    levels = [InnerNode((bytes(range(32)),) * 16)]
    for _ in range(10):
        levels.append(InnerNode((levels[-1].digest,) * 16))
    levels.reverse()
    fetch = Fetch(forge_head(levels[0].digest, 64_000), EMPTY)
    delivered: list[Path] = []

    def deliver_all() -> None:
        while paths := fetch.next_paths():
            delivered.extend(paths)
            fetch.add_nodes([(path, levels[len(path)]) for path in paths])

    with pytest.raises(InvalidFragmentError, match="nodes"):
        deliver_all()
    assert len(delivered) < 2 * 1000 + 64 + 64


def test_tree_is_assembled_incrementally() -> None:
    # Subtrees above 2048 bytes with several entries are sent as inner nodes.
    large = MerkleTree.from_entries((b"key %d" % number, bytes(2000)) for number in range(2000))
    fetch = Fetch(sign_head(large), EMPTY)
    run(fetch, large)
    steps = 1
    while not fetch.assemble():
        steps += 1
    inner_nodes = sum(isinstance(node, InnerNode) for node in fetch._nodes.values())
    assert steps > inner_nodes / ASSEMBLY_BATCH_NODES >= 2
    assert dict(fetch.result().tree) == dict(large)
    # A newer head restarts the assembly.
    fetch = Fetch(sign_head(OLD), EMPTY)
    run(fetch, OLD)
    fetch.assemble(limit=3)
    fetch.retarget(sign_head(CHANGED, 2))
    run(fetch, CHANGED)
    while not fetch.assemble(limit=3):
        pass
    assert fetch.result().tree.digest == CHANGED.digest
