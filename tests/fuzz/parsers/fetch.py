"""A fetch yields the tree that its head describes, or MalformedError or InvalidFragmentError.

The plan holds the local entries, the heads (each with the root of an arbitrarily shaped tree), and
the corruptions applied to the responses.
"""

from collections.abc import Iterator

from fuzz.plan import Plan, pack_sized
from meshnet.core.gossip.state.codec import MAX_PATHS, Entries, InnerNode, PackedEntries, WireNode
from meshnet.core.gossip.state.digests import Entry, pack_entries
from meshnet.core.gossip.state.fragments import MAX_FRAGMENT_BYTES, Head, parse_head
from meshnet.core.gossip.state.merkle import (
    EMPTY_DIGEST,
    ENTRY_BYTES,
    FANOUT,
    MerkleTree,
    Path,
    build_subtree,
    hash_key,
)
from meshnet.core.gossip.sync.tree_fetch import Fetch, InvalidFragmentError
from meshnet.wire.crypto import HASH_BYTES
from meshnet.wire.cursor import MalformedError
from support.records import head_body
from support.samples import BOB

COVERS = ("meshnet.core.gossip.sync.tree_fetch", "meshnet.core.gossip.state.digests:unpack_entries")

_NONE, _ENTRIES, _INNER, _VALID, _CHAIN = range(5)
_AS_REQUESTED, _OTHER_PATH, _OTHER_NODE, _EMPTY_NODE, _RETARGET, _PACKED, _PACKED_BYTES = range(7)
_MAX_ROUNDS = 200


class _ForgedTree:
    """A head and the possibly invalid tree behind it, as a malicious neighbour would serve it."""

    def __init__(self, plan: Plan) -> None:
        self.nodes: dict[Path, WireNode] = {}
        root = self._node(plan, "")
        size = plan.read_int()
        # A non-zero byte offsets the true size by ``size - 128``.
        self.size_bytes = max(0, self._size + size - 128) if size else self._size
        body = head_body(BOB, MerkleTree(), sequence=plan.read_int(), size_bytes=self.size_bytes)
        body = body[:-HASH_BYTES] + root
        # The head's signature is verified before a fetch starts, so zeros suffice here.
        self.head: Head = parse_head(body + bytes(64))

    @property
    def _size(self) -> int:
        entries = [
            e for node in self.nodes.values() if isinstance(node, Entries) for e in node.entries
        ]
        return min(MAX_FRAGMENT_BYTES, sum(ENTRY_BYTES + len(k) + len(v) for k, v in entries))

    def _node(self, plan: Plan, path: Path) -> bytes:
        """Build the node that the plan describes, even if invalid at ``path``; return its
        digest."""
        kind = _NONE if plan.exhausted else plan.read_int() % 5
        if kind == _INNER and len(path) < 70:
            bitmap = plan.read_int(2)
            children = [
                self._node(plan, path + f"{number:x}") if bitmap >> number & 1 else None
                for number in range(FANOUT)
            ]
            self.nodes[path] = inner = InnerNode(tuple(children))
            return inner.digest
        if kind == _CHAIN:
            return self._chain(plan, path, plan.read_int() % 80)
        if kind == _VALID:
            return self._valid_entries(path, plan.read_int() % 64)
        if kind == _ENTRIES:
            entries = [(plan.read_sized(), plan.read_sized()) for _ in range(plan.read_int() % 8)]
            return self._entries(path, entries)
        return EMPTY_DIGEST

    def _chain(self, plan: Plan, path: Path, length: int) -> bytes:
        """Build a chain of single-child nodes that is deeper than a valid tree can be."""
        if length == 0 or len(path) > 66:
            return self._node(plan, path)
        child = self._chain(plan, path + "0", length - 1)
        self.nodes[path] = inner = InnerNode((child, *[None] * (FANOUT - 1)))
        return inner.digest

    def _valid_entries(self, path: Path, count: int) -> bytes:
        """Build a node whose entries' key hashes match ``path``."""
        numbers = (number.to_bytes(2, "big") for number in range(count * 16 ** min(len(path), 2)))
        keys = [key for key in numbers if hash_key(key).startswith(path)]
        return self._entries(path, [(key, key) for key in keys[:count]])

    def _entries(self, path: Path, entries: list[Entry]) -> bytes:
        self.nodes[path] = Entries(tuple(entries))
        leaves = {hash_key(entry[0]): entry for entry in entries}
        try:
            node = build_subtree(leaves, len(path))
        except IndexError:
            return bytes(HASH_BYTES)
        return EMPTY_DIGEST if node is None else node.digest


