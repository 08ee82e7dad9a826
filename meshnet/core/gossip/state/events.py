"""Events of the replicated state, returned by `Gossip.next_event`."""

from __future__ import annotations

from meshnet.core.gossip.state.fragments import Fragment
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.errors import DropReason
from meshnet.ids import ChannelId, PeerName
from meshnet.values import Value


class Changed(Value):
    """Event for a new version of a writer's state fragment; a Merkle diff yields the changes."""

    channel: ChannelId
    writer: PeerName
    before: MerkleTree
    now: MerkleTree


class Ignored(Value):
    """Event for rejected gossip content that the neighbour ``sender`` only relayed."""

    sender: PeerName
    reason: DropReason
    text: str


class Malformed(Value):
    """Event for a protocol violation by the neighbour ``sender``, whose link must be closed."""

    sender: PeerName
    text: str


class Equivocated(Value):
    """Event for a writer that signed two contents with one sequence: two nodes share its key."""

    channel: ChannelId
    writer: PeerName


class WrittenElsewhere(Value):
    """Event for a newer version of this peer's state in the mesh, after a rollback or key reuse."""

    channel: ChannelId
    fragment: Fragment


class Removed(Value):
    """Event for a writer's state fragment, with entries ``before``, removed by the peer ``by``."""

    channel: ChannelId
    writer: PeerName
    by: PeerName
    before: MerkleTree


class Synced(Value):
    """Event for the completion of the first anti-entropy exchange with any neighbour."""


GossipEvent = Changed | Removed | Synced | Ignored | Malformed | Equivocated | WrittenElsewhere
