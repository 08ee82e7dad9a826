"""Announces local MAC addresses, and loads other peers' announcements into the switch.

A locally learned address is signed and published within 100 ms, and withdrawn when it ages out. The
same fragment contains the peer's multicast group list.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import islice

from meshnet._util.backoff import compute_backoff_s
from meshnet.core.datapath.forwarding import Forwarder
from meshnet.core.datapath.multicast import MulticastTable
from meshnet.core.gossip.state.events import Changed, Removed
from meshnet.core.gossip.state.merkle import EMPTY, Difference, MerkleTree
from meshnet.core.gossip.sync.exchange import Gossip
from meshnet.core.multicast.directory import (
    SHARD_KEYS,
    GroupList,
    pack_group_list,
    parse_group_list,
)
from meshnet.core.switch.address_conflicts import VRRP_PREFIXES
from meshnet.core.switch.ethernet import MAC_BYTES
from meshnet.core.switch.mac_owners import MACS, MacOwners, pack_moves, parse_moves
from meshnet.core.switch.switch import FLAPPING_MOVES, FLAPPING_WINDOW_S
from meshnet.core.timers import Timers, earliest
from meshnet.errors import DropReason
from meshnet.events import ContentIgnored
from meshnet.ids import PeerName
from meshnet.wire.cursor import MalformedError

# Changes within this interval share one signature and message; the first is published immediately.
PUBLISH_INTERVAL_S = 0.09
# Batch sizes for publishing and for reading announcements: about 1 ms of work each.
PUBLISH_BATCH_SIZE = 128
READ_BATCH_SIZE = 500
# Interval for reclaiming the host's own address from a peer that keeps announcing it.
RECLAIM_INTERVAL_S = 1.0

# Bounds the effect of MAC spoofing. A peer that announces more is treated as announcing none.
MAX_MACS_PER_PEER = 8192

OnMalformed = Callable[[PeerName, bytes, MalformedError], None]

# Churn is batched, but the first change is not delayed.
GROUP_PUBLISH_INTERVAL_S = 0.25

# Two nearly idle machines take turns only about once a minute.
WINDOW_S = 600.0
# A duplicate is resolved once it has stayed in place for as long as its last moves took.
MIN_HOLD_S = 30.0
# The backoff confirms a duplicate within 4 s, and then renews the finding within `MIN_HOLD_S`.
_MIN_PROBE_INTERVAL_S = 0.25
_MAX_PROBE_INTERVAL_S = 20.0
_MAX_TRACKED = 1024


class DuplicateMacs:
    """Holds the last moves of each MAC address that has changed its owner.

    Each host takes the address back whenever its own device sends a frame, whereas a migration
    moves it once. Counting moves is also how EVPN detects duplicates (RFC 7432 section 15.1).

    An idle duplicate sends nothing, so a host that loses an address probes its own segment for it.
    A reply takes the address back, until the other host's probe returns it a moment later.
    """

    def __init__(self) -> None:
        self._moves: dict[bytes, deque[tuple[float, PeerName | None]]] = {}
        self._ignored: frozenset[bytes] = frozenset()
        self.probe_timers: Timers[bytes] = Timers()
        """When each lost address is to be probed on the local segment."""
        self._probes: dict[bytes, tuple[int, float]] = {}
        """The number of each address's consecutive probes, and the time of the last."""

    def record_loss(self, mac: bytes, now: float) -> None:
        """Schedule a probe for a local address that another peer has taken."""
        # A VRRP backup may answer for its link-local address, and would divert the master's frames.
        is_exempt = mac in self._ignored or mac.startswith(VRRP_PREFIXES)
        if is_exempt or self.probe_timers.is_set(mac):
            return
        count, due_at = self._probes.pop(mac, (0, now))
        if count == 0 or now - due_at > MIN_HOLD_S:
            count, due_at = 0, now
        else:
            due_at += compute_backoff_s(
                count - 1, min_s=_MIN_PROBE_INTERVAL_S, max_s=_MAX_PROBE_INTERVAL_S
            )
        if len(self._probes) >= _MAX_TRACKED:
            del self._probes[next(iter(self._probes))]
        self._probes[mac] = count + 1, max(due_at, now)
        self.probe_timers.set(mac, max(due_at, now))

    def record_move(self, mac: bytes, owner: PeerName | None, now: float) -> None:
        """Record that ``mac`` has moved to ``owner``, or to this peer if that is None."""
        if mac in self._ignored:
            return
        moves = self._moves.pop(mac, None) or deque(maxlen=FLAPPING_MOVES)
        if len(self._moves) >= _MAX_TRACKED:
            del self._moves[next(iter(self._moves))]
        moves.append((now, owner))
        self._moves[mac] = moves

    def set_ignored(self, macs: Iterable[bytes]) -> None:
        """Set the duplicates that another component reports, and discard their moves."""
        self._ignored = frozenset(macs)
        for mac in self._ignored:
            self._moves.pop(mac, None)

    def find(self, now: float) -> Iterator[tuple[bytes, set[PeerName | None]]]:
        """Yield each current duplicate with the peers that take turns to own it."""
        for mac, moves in self._moves.items():
            span_s, quiet_s = moves[-1][0] - moves[0][0], now - moves[-1][0]
            is_current = span_s <= WINDOW_S and quiet_s < max(span_s, MIN_HOLD_S)
            if len(moves) == FLAPPING_MOVES and is_current:
                yield mac, {owner for _, owner in moves}


