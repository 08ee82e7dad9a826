"""Tracks which peers belong to this cluster, and which of them are stale or lag behind."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from typing import NamedTuple

from meshnet.features.kubernetes.api.records import KubernetesNode
from meshnet.ids import PeerName

# Kubernetes waits as long for a deleted Node to register again before it deletes the Node's pods.
ORPHAN_GRACE_S = 40.0
# Longer than the restart of a node's process, and than the redial after it.
UNREACHABLE_GRACE_S = 10.0
# A key rotation waits this long for an unreachable member, whose pod or host may be restarting.
ROTATION_GRACE_S = 120.0
# Adjacent steps of a rotation are compatible, and a pod starts within this time of reading one.
STEP_DELAY_S = 10.0
# A node in a minority partition cannot know who lags, so it delays each step further.
MINORITY_DELAY_S = 300.0
_MAX_CACHED_MEMBERS = 8192


class Member(NamedTuple):
    """What a peer publishes about itself: its cluster's UID, its Node, and its keyring's revision.

    ``revision`` is empty if the peer does not follow the Secret. ``dissents`` is True if the peer's
    options give another secret than that keyring's target.
    """

    cluster: str
    node: str
    uid: str
    revision: str = ""
    dissents: bool = False


def pack_member(member: Member) -> bytes:
    """Encode a member record as a JSON object."""
    return json.dumps(member._asdict(), separators=(",", ":")).encode()


@lru_cache(maxsize=_MAX_CACHED_MEMBERS)
def parse_member(key: str, value: bytes) -> tuple[PeerName, Member] | None:
    """Decode an entry of the members' channel, ignoring unknown keys. Return None if invalid."""
    with contextlib.suppress(ValueError, RecursionError):
        match json.loads(value):
            case {
                "cluster": str(cluster),
                "node": str(node),
                "uid": str(uid),
                "revision": str(revision),
                **optional,
            }:
                member = Member(cluster, node, uid, revision, optional.get("dissents") is True)
                return PeerName.parse(key), member
    return None


def parse_members(entries: Iterable[tuple[str, bytes]]) -> dict[PeerName, Member]:
    """Decode the valid entries of the members' channel."""
    return dict(filter(None, (parse_member(*entry) for entry in entries)))


def map_node_addresses(
    records: Mapping[PeerName, Member],
    our_name: PeerName,
    our_node: str,
    nodes: Mapping[str, KubernetesNode],
) -> dict[str, tuple[str, ...]]:
    """Return the addresses of the Node of each member of our cluster, by the member's peer name."""
    ours = records.get(our_name)
    names = {
        peer: member.node
        for peer, member in records.items()
        if ours is not None and member.cluster == ours.cluster
    }
    names[our_name] = our_node
    return {str(peer): nodes[name].addresses for peer, name in names.items() if name in nodes}


class MemberTracker:
    """Tracks for how long each other member of this cluster has been unreachable, or orphaned.

    A member is *orphaned* if its Node does not exist, or now runs this peer instead. A peer
    without a record, or with the record of another cluster, is never a member.
    """

    def __init__(self, our_name: PeerName) -> None:
        self._our_name = our_name
        self._ours: Member | None = None
        self._has_other_nodes = True
        self._revision_since = 0.0
        self._unreachable_since: dict[PeerName, float] = {}
        self._orphaned_since: dict[PeerName, float] = {}
        self.members: dict[PeerName, Member] = {}
        """The other members of this cluster."""

    def update(
        self,
        records: Mapping[PeerName, Member],
        reachable: Collection[PeerName],
        nodes: Mapping[str, KubernetesNode] | None,
        now: float,
    ) -> None:
        """Record all peers' ``records``, including ours. ``nodes`` is None unless it is current."""
        ours = records.get(self._our_name)
        if ours is None or self._ours is None or ours.revision != self._ours.revision:
            self._revision_since = now
        self._ours = ours
        self.members = {
            peer: member
            for peer, member in records.items()
            if ours is not None and member.cluster == ours.cluster and peer != self._our_name
        }
        self._unreachable_since = {
            peer: self._unreachable_since.get(peer, now)
            for peer in self.members
            if peer not in reachable
        }
        # A list without our own Node is incomplete, or describes a cluster that we have left.
        if nodes is None or ours is None or ours.node not in nodes:
            self._orphaned_since = {}
            return
        self._has_other_nodes = len(nodes) > 1
        self._orphaned_since = {
            peer: self._orphaned_since.get(peer, now)
            for peer, member in self.members.items()
            if self._is_orphaned(nodes.get(member.node))
        }

    def _is_orphaned(self, node: KubernetesNode | None) -> bool:
        # A Node's new UID or addresses prove nothing, as a live host can register again while it is
        # partitioned. Only the peer on that Node knows that it has replaced the member.
        ours = self._ours
        return node is None or (ours is not None and (node.name, node.uid) == (ours.node, ours.uid))

    def list_reachable(self) -> dict[PeerName, Member]:
        """Return the other members that are reachable."""
        unreachable = self._unreachable_since
        return {peer: member for peer, member in self.members.items() if peer not in unreachable}

    def list_orphans(self, now: float) -> list[PeerName]:
        """Return the members that have been orphaned for `ORPHAN_GRACE_S`."""
        orphans = self._orphaned_since.items()
        return [peer for peer, since in orphans if now - since >= ORPHAN_GRACE_S]

    def list_removable(self, now: float) -> list[PeerName]:
        """Return the unreachable orphans. Call `confirm_removal` before removing one."""
        return [
            peer
            for peer in self.list_orphans(now)
            if now - self._unreachable_since.get(peer, now) >= UNREACHABLE_GRACE_S
        ]

    def confirm_removal(self, peer: PeerName, node: KubernetesNode | None, now: float) -> bool:
        """Return True if ``peer`` may be removed, given its Node as the API server has it now.

        A watch can lag without any error. If it did, the grace period starts again.
        """
        if not self._is_orphaned(node):
            self._orphaned_since.pop(peer, None)
        return peer in self.list_removable(now)

    def list_laggards(self, now: float) -> list[Member]:
        """Return the members that must apply our keyring before a rotation may continue."""
        revision = self._ours.revision if self._ours is not None else ""
        orphans = set(self.list_orphans(now))
        return [
            member
            for peer, member in self.members.items()
            if member.revision not in ("", revision)
            and peer not in orphans
            and now - self._unreachable_since.get(peer, now) < ROTATION_GRACE_S
        ]

    def list_consenters(self, now: float) -> list[Member]:
        """Return the members, reachable or not, whose options give no other secret than the target.

        A secret from the pods' options becomes the target only if there is none, so old and new
        pods cannot undo each other's change.
        """
        orphans = set(self.list_orphans(now))
        return [
            member
            for peer, member in self.members.items()
            if member.revision and not member.dissents and peer not in orphans
        ]

    def find_revision_applied_by_all(self, now: float) -> str:
        """Return our keyring's revision if a rotation may continue from it, and otherwise ""."""
        if self._ours is None or self.list_laggards(now):
            return ""
        is_unknown = self._has_other_nodes and not self.members
        is_minority = is_unknown or 2 * len(self._unreachable_since) > len(self.members) + 1
        delay_s = MINORITY_DELAY_S if is_minority else STEP_DELAY_S
        return self._ours.revision if now - self._revision_since >= delay_s else ""