def check(data: bytes) -> None:
    plan = Plan(data)
    local_tree = MerkleTree.from_entries(
        (plan.read_sized(), plan.read_sized()) for _ in range(plan.read_int() % 4)
    )
    forged = _ForgedTree(plan)
    fetch = Fetch(forged.head, local_tree)
    try:
        for _ in range(_MAX_ROUNDS):
            if fetch.finished:
                break
            step = plan.read_int() % 7
            if step == _RETARGET:
                forged = _ForgedTree(plan)
                fetch.retarget(forged.head)
                continue
            paths = fetch.next_paths()
            assert 0 < len(paths) <= MAX_PATHS
            assert not fetch.is_mostly_new or local_tree.size_bytes < forged.head.size_bytes
            fetch.add_nodes(_build_responses(forged, paths, step, plan))
            # A parent may claim slightly more bytes than its entries actually hold.
            assert fetch.buffered_bytes <= 2**20
        else:
            return
        fragment = fetch.result()
    except MalformedError, InvalidFragmentError:
        return
    assert fragment.head == forged.head
    assert fragment.tree.digest == forged.head.root
    assert fragment.tree.size_bytes == forged.head.size_bytes
    assert MerkleTree.from_entries(fragment.tree).digest == fragment.tree.digest, (
        "non-canonical tree"
    )


def _build_responses(
    forged: _ForgedTree, paths: tuple[Path, ...], step: int, plan: Plan
) -> list[tuple[Path, WireNode]]:
    responses = [(path, forged.nodes.get(path, Entries(()))) for path in paths]
    number = plan.read_int() % len(responses) if step else 0
    path, node = responses[number]
    if step == _OTHER_PATH:
        responses[number] = (plan.read_sized().hex()[:64], node)
    elif step == _OTHER_NODE:
        responses[number] = (path, Entries(((plan.read_sized(), plan.read_sized()),)))
    elif step == _EMPTY_NODE:
        responses[number] = (path, InnerNode((None,) * FANOUT))
    elif step == _PACKED and isinstance(node, Entries):
        entries = sorted(node.entries, key=lambda entry: hash_key(entry[0]))
        responses[number] = (path, PackedEntries(len(entries), pack_entries(entries)))
    elif step == _PACKED_BYTES:
        responses[number] = (path, PackedEntries(plan.read_int(), plan.read_rest()))
    return responses


def _valid_entries(count: int) -> bytes:
    return bytes((_VALID, count))


def seeds() -> Iterator[bytes]:
    nothing, entry = b"\0", pack_sized(b"key") + pack_sized(b"value")
    yield nothing
    for root in (bytes((_NONE,)), _valid_entries(0), _valid_entries(1), _valid_entries(40)):
        yield nothing + root
        yield b"\1" + entry + root
        yield nothing + root + bytes((127,))
        yield nothing + root + bytes((129,))
    inner = bytes((_INNER,)) + b"\xff\xff" + _valid_entries(3) * 16
    yield nothing + inner
    yield nothing + inner + bytes((1, 0))
    for step in (_OTHER_PATH, _OTHER_NODE, _EMPTY_NODE, _PACKED, _PACKED_BYTES):
        yield (
            nothing
            + inner
            + bytes((0, 1, _AS_REQUESTED, step, 2))
            + pack_sized(b"\x0f")
            + pack_sized(b"v")
        )
    yield nothing + inner + bytes((0, 1, _AS_REQUESTED, _RETARGET)) + inner + bytes((0, 2))
    yield (
        nothing
        + inner
        + bytes((0, 1, _AS_REQUESTED, _RETARGET))
        + _valid_entries(40)
        + bytes((0, 2))
    )
    pair = [(b"a", b""), (b"b", b"")]
    for raw in (
        *map(pack_entries, (pair, pair[::-1], pair[:1], [*pair[:1], (bytes(600), b"")])),
        pack_entries([(b"a", b"value")])[:-1],
    ):
        yield nothing + _valid_entries(2) + bytes((0, 1, _PACKED_BYTES, 0, 2)) + raw
    again = bytes((_INNER,)) + b"\x80\x01" + _valid_entries(3) * 2
    yield nothing + inner + bytes((0, 1, _AS_REQUESTED, _RETARGET)) + again + bytes((0, 2))
    yield nothing + bytes((_INNER,)) + b"\0\0"
    yield nothing + bytes((_INNER,)) + b"\0\1" + _valid_entries(3)
    for length in (1, 63, 64, 65, 79):
        yield nothing + bytes((_CHAIN, length)) + _valid_entries(2) + bytes((255,))
    yield nothing + bytes((_ENTRIES, 2)) + entry + entry
    yield nothing + bytes((_INNER,)) + b"\0\3" + (bytes((_ENTRIES, 1)) + entry) * 2
    yield bytes((3,)) + entry * 3 + bytes((_ENTRIES, 1)) + entry