def read_shards(tree: MerkleTree) -> list[bytes | None]:
    """Return the shards of the group list in a fragment, or none if it lacks the first."""
    return list(map(tree.get, SHARD_KEYS)) if tree.get(SHARD_KEYS[0]) is not None else []


class GroupLists:
    """Connects one peer's multicast table to the group list entries in the channel `macs`."""

    def __init__(self, table: MulticastTable) -> None:
        self._table = table
        self._published_at = -math.inf

    @property
    def due_at(self) -> float:
        """When our changed list should be published, or infinity if it has not changed."""
        snooper = self._table.snooper
        has_changed = snooper is not None and snooper.has_changed
        return self._published_at + GROUP_PUBLISH_INTERVAL_S if has_changed else math.inf

    def write_entry(self, tree: MerkleTree, now: float) -> MerkleTree:
        """Return our fragment with the current group list if that is due, and else unchanged."""
        if (snooper := self._table.snooper) is None or now < self.due_at:
            return tree
        snooper.has_changed, self._published_at = False, now
        return tree.updated(zip(SHARD_KEYS, pack_group_list(snooper.group_list), strict=True))

    def inherit(self, tree: MerkleTree) -> None:
        """Adopt the list in our persisted fragment at start-up. Raises MalformedError."""
        if self._table.snooper is not None and self._published_at == -math.inf:
            self._table.snooper.inherit(parse_group_list(read_shards(tree)))

    def read_entry(self, peer: PeerName, before: MerkleTree, tree: MerkleTree) -> None:
        """Apply a peer's changed fragment. Raises MalformedError, and then floods to the peer."""
        if (shards := read_shards(tree)) != read_shards(before):
            self.remove_peer(peer)
            self._table.directory.update(peer, parse_group_list(shards))

    def remove_peer(self, peer: PeerName) -> None:
        """Discard the group list of ``peer``."""
        self._table.directory.update(peer, GroupList())


