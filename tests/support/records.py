"""Builders for raw fragments and peer records, including ones that the encoder rejects."""

import ipaddress
from collections.abc import Iterable, Mapping, Sequence

from meshnet.core.gossip.state.codec import parse_delta
from meshnet.core.gossip.state.fragments import HEAD_BYTES, Head, pack_channel, parse_head
from meshnet.core.gossip.state.merkle import EMPTY, MerkleTree
from meshnet.core.topology.records import PeerRecord, read_record
from meshnet.ids import ChannelId, PeerName
from meshnet.wire.identity import Identity
from support.samples import NETWORK_ID

TOPOLOGY = ChannelId("topology", "peer-record")
UNKNOWN = ChannelId("a later version's", "unheard-of")


def endpoint_bytes(address: str, port: int = 6783) -> bytes:
    parsed = ipaddress.ip_address(address)
    return bytes((parsed.version,)) + parsed.packed + port.to_bytes(2, "big")


def description(
    *, nickname: bytes = b"", endpoints: Sequence[bytes] = (), trailing: bytes = b""
) -> bytes:
    """Build a peer description with overlay MTU 1376 and incarnation 7 (wire.md section 6.4)."""
    return (
        b"\x01"
        + bytes((len(nickname),))
        + nickname
        + (1376).to_bytes(2, "big")
        + bytes(4)
        + (7).to_bytes(8, "big")
        + bytes((len(endpoints),))
        + b"".join(endpoints)
        + trailing
    )


def build_entries(
    *, endpoints: Sequence[bytes] = (), links: Iterable[PeerName] = (), trailing: bytes = b""
) -> dict[bytes, bytes]:
    """Build the entries of a peer record."""
    packed = description(endpoints=endpoints, trailing=trailing)
    return {b"\0": packed} | {b"\1" + peer: b"" for peer in links}


def head_body(
    who: Identity,
    tree: MerkleTree,
    *,
    sequence: int,
    incarnation: int = 1,
    size_bytes: int | None = None,
) -> bytes:
    """Build a head without its signature (wire.md section 6.1)."""
    size = tree.size_bytes if size_bytes is None else size_bytes
    numbers = incarnation.to_bytes(8, "big") + sequence.to_bytes(8, "big")
    return who.public_key + numbers + size.to_bytes(4, "big") + tree.digest


def signed(
    who: Identity, body: bytes, channel: ChannelId = TOPOLOGY, network: bytes = NETWORK_ID
) -> bytes:
    name, kind = channel.name.encode(), channel.type.encode()
    packed = bytes((len(name),)) + name + bytes((len(kind),)) + kind
    return body + who.sign(b"fragment", network + packed + body)


def announcement(head: bytes, channel: ChannelId = TOPOLOGY) -> bytes:
    """Build a DELTA body that announces a head without entries."""
    return pack_channel(channel) + head + b"\0"


def delta(head: bytes, entries: Mapping[bytes, bytes], channel: ChannelId = TOPOLOGY) -> bytes:
    """Build a DELTA body that contains a complete fragment (wire.md section 6.3)."""
    changes = b"".join(
        len(key).to_bytes(2, "big") + key + b"\1" + len(value).to_bytes(2, "big") + value
        for key, value in entries.items()
    )
    return pack_channel(channel) + head + b"\1" + bytes(32) + changes


def fragment(
    who: Identity,
    entries: Mapping[bytes, bytes],
    *,
    sequence: int,
    incarnation: int = 1,
    channel: ChannelId = TOPOLOGY,
) -> bytes:
    """Build a DELTA body that contains a complete fragment signed by ``who``."""
    body = head_body(
        who, MerkleTree.from_entries(entries.items()), sequence=sequence, incarnation=incarnation
    )
    return delta(signed(who, body, channel), entries, channel)


def record(
    who: Identity,
    *,
    sequence: int,
    endpoints: Sequence[bytes] = (),
    links: Iterable[PeerName] = (),
    trailing: bytes = b"",
) -> bytes:
    """Build a DELTA body that contains the peer record of ``who``."""
    entries = build_entries(endpoints=endpoints, links=links, trailing=trailing)
    return fragment(who, entries, sequence=sequence)


def parse_delta_head(body: bytes, channel: ChannelId = TOPOLOGY) -> Head:
    """Parse the head from a DELTA body."""
    start = len(pack_channel(channel))
    return parse_head(body[start : start + HEAD_BYTES])


def replay_deltas(
    bodies: Iterable[bytes], writer: PeerName, channel: ChannelId = TOPOLOGY
) -> list[tuple[Head, MerkleTree]]:
    """Replay DELTA bodies and return the versions of one writer's fragment, oldest first.

    Each delta must be based on the empty tree or on an earlier version.
    """
    versions: list[tuple[Head, MerkleTree]] = []
    trees = {EMPTY.digest: EMPTY}
    for body in bodies:
        message = parse_delta(body)
        if (message.channel, message.head.writer) == (channel, writer) and message.base is not None:
            tree = trees[message.base].updated(message.changes)
            assert tree.digest == message.head.root
            trees[tree.digest] = tree
            versions.append((message.head, tree))
    return versions


def parse_peer_record(head: Head, tree: MerkleTree) -> PeerRecord:
    return read_record(head.writer, head.public_key, dict(tree))
