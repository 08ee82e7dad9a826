"""Tests of the gossip codec: round trips, limits and malformed input."""

from collections.abc import Callable

import pytest

from meshnet.core.gossip.state.codec import (
    MAX_BODY_BYTES,
    MAX_CHANGES,
    MAX_INLINE_SUBTREE_BYTES,
    MAX_PATHS,
    Entries,
    InnerNode,
    TreeId,
    Want,
    pack_announcement,
    pack_delta,
    pack_index_entry,
    pack_nodes,
    pack_want,
    parse_delta,
    parse_index_entry,
    parse_nodes,
    parse_want,
    peek_delta_head,
)
from meshnet.core.gossip.state.fragments import (
    MAX_KEY_BYTES,
    MAX_VALUE_BYTES,
    Fragment,
    sign_fragment,
)
from meshnet.core.gossip.state.merkle import EMPTY, EMPTY_DIGEST, Inner, MerkleTree, Node, hash_key
from meshnet.wire.crypto import HASH_BYTES
from meshnet.wire.cursor import MalformedError
from support.records import TOPOLOGY
from support.samples import ALICE, BOB, NETWORK_ID

ROOT = bytes(range(32))
TREE_ID = (TOPOLOGY, ALICE.name)
BIG = MerkleTree.from_entries((b"key %d" % number, bytes(100)) for number in range(200))
SMALL = MerkleTree.from_entries((b"key %d" % number, b"value") for number in range(5))


def fragment(tree: MerkleTree = SMALL) -> Fragment:
    return sign_fragment(ALICE, NETWORK_ID, TOPOLOGY, tree, incarnation=1, sequence=1)


def round_trip(node: Node | None, path: str = "") -> Entries | InnerNode:
    nodes = parse_nodes(pack_nodes(TREE_ID, ROOT, [(path, node)]))
    assert (nodes.tree, nodes.root) == (TREE_ID, ROOT)
    [(at, parsed)] = nodes.nodes
    assert at == path
    return parsed


# Wants.


@pytest.mark.parametrize("tree", [None, TREE_ID], ids=["index", "fragment"])
@pytest.mark.parametrize("paths", [(), ("",), ("a", "ab", "abc", "0" * 64, "f" * 63)])
def test_want_round_trips(tree: TreeId, paths: tuple[str, ...]) -> None:
    want = Want(tree, ROOT, paths)
    assert parse_want(pack_want(want)) == want


def test_number_of_paths_per_want_is_limited() -> None:
    paths = tuple(f"{number:02x}" for number in range(MAX_PATHS + 1))
    parse_want(pack_want(Want(None, ROOT, paths[:-1])))
    with pytest.raises(MalformedError, match=r"paths.*65"):
        parse_want(pack_want(Want(None, ROOT, paths)))


@pytest.mark.parametrize(
    "path",
    [b"\x01\x0a", b"\x01\xa1", b"\x41" + bytes(33), b"\x02", b"\x03\xab\xcd"],
    ids=["wrong nibble", "bad padding", "too long", "truncated", "bad padding after three"],
)
def test_non_canonical_path_is_malformed(path: bytes) -> None:
    with pytest.raises(MalformedError):
        parse_want(b"\0" + ROOT + b"\1" + path)


# Nodes.


def test_large_node_is_sent_as_child_digests() -> None:
    node = BIG.root
    assert isinstance(node, Inner)
    parsed = round_trip(node)
    assert isinstance(parsed, InnerNode)
    assert parsed.digest == node.digest
    assert parsed.children == tuple(child and child.digest for child in node.children)


@pytest.mark.parametrize("tree", [EMPTY, MerkleTree.from_entries([(b"key", b"value")]), SMALL])
def test_small_node_is_sent_as_entries(tree: MerkleTree) -> None:
    parsed = round_trip(tree.root)
    assert isinstance(parsed, Entries)
    assert MerkleTree.from_entries(parsed.entries).digest == tree.digest