class MacTable:
    """Loads peers' replicated MAC announcements, and publishes the switch's local addresses."""

    def __init__(
        self, our_name: PeerName, owners: MacOwners, forwarder: Forwarder, gossip: Gossip
    ) -> None:
        self.duplicates = DuplicateMacs()
        self._our_name = our_name
        self._owners = owners
        self._forwarder = forwarder
        self._switch = forwarder.switch
        self._gossip = gossip
        self._remote = MacLists(owners, self._on_malformed)
        self._groups = GroupLists(forwarder.multicast)
        self._tree = EMPTY
        """The addresses and the group list that we announce."""
        self._lost: dict[bytes, None] = {}
        """Announced addresses that are no longer local and must be withdrawn."""
        self._events: deque[ContentIgnored] = deque()
        self._published_at = -math.inf
        self._is_superseded = False
        # State for reclaiming the host's own address.
        self._reclaim_at = math.inf
        self._reclaim_allowed_at = 0.0
        self._reclaimed_at = -math.inf
        self._reclaim_count = 0

    def apply_change(self, change: Changed) -> None:
        """Apply a change to a peer's MAC announcements."""
        try:
            if change.writer != self._our_name:
                self._remote.changed(change.writer, change.now)
                self._groups.read_entry(change.writer, change.before, change.now)
            elif change.now is not self._tree:
                self._is_superseded = True  # From an earlier incarnation, so it must be superseded.
                self._groups.inherit(change.now)
        except MalformedError as error:
            self._ignore(change.writer, f"multicast group list: {error}")

    def apply_removal(self, removed: Removed) -> None:
        """Withdraw all MAC announcements of a removed peer."""
        self._remote.changed(removed.writer, EMPTY)
        self._groups.remove_peer(removed.writer)

    def update_reachable(self, reachable: Collection[PeerName]) -> None:
        """Set the reachable peers, which are the only ones whose announcements take effect."""
        self._remote.update_reachable(frozenset(reachable))

    def republish(self) -> None:
        """Republish our MAC announcements to supersede a newer version of them in the mesh."""
        self._is_superseded = True

    def sweep(self, now: float) -> None:
        """Withdraw the announcements of aged-out local MACs; call after sweeping the switch."""
        pinned = {mac for mac, peer in self._owners.pins.items() if peer == self._our_name}
        macs = (key for key, _ in self._tree if len(key) == MAC_BYTES and key not in pinned)
        self._lost |= {mac: None for mac in macs if not self._switch.is_local(mac, now)}
        for mac in sorted(pinned):
            self._announce_pinned(mac)

    def pin(self, pins: Mapping[bytes, PeerName | None]) -> None:
        """Pin MAC addresses to peers, or for None release them."""
        for mac, peer in pins.items():
            self._owners.pin(mac, peer)
            if peer == self._our_name:
                self._announce_pinned(mac)
            elif peer is not None:
                self._switch.unannounced.pop(mac, None)
            self._resolve_conflict(mac)

    def _announce_pinned(self, mac: bytes) -> None:
        """Announce a pinned local address unless we win it, because other peers may not pin it."""
        self._lost.pop(mac, None)
        if self._owners.find_announcer(mac) != self._our_name:
            self._switch.unannounced[mac] = None

    def handle_timer(self, now: float) -> None:
        if self._remote.is_behind:
            for mac in self._remote.catch_up(READ_BATCH_SIZE):
                self._resolve_conflict(mac)
                if mac in self._lost:
                    self.duplicates.record_loss(mac, now)
            self._forwarder.release_quarantined(now)
            self._record_moves(now)
        if now >= self._reclaim_at:
            self._reclaim(now)
        if now >= self._publish_at:
            self._publish(now)
            self._record_moves(now)
        if lost := self.duplicates.probe_timers.pop_due(now):
            self._forwarder.probe_local_macs(set(lost))

    def _record_moves(self, now: float) -> None:
        while self._owners.moved:
            self.duplicates.record_move(*self._owners.moved.popitem(), now)

    def next_event(self) -> ContentIgnored | None:
        return self._events.popleft() if self._events else None

    def next_deadline(self, now: float) -> float | None:
        if self._remote.is_behind:
            return now
        deadline = min(self._publish_at, self._reclaim_at)
        probe_at = self.duplicates.probe_timers.next_deadline()
        return earliest(deadline if deadline < math.inf else None, probe_at)

    @property
    def _publish_at(self) -> float:
        allowed_at = self._published_at + PUBLISH_INTERVAL_S
        if self._switch.unannounced or self._lost or self._is_superseded:
            return allowed_at
        return max(allowed_at, self._groups.due_at)

    def _on_malformed(self, writer: PeerName, mac: bytes, error: MalformedError) -> None:
        self._ignore(writer, f"MAC address {mac[:MAC_BYTES].hex(':')}: {error}")

    def _ignore(self, writer: PeerName, text: str) -> None:
        self._forwarder.counters.drops[DropReason.BAD_ENTRY] += 1
        self._events.append(ContentIgnored(writer, DropReason.BAD_ENTRY, text))

    def _resolve_conflict(self, mac: bytes) -> None:
        """Withdraw or reclaim a local MAC address that another peer now owns."""
        if self._owners.get(mac) is None or self._tree.get(mac) is None:
            return
        if mac == self._switch.host_mac:
            self._reclaim_at = min(self._reclaim_at, self._reclaim_allowed_at)
        else:
            self._lost[mac] = None
            self._switch.unannounced.pop(mac, None)

    def _reclaim(self, now: float) -> None:
        """Reclaim the host's own MAC address from a peer that wrongly announces it."""
        self._reclaim_at = math.inf
        mac = self._switch.host_mac
        if self._owners.get(mac) is None:
            return
        self._switch.unannounced[mac] = None
        if now - self._reclaimed_at > FLAPPING_WINDOW_S:
            self._reclaim_count = 0
        self._reclaim_count += 1
        self._reclaimed_at = now
        if self._reclaim_count == FLAPPING_MOVES:
            self._switch.flapping.append(mac)
        if self._reclaim_count >= FLAPPING_MOVES:
            # Two hosts with the same address would otherwise reclaim it in a tight loop.
            self._reclaim_allowed_at = now + RECLAIM_INTERVAL_S

    def _publish(self, now: float) -> None:
        self._published_at = now
        tree = self._groups.write_entry(self._tree, now)
        changes: dict[bytes, bytes | None] = {}
        for mac in list(islice(self._lost, PUBLISH_BATCH_SIZE)):
            changes[mac] = None
            self._owners.announce(mac, self._our_name, None)
            del self._lost[mac]
        unannounced = self._switch.unannounced
        capacity = MAX_MACS_PER_PEER - len(tree) - read_shards(tree).count(None)
        for mac in list(islice(unannounced, min(capacity, PUBLISH_BATCH_SIZE - len(changes)))):
            moves = self._owners.next_move_count(mac)
            changes[mac] = pack_moves(moves)
            self._owners.announce(mac, self._our_name, moves)
            del unannounced[mac]
            if moves and (snooper := self._forwarder.multicast.snooper) is not None:
                snooper.query_soon(now)  # A migrated VM does not report its groups unprompted.
        if not capacity:
            unannounced.clear()  # Peers learn these from frames instead.
        tree = tree.updated(changes.items())
        if tree is not self._tree or self._is_superseded:
            self._is_superseded = False
            self._tree = tree
            self._gossip.publish(MACS, self._gossip.sign(MACS, tree))


