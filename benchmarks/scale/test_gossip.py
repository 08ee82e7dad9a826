"""Benchmarks gossip channels: signed flushes, merging entries, and resync traffic per change."""

import itertools

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from meshnet.core.gossip.channels.fold import Fold
from meshnet.core.gossip.state.fragments import Fragment, sign_fragment, verify_head
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.gossip.sync.exchange import Gossip
from meshnet.crdt import LwwMap, Origin
from meshnet.ids import ChannelId, PeerName, network_id
from meshnet.wire.cursor import pack_text
from meshnet.wire.identity import Identity, verify

NETWORK = network_id("benchmark")
CHANNEL = ChannelId("names", LwwMap.name)
WRITER, READER = (Identity.of_seed(bytes((number,)) * 32) for number in (1, 2))
COUNT = 10_000


def encode_entry(number: int) -> bytes:
    """Encode an LWW entry: a Lamport counter, the "present" flag and a ten-byte value."""
    return number.to_bytes(8, "big") + b"\x01" + bytes(10)


def build_fragment(tree: MerkleTree, sequence: int) -> Fragment:
    return sign_fragment(WRITER, NETWORK, CHANNEL, tree, incarnation=1, sequence=sequence)


@pytest.fixture(scope="module")
def tree() -> MerkleTree:
    return MerkleTree.from_entries(
        (pack_text(f"key {number}", 255), encode_entry(1)) for number in range(COUNT)
    )


# A flush, with a bare signature as the baseline.


def test_signed_flush_of_one_change(benchmark: BenchmarkFixture, tree: MerkleTree) -> None:
    """Measure one mutation end to end: entry encoding, the Merkle path to the root, and signing."""
    value = LwwMap.from_entries(dict(tree), WRITER.name)
    origin, numbers = Origin(WRITER.name, 1), itertools.count(1)

    def flush() -> None:
        number = next(numbers)
        delta = value.put(origin, f"key {number % COUNT}", bytes(10))
        build_fragment(tree.updated(value.publish(delta, WRITER.name).items()), number)

    benchmark(flush)


def test_bare_signature(benchmark: BenchmarkFixture) -> None:
    benchmark(WRITER.sign, b"fragment", bytes(100))


def test_head_verification(benchmark: BenchmarkFixture, tree: MerkleTree) -> None:
    head = build_fragment(tree, 1).head
    benchmark(verify_head, head, NETWORK, CHANNEL)


def test_bare_signature_verification(benchmark: BenchmarkFixture) -> None:
    signature = WRITER.sign(b"fragment", bytes(100))
    benchmark(verify, WRITER.public_key, b"fragment", bytes(100), signature)


# Merging.


def test_merge_ten_thousand_entries(benchmark: BenchmarkFixture, tree: MerkleTree) -> None:
    """Merge the entries incrementally, in batches of the size that an engine uses."""

    def join() -> None:
        fold = Fold(LwwMap, {WRITER.name: tree}, None)
        while fold.is_behind:
            fold.catch_up(100)

    benchmark(join)
    benchmark.extra_info["entries_per_round"] = COUNT


def test_iterate_ten_thousand_entries(benchmark: BenchmarkFixture, tree: MerkleTree) -> None:
    """Measure the share of a merge that is spent traversing the Merkle tree."""
    benchmark(lambda: dict(tree))
    benchmark.extra_info["entries_per_round"] = COUNT


# Resync traffic.


def create_peers(tree: MerkleTree) -> tuple[Gossip, Gossip]:
    """Create two gossip peers with identical replicas."""
    gossips = [
        Gossip(
            identity,
            NETWORK,
            incarnation=1,
            first_sequence=0,
            announces_link=_announces_no_link,
            is_alive=lambda _peer: True,
        )
        for identity in (WRITER, READER)
    ]
    for gossip in gossips:
        gossip.publish(CHANNEL, build_fragment(tree, 1))
    return gossips[0], gossips[1]


def _announces_no_link(_writer: PeerName, _peer: PeerName) -> bool:
    return False


def exchange(a: Gossip, b: Gossip) -> int:
    """Link two peers, exchange messages until both are idle, and return the bytes sent."""
    a.neighbour_up(READER.name)
    b.neighbour_up(WRITER.name)
    sent_bytes = 0
    while a.has_more_to_send or b.has_more_to_send:
        messages = [
            *((b, WRITER.name, kind, body) for _, kind, body in a.messages_to_send()),
            *((a, READER.name, kind, body) for _, kind, body in b.messages_to_send()),
        ]
        for to, sender, kind, body in messages:
            sent_bytes += 1 + len(body)
            to.receive(sender, kind, body, 0.0)
    return sent_bytes


@pytest.mark.parametrize("changed", [0, 1, 100])
def test_resync_bytes_after_reconnect(
    benchmark: BenchmarkFixture, tree: MerkleTree, changed: int
) -> None:
    """Record the resync traffic as ``sent_bytes``, and the size of the full state as
    ``whole_bytes``."""
    newer = tree.updated((pack_text(f"key {n}", 255), encode_entry(2)) for n in range(changed))
    sent: list[int] = []

    def link() -> None:
        a, b = create_peers(tree)
        if changed:
            a.publish(CHANNEL, build_fragment(newer, 2))
        sent.append(exchange(a, b))
        stored = b.replica.get(CHANNEL, WRITER.name)
        assert stored is not None
        assert stored.tree.digest == newer.digest

    benchmark(link)
    benchmark.extra_info["sent_bytes"] = sent[0]
    benchmark.extra_info["whole_bytes"] = sum(len(key) + len(value) for key, value in tree)