def test_inline_subtree_limit_includes_entry_overhead() -> None:
    def of_size(size_bytes: int) -> Node | None:
        tree = MerkleTree.from_entries([(b"a", b""), (b"b", bytes(size_bytes - 2 * 64 - 2))])
        assert tree.size_bytes == size_bytes
        return tree.root

    assert isinstance(round_trip(of_size(MAX_INLINE_SUBTREE_BYTES)), Entries)
    assert isinstance(round_trip(of_size(MAX_INLINE_SUBTREE_BYTES + 1)), InnerNode)


def test_single_entry_is_sent_inline_regardless_of_size() -> None:
    entry = (bytes(MAX_KEY_BYTES), bytes(MAX_VALUE_BYTES))
    assert round_trip(MerkleTree.from_entries([entry]).root, hash_key(entry[0])) == Entries(
        (entry,)
    )


def test_absent_node_is_sent_as_no_entries() -> None:
    assert round_trip(None, "123") == Entries(())


def test_response_contains_the_nodes_that_fit_and_at_least_one() -> None:
    tree = MerkleTree.from_entries((b"%d" % number, bytes(MAX_VALUE_BYTES)) for number in range(8))
    nodes = [(hash_key(key), tree.node_at(hash_key(key))) for key, _ in tree]
    body = pack_nodes(TREE_ID, ROOT, nodes)
    assert len(body) <= MAX_BODY_BYTES + 200
    assert [path for path, _ in parse_nodes(body).nodes] == [path for path, _ in nodes[:1]]
    assert parse_nodes(pack_nodes(TREE_ID, ROOT, ())).nodes == ()


def test_full_want_for_a_large_tree_nearly_fits_one_response() -> None:
    tree = MerkleTree.from_entries((b"%d" % number, bytes(200)) for number in range(64 * 256))
    nodes = [(path, tree.node_at(path)) for path in (f"{n:02x}" for n in range(MAX_PATHS))]
    assert len(parse_nodes(pack_nodes(TREE_ID, ROOT, nodes)).nodes) >= MAX_PATHS - 10


HEAD_OF_NODES = b"\0" + ROOT + b"\1" + b"\0"


@pytest.mark.parametrize(
    "node",
    [
        b"\3",
        b"\1\x80",
        b"\1\x80\x00" + bytes(31),
        b"\2\1\x02\x01",
        b"\2\1\x02\x01" + bytes(MAX_KEY_BYTES + 1) + b"\0\0",
        b"\2\1\0\0\x44\x01" + bytes(MAX_VALUE_BYTES + 1),
        b"\0\0",
    ],
    ids=["form", "bitmap", "digest", "truncated", "key", "value", "trailing bytes"],
)
def test_malformed_node_is_rejected(node: bytes) -> None:
    with pytest.raises(MalformedError):
        parse_nodes(HEAD_OF_NODES + node)


def test_unknown_tree_form_is_malformed() -> None:
    for parse in (parse_nodes, parse_want):
        with pytest.raises(MalformedError, match="form 2"):
            parse(b"\2" + ROOT + b"\0")


# Deltas.


def test_delta_round_trips() -> None:
    parsed = parse_delta(pack_delta(TOPOLOGY, fragment(), EMPTY))
    assert (parsed.channel, parsed.head, parsed.base) == (TOPOLOGY, fragment().head, EMPTY_DIGEST)
    assert EMPTY.updated(parsed.changes).digest == SMALL.digest
    assert not parsed.is_response


@pytest.mark.parametrize("answers", [False, True])
def test_announcement_contains_only_the_head(answers: bool) -> None:
    parsed = parse_delta(pack_announcement(TOPOLOGY, fragment().head, is_response=answers))
    assert (parsed.head, parsed.base, parsed.changes) == (fragment().head, None, ())
    assert parsed.is_response == answers


