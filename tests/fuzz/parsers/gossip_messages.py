"""Any body is a gossip message or index entry that round-trips, or raises MalformedError.

The first byte selects the parser. An absent node has two encodings, of which the encoder writes
only one.
"""

import contextlib
from collections.abc import Iterator

from fuzz.plan import Plan, pack_sized
from meshnet.core.gossip.state.codec import (
    MAX_PATHS,
    Feed,
    Have,
    InnerNode,
    Nodes,
    PackedEntries,
    Want,
    _pack_change,
    _pack_path,
    _pack_tree,
    pack_announcement,
    pack_behind,
    pack_delta,
    pack_feed,
    pack_have,
    pack_index_entry,
    pack_nodes,
    pack_want,
    parse_delta,
    parse_feed,
    parse_have,
    parse_index_entry,
    parse_nodes,
    parse_want,
)
from meshnet.core.gossip.state.fragments import HEAD_BYTES, pack_channel, sign_fragment
from meshnet.core.gossip.state.merkle import EMPTY, MerkleTree
from meshnet.ids import ChannelId
from meshnet.wire.cursor import MalformedError
from support.samples import ALICE, BOB, NETWORK_ID

COVERS = tuple(
    f"meshnet.core.gossip.state.codec:{name}"
    for name in (
        *("parse_want", "parse_nodes", "parse_delta", "parse_index_entry"),
        *("parse_have", "parse_feed"),
        *("_read_tree", "_read_path", "_read_node", "_parse_changes"),
    )
)

_WANT, _NODES, _DELTA, _INDEX_ENTRY, _HAVE, _FEED = range(6)
_CHANNEL = ChannelId("fuzz", "opaque")


def check(data: bytes) -> None:
    plan = Plan(data)
    kind = plan.read_int() % 6
    with contextlib.suppress(MalformedError):
        if kind == _WANT:
            body = plan.read_rest()
            assert pack_want(parse_want(body)) == body
        elif kind == _NODES:
            body = plan.read_rest()
            message = parse_nodes(body)
            packed = _packed_nodes(message)
            assert packed == body or (parse_nodes(packed) == message and len(packed) < len(body))
        elif kind == _DELTA:
            _check_delta(plan.read_rest())
        elif kind == _HAVE:
            body = plan.read_rest()
            assert pack_have(parse_have(body)) == body
        elif kind == _FEED:
            body = plan.read_rest()
            assert pack_feed(parse_feed(body)) == body
        else:
            entry = plan.read_sized(), plan.read_rest()
            assert pack_index_entry(*parse_index_entry(entry)) == entry


def _check_delta(body: bytes) -> None:
    delta = parse_delta(body)
    if delta.base is None:
        announcement = pack_announcement(delta.channel, delta.head, is_response=delta.is_response)
        assert (pack_behind(delta.channel, delta.head) if delta.is_behind else announcement) == body
        return
    changes = b"".join(_pack_change(key, value) for key, value in delta.changes)
    assert pack_channel(delta.channel) + delta.head.raw + b"\1" + delta.base + changes == body


def _packed_nodes(message: Nodes) -> bytes:
    """Encode NODES as in docs/internals/wire.md section 6.3.

    `pack_nodes` cannot be used because it encodes only nodes of a valid tree.
    """
    packed = _pack_tree(message.tree) + message.root + bytes((len(message.nodes),))
    for path, node in message.nodes:
        packed += _pack_path(path)
        if isinstance(node, InnerNode):
            bitmap = sum(1 << n for n, child in enumerate(node.children) if child is not None)
            packed += b"\1" + bitmap.to_bytes(2, "big")
            packed += b"".join(child for child in node.children if child is not None)
        elif isinstance(node, PackedEntries):
            packed += bytes((3, node.count)) + pack_sized(node.raw, 2)
        elif node.entries:
            packed += b"\2" + bytes((len(node.entries),))
            packed += b"".join(
                pack_sized(key, 2) + pack_sized(value, 2) for key, value in node.entries
            )
        else:
            packed += b"\0"
    return packed


def seeds() -> Iterator[bytes]:
    small = MerkleTree.from_entries([(b"key", b"value"), (b"other", b"")])
    large = MerkleTree.from_entries((bytes((number,)), bytes(200)) for number in range(40))
    for tree in (None, (_CHANNEL, BOB.name)):
        for paths in ((), ("",), ("a", "0f", "f" * 64), tuple("0" for _ in range(MAX_PATHS))):
            yield bytes((_WANT,)) + pack_want(Want(tree, bytes(32), paths))
        yield bytes((_WANT,)) + _pack_tree(tree) + bytes(32) + b"\xff"
        for root in (small, large, EMPTY):
            nodes = [("", root.root), ("a", None), ("0f", small.root)]
            yield bytes((_NODES,)) + pack_nodes(tree, root.digest, nodes)
            yield bytes((_NODES,)) + pack_nodes(tree, root.digest, nodes, is_bulk=True)
        yield bytes((_WANT,)) + pack_want(Want(tree, bytes(32), ("a",), is_bulk=True))
    short_ids = [bytes((number,)) * 8 for number in range(3)]
    yield bytes((_HAVE,)) + pack_have(Have(tuple((short_id, 2**40 + 1) for short_id in short_ids)))
    yield bytes((_HAVE,)) + bytes(15)
    yield bytes((_FEED,)) + pack_feed(Feed(True, tuple(short_ids)))
    yield bytes((_FEED, 0))
    yield bytes((_FEED, 2))
    yield bytes((_FEED, 1)) + bytes(7)
    yield bytes((_WANT,)) + b"\0" + bytes(32) + b"\x01\x41" + bytes(33)
    yield bytes((_WANT,)) + b"\0" + bytes(32) + b"\x01\x01\x0f"
    yield bytes((_WANT,)) + b"\2"
    head = bytes((_NODES,)) + b"\0" + bytes(32) + b"\x01\x00"
    yield head + b"\3"
    yield head + b"\2\1" + pack_sized(bytes(513), 2)
    yield head + b"\2\1" + pack_sized(b"key", 2) + b"\xff\xff"
    first, second = (
        sign_fragment(ALICE, NETWORK_ID, _CHANNEL, tree, incarnation=1, sequence=number)
        for number, tree in enumerate((small, large))
    )
    yield bytes((_DELTA,)) + pack_delta(_CHANNEL, first, EMPTY)
    yield bytes((_DELTA,)) + pack_delta(_CHANNEL, first, MerkleTree.from_entries([(b"gone", b"")]))
    yield bytes((_DELTA,)) + pack_delta(_CHANNEL, second, first.tree, limit_bytes=200)
    for is_response in (False, True):
        yield bytes((_DELTA,)) + pack_announcement(_CHANNEL, first.head, is_response=is_response)
    yield bytes((_DELTA,)) + pack_behind(_CHANNEL, first.head)
    prefix = bytes((_DELTA,)) + pack_channel(_CHANNEL) + first.head.raw
    yield prefix + b"\4"
    yield prefix + b"\0more"
    yield prefix + b"\1" + bytes(32) + pack_sized(b"key", 2) + b"\2"
    key, value = pack_index_entry(_CHANNEL, first.head)
    yield bytes((_INDEX_ENTRY,)) + pack_sized(key) + value
    yield bytes((_INDEX_ENTRY,)) + pack_sized(key[:-1] + b"\0") + value
    yield bytes((_INDEX_ENTRY,)) + pack_sized(key) + value[: HEAD_BYTES - 1]