class MacLists:
    """Syncs ``owners`` with other peers' MAC lists; reports malformed entries to a callback.

    A host may have thousands of containers, and reading its list must not stall forwarding. Only
    the difference between a writer's last-read list and its newest one is processed, so no backlog
    builds up if the list changes faster than we read it.
    """

    def __init__(self, owners: MacOwners, on_malformed: OnMalformed) -> None:
        self._owners = owners
        self._on_malformed = on_malformed
        self._unread: dict[PeerName, MerkleTree] = {}
        """The newest list of each writer whose list has changed."""
        self._read: dict[PeerName, MerkleTree] = {}
        """The list of each writer that was read last, or is being read."""
        self._to_review: dict[PeerName, None] = {}
        self._reviews_next = False
        self._in_progress: Iterator[bytes] | None = None

    @property
    def is_behind(self) -> bool:
        return bool(self._unread or self._to_review) or self._in_progress is not None

    def changed(self, writer: PeerName, macs: MerkleTree) -> None:
        """Queue a peer's new list of announced MAC addresses for incremental loading."""
        self._unread[writer] = macs if len(macs) <= MAX_MACS_PER_PEER else EMPTY

    def update_reachable(self, reachable: frozenset[PeerName]) -> None:
        """Set the reachable peers. Others' announcements are ignored: their MACs may have moved."""
        changed, self._owners.reachable = reachable ^ frozenset(self._owners.reachable), reachable
        self._to_review |= dict.fromkeys(changed & self._read.keys())

    def catch_up(self, limit: int) -> list[bytes]:
        """Load up to ``limit`` MAC announcements; return the MACs whose owner may have changed."""
        macs: list[bytes] = []
        while len(macs) < limit and self.is_behind:
            if self._in_progress is None:
                self._in_progress = self._start_next()
            batch = list(islice(self._in_progress, limit - len(macs)))
            macs += batch
            if not batch:
                self._in_progress = None
        return macs

    def _start_next(self) -> Iterator[bytes]:
        # Alternate, so that neither churning lists nor flapping peers starve the other queue.
        self._reviews_next = not self._reviews_next
        if self._unread and not (self._to_review and self._reviews_next):
            writer = next(iter(self._unread))
            before, latest = self._read.pop(writer, EMPTY), self._unread.pop(writer)
            if latest is not EMPTY:
                self._read[writer] = latest
            return self._apply_changes(writer, latest.changes_since(before))
        peer = next(iter(self._to_review))
        del self._to_review[peer]
        return self._review(mac for mac, _ in self._read.get(peer, EMPTY))

    def _apply_changes(self, writer: PeerName, changes: Iterable[Difference]) -> Iterator[bytes]:
        for mac, before, value in changes:
            try:
                moves = parse_moves(mac, value)
            except MalformedError as error:
                self._on_malformed(writer, mac, error)
                moves = None
            if moves is not None or before is not None:
                self._owners.announce(mac, writer, moves)
            yield mac

    def _review(self, macs: Iterable[bytes]) -> Iterator[bytes]:
        for mac in macs:
            self._owners.elect(mac)
            yield mac