def test_peeking_at_a_delta_returns_its_head() -> None:
    head = fragment().head
    changes = pack_delta(TOPOLOGY, fragment(), EMPTY)
    assert peek_delta_head(changes) == (TOPOLOGY, head.writer, head.raw)
    assert peek_delta_head(pack_announcement(TOPOLOGY, head)) is None


def test_oversized_delta_becomes_an_announcement() -> None:
    entries = [(b"%d" % number, bytes(16_000)) for number in range(2)]
    fits, too_many = (
        MerkleTree.from_entries(entries),
        MerkleTree.from_entries([*entries, (b"2", bytes(1000))]),
    )
    assert parse_delta(pack_delta(TOPOLOGY, fragment(fits), SMALL)).base == SMALL.digest
    assert parse_delta(pack_delta(TOPOLOGY, fragment(too_many), SMALL)).base is None
    whole = parse_delta(pack_delta(TOPOLOGY, fragment(too_many), EMPTY, limit_bytes=None))
    assert EMPTY.updated(whole.changes).digest == too_many.digest


def test_change_is_a_new_value_or_a_deletion() -> None:
    base = MerkleTree.from_entries([(b"same", b"same"), (b"key", b"before"), (b"gone", b"")])
    tree = MerkleTree.from_entries([(b"same", b"same"), (b"key", b"value"), (b"", b"")])
    parsed = parse_delta(pack_delta(TOPOLOGY, fragment(tree), base))
    assert parsed.base == base.digest
    assert set(parsed.changes) == {(b"key", b"value"), (b"", b""), (b"gone", None)}


@pytest.mark.parametrize(
    "damage",
    [
        lambda body: body[:-1],
        lambda body: body + b"\0",
        lambda body: body + b"\0\0\2",
        lambda body: body + b"\x02\x01" + bytes(MAX_KEY_BYTES + 1) + b"\0",
        lambda body: body + b"\0\0\1\x44\x01" + bytes(MAX_VALUE_BYTES + 1),
    ],
    ids=["truncated", "trailing bytes", "change form", "key", "value"],
)
def test_malformed_delta_is_rejected(damage: Callable[[bytes], bytes]) -> None:
    body = pack_delta(TOPOLOGY, fragment(), EMPTY)
    with pytest.raises(MalformedError):
        parse_delta(damage(body))


def test_number_of_small_entries_per_message_is_limited() -> None:
    many = MerkleTree.from_entries((b"%d" % number, b"") for number in range(MAX_CHANGES + 1))
    assert parse_delta(pack_delta(TOPOLOGY, fragment(many), EMPTY)).base is None
    body = pack_delta(TOPOLOGY, fragment(many), EMPTY, limit_bytes=None)
    assert len(parse_delta(body, limit=None).changes) == MAX_CHANGES + 1, "no limit on disk"
    with pytest.raises(MalformedError, match="changes"):
        parse_delta(body)
    entries = b"".join(b"\0\2%02d\0\0" % number for number in range(40))
    head = b"\0" + bytes(HASH_BYTES)
    with pytest.raises(MalformedError, match="40 entries"):
        parse_nodes(head + b"\1" + b"\0\2" + bytes((40,)) + entries)
    with pytest.raises(MalformedError, match="65 nodes"):
        parse_nodes(head + bytes((65,)) + b"\0\0" * 65)


def test_announcement_with_wrong_length_or_form_is_malformed() -> None:
    body = pack_announcement(TOPOLOGY, fragment().head)
    for invalid in (body + b"\0", body[:-1], body[:-1] + b"\4"):
        with pytest.raises(MalformedError):
            parse_delta(invalid)


# The index.


def test_index_entry_round_trips() -> None:
    head = fragment().head
    assert parse_index_entry(pack_index_entry(TOPOLOGY, head)) == (TOPOLOGY, head)


def test_index_entry_key_must_match_the_writer() -> None:
    key, value = pack_index_entry(TOPOLOGY, fragment().head)
    for invalid in (key[:-16] + BOB.name, key[:-1], key + b"\0", b""):
        with pytest.raises(MalformedError):
            parse_index_entry((invalid, value))
