"""Memoises pure computations across the peers of a single-process simulation.

On separate hosts, every peer would verify the same signature, parse the same delta and build the
same Merkle tree. These are pure functions of their input bytes, so all simulated peers can share
the first result. Network traffic is unchanged (a test compares trace digests with and without
memoisation), but CPU time and memory then describe the process, not the sum over the peers.
"""

import functools
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest import mock

from meshnet.core.gossip.state import codec
from meshnet.core.gossip.state.fragments import Fragment
from meshnet.core.gossip.state.merkle import Change, Difference, MerkleTree
from meshnet.core.topology import records
from meshnet.ids import ChannelId, PeerName
from meshnet.wire import crypto

CACHE_SIZE = 1 << 16
# Larger inputs are rare, and would occupy the cache for a long time.
MAX_BODY_BYTES = 2048
MAX_CHANGES = 64


@contextmanager
def shared_work() -> Iterator[None]:
    """Patch the gossip and topology code so that identical computations run once for all peers."""
    with ExitStack() as patches:
        for original, shared in (
            (codec.parse_delta, _shared_parse_delta()),
            (codec.pack_delta, _shared_pack_delta()),
            (records.read_record, _shared_read_record()),
            (records.update_record, _shared_update_record()),
        ):
            for module in _find_importers(original):
                patches.enter_context(mock.patch.object(module, original.__name__, shared))
        verify = functools.lru_cache(CACHE_SIZE)(crypto.ed25519_verify)
        patches.enter_context(mock.patch.object(crypto, "ed25519_verify", verify))
        patches.enter_context(mock.patch.object(MerkleTree, "updated", _shared_updated()))
        patches.enter_context(
            mock.patch.object(MerkleTree, "changes_since", _shared_changes_since())
        )
        yield


def _find_importers(function: Callable[..., Any]) -> list[Any]:
    """Return the loaded meshnet modules that bind ``function`` under its own name."""
    return [
        module
        for name, module in sorted(sys.modules.items())
        if name.startswith("meshnet.") and vars(module).get(function.__name__) is function
    ]


def _shared_parse_delta() -> Callable[..., codec.Delta]:
    parse = codec.parse_delta
    cached_parse = functools.lru_cache(CACHE_SIZE)(parse)

    def parse_delta(body: bytes, **options: Any) -> codec.Delta:
        return (
            parse(body, **options) if len(body) > MAX_BODY_BYTES else cached_parse(body, **options)
        )

    return parse_delta


def _shared_pack_delta() -> Callable[..., bytes]:
    pack = codec.pack_delta
    cache: dict[object, bytes] = {}

    def pack_delta(
        channel: ChannelId, fragment: Fragment, base: MerkleTree, **options: Any
    ) -> bytes:
        key = (channel, fragment.head.raw, base.digest, tuple(options.items()))
        packed = cache.get(key)
        if packed is None:
            packed = pack(channel, fragment, base, **options)
            if len(packed) <= MAX_BODY_BYTES:
                _store(cache, key, packed)
        return packed

    return pack_delta


def _shared_read_record() -> Callable[..., records.PeerRecord]:
    read = records.read_record
    cache: dict[object, records.PeerRecord] = {}

    def read_record(
        name: PeerName, public_key: bytes, entries: Mapping[bytes, bytes]
    ) -> records.PeerRecord:
        key = (name, public_key, *entries.items())
        record = cache.get(key)
        if record is None:
            record = read(name, public_key, entries)
            _store(cache, key, record)
        return record

    return read_record


def _shared_update_record() -> Callable[..., records.PeerRecord]:
    change = records.update_record
    # Peers share record objects, so the key is id(record). The entry keeps the record alive, which
    # prevents reuse of the id.
    cache: dict[object, tuple[records.PeerRecord, records.PeerRecord]] = {}

    def update_record(
        record: records.PeerRecord, changes: Iterable[Difference]
    ) -> records.PeerRecord:
        changes = tuple(changes)
        key = (id(record), changes)
        if key not in cache:
            _store(cache, key, (record, change(record, changes)))
        return cache[key][1]

    return update_record


def _shared_updated() -> Callable[[MerkleTree, Iterable[Change]], MerkleTree]:
    update = MerkleTree.updated
    cache: dict[object, MerkleTree] = {}

    def updated(tree: MerkleTree, changes: Iterable[Change]) -> MerkleTree:
        changes = tuple(changes)
        if len(changes) > MAX_CHANGES:
            return update(tree, changes)
        key = (tree.digest, changes)
        result = cache.get(key)
        if result is None:
            result = update(tree, changes)
            _store(cache, key, result)
        return tree if result.digest == tree.digest else result

    return updated


def _shared_changes_since() -> Callable[[MerkleTree, MerkleTree], Iterator[Difference]]:
    find = MerkleTree.changes_since
    cache: dict[object, tuple[Difference, ...]] = {}

    def changes_since(tree: MerkleTree, other: MerkleTree) -> Iterator[Difference]:
        if max(len(tree), len(other)) > MAX_CHANGES:
            return find(tree, other)
        key = (tree.digest, other.digest)
        if key not in cache:
            _store(cache, key, tuple(find(tree, other)))
        return iter(cache[key])

    return changes_since


def _store(cache: dict[Any, Any], key: object, result: object) -> None:
    if len(cache) >= CACHE_SIZE:
        del cache[next(iter(cache))]
    cache[key] = result
