"""Decides when a departed program or ephemeral host is released (docs/guides/membership.md).

The quorum ignores the losses that precede the peer's by more than a lease, so that the dead never
outnumber a fleet that replaces its hosts.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING

import attrs

from meshnet.core.engine.components import Components
from meshnet.core.membership.leases import DEFAULT_PEER_LEASE_S, Absence
from meshnet.core.topology.records import TOPOLOGY
from meshnet.ids import ENFORCES_POLICY, EPHEMERAL, TRANSIENT, PeerName
from meshnet.troubles import Trouble
from meshnet.values import Value

if TYPE_CHECKING:
    from meshnet.wire.roster_messages import Join

# Outlasts the restart of a program's only neighbour. A removed program that returns rejoins.
PROGRAM_LEASE_S = 30.0
# After a peer has left, the successor of its address range needs a moment to reclaim the range.
LEAVE_GRACE_S = 3.0
# The time for links to form after a start or a partition, unless the lease is shorter.
HOLD_DOWN_S = 60.0
# Peers act in the order of their names, this far apart, so that usually only the first one acts.
STAGGER_S = 5.0
# An eviction waits for this share of the lease if its record can then include further hosts.
BATCH_SHARE = 0.1
# The releases of one poll, which must not stall forwarding. A removal signs once per channel.
MAX_REMOVALS_PER_POLL = 8
MAX_EVICTIONS_PER_POLL = 64
# The time for a host that has just been admitted or started to link, and to exchange peer records.
LINK_GRACE_S = 30.0
# However short the peer lease is, a partition of this length releases no majority.
MIN_QUORUM_TIMEOUT_S = 86400.0


class Releases(Value):
    """The peers to remove with their data, and the members for `decisions.build_release`.

    ``deadline`` is the latest time for the next poll, or infinity.
    """

    to_remove: list[PeerName]
    to_evict: list[PeerName]
    to_mark: list[PeerName]
    deadline: float


@attrs.define(eq=False, repr=False)
class _Departure:
    since: float
    held_at: float
    """The start of the hold-down time."""
    has_left: bool


def has_left(components: Components, peer: PeerName) -> bool:
    """Return True if ``peer`` has announced that it leaves permanently, and has not returned."""
    if peer in components.records or components.membership.is_alive(peer):
        return False
    if components.gate is not None and components.gate.roster.is_marked_left(peer):
        return True
    removal = components.gossip.removals.get((TOPOLOGY, peer))
    return removal is not None and removal.is_self_signed


def compute_expiry(components: Components, peer: PeerName, absence: Absence) -> float | None:
    """Return when the shortest lease of an unreachable host expires, or None if none does."""
    if not components.is_ephemeral(peer):
        return absence.until
    return min(absence.since + components.config.ephemeral_lease_s, absence.until or math.inf)


def find_superseded(components: Components, join: Join, unix_time_s: int) -> list[PeerName]:
    """Return the members whose nickname passes to a joining host.

    This needs no quorum, because the claim of a hostname is evidence that its holder is gone.
    """
    assert components.gate is not None, "only a locked mesh has joins"
    roster = components.gate.roster
    uptime_s = unix_time_s - components.config.started_ms / 1000
    is_informed = components.gossip.has_synced or uptime_s >= LINK_GRACE_S

    def is_lost_sibling(host: PeerName) -> bool:
        if host not in roster.ephemeral_members or components.membership.is_alive(host):
            return False
        return is_informed and all(
            each.invitation == join.invitation
            and (host in components.records or unix_time_s - each.admitted_at >= LINK_GRACE_S)
            for each in roster.list_admissions(host)
        )

    holders = set(roster.group_by_nickname().get(join.nickname.lower(), ())) - roster.admins
    return [host for host in holders if has_left(components, host) or is_lost_sibling(host)]


class DepartureTracker:
    """Tracks the leases of programs and ephemeral hosts. Call `poll` every few seconds."""

    def __init__(self, components: Components, lease_s: float, now: float) -> None:
        self._components = components
        self._lease_s = lease_s
        self._polled_at = now
        self._marks: dict[PeerName, int] = {}
        """The capabilities of programs and ephemeral hosts, which outlast their peer records."""
        self._departures: dict[PeerName, _Departure] = {}
        self._without_quorum: list[PeerName] = []
        self._without_admin: list[PeerName] = []

    def observe(self, peer: PeerName) -> None:
        """Note the capabilities of a discovered peer, which may leave before the next poll."""
        if (record := self._components.records.get(peer)) is None:
            return
        if bits := record.description.capabilities & (TRANSIENT | EPHEMERAL):
            self._marks[peer] = bits
        else:
            self._marks.pop(peer, None)

    def poll(self, now: float) -> Releases:
        """Return the releases that this peer must perform now."""
        components = self._components
        for peer in components.records:
            self.observe(peer)
        members, leavers, admins = self._read_roster()
        self._update_departures(self._marks.keys() | members | leavers, members, now)
        hosts = self._list_live_hosts() if self._departures else []
        due = self._compute_due_times(len(hosts), now)
        self._polled_at = now

        removals = {peer: at for peer, at in due.items() if peer in self._marks}
        host_delay_s = self._compute_stagger_s(hosts)
        for peer in removals:
            if not self._is_program(peer):
                removals[peer] += host_delay_s
        evictions = {peer: at for peer, at in due.items() if peer in members or peer in leavers}
        evict_at = self._compute_batch_time(evictions) + self._compute_stagger_s(admins)
        expired = sorted(peer for peer, at in evictions.items() if at <= now)
        self._without_admin = [peer for peer in expired if peer in members and not admins]
        batch = expired[:MAX_EVICTIONS_PER_POLL] if evict_at <= now else []
        to_remove = sorted(peer for peer, at in removals.items() if at <= now)
        del to_remove[MAX_REMOVALS_PER_POLL:]
        for peer in to_remove:
            del self._marks[peer]
        return Releases(
            to_remove,
            [peer for peer in batch if peer in members],
            [peer for peer in batch if peer in leavers],
            min([evict_at, *removals.values()]),
        )

    def find_troubles(self) -> Iterator[Trouble]:
        """Yield the reasons why this host, or the expired hosts of the last poll, stay."""
        config, gate = self._components.config, self._components.gate
        if config.capabilities & EPHEMERAL and gate and config.identity.name in gate.roster.admins:
            text = "--ephemeral has no effect, because an admin is never released"
            yield Trouble("ephemeral-admin", text, advice="Remove the option from this host.")
        if waiting := self._without_quorum:
            cause = "more hosts were lost than are reachable, which may be a partition"
            command = "evict --keep-invitation" if gate else "rmpeer"
            advice = f"Restore the network. If the hosts are gone, run `meshnet {command} HOST...`."
        elif waiting := self._without_admin:
            cause = "no admin that can sign their eviction is reachable"
            advice = "Start an admin, or make one with `meshnet promote`."
        else:
            return
        text = f"expired ephemeral hosts ({len(waiting)}) are not released, because {cause}"
        yield Trouble("release-waits", text, advice=advice)

    def _read_roster(self) -> tuple[set[PeerName], set[PeerName], list[PeerName]]:
        """Return the ephemeral members, the others that left unmarked, and the usable admins."""
        components = self._components
        if components.gate is None or components.name not in components.gate.roster.members:
            return set(), set(), []
        roster = components.gate.roster
        members = roster.ephemeral_members
        for peer in list(self._marks):
            if peer in roster.admins or (peer in members and not self._is_program(peer)):
                del self._marks[peer]
        gone = roster.members.keys() - components.records.keys() - members - roster.admins
        named = (peer for peer in gone if roster.get_nickname(peer))
        leavers = {p for p in named if not roster.is_marked_left(p) and has_left(components, p)}
        admins = filter(components.membership.is_alive, roster.admins)
        return members, leavers, list(filter(roster.has_release_quota, admins))

    def _update_departures(
        self, candidates: Collection[PeerName], members: Collection[PeerName], now: float
    ) -> None:
        components, earlier = self._components, self._departures
        self._departures = {}
        for peer in candidates:
            if components.membership.is_alive(peer):
                continue
            is_final = peer not in components.records
            if peer in members:  # Programs exit too often for a record each.
                is_final = has_left(components, peer) and not self._is_program(peer)
            departure = earlier.get(peer)
            if departure is None or departure.has_left != is_final:
                departure = _Departure(now, self._polled_at, is_final)
            absence = components.membership.leases.get(peer)
            if absence is not None and not is_final:
                departure.since = absence.since
            self._departures[peer] = departure

    def _compute_due_times(self, alive: int, now: float) -> dict[PeerName, float]:
        """Return when each departed peer is due, and restart the hold-down without a quorum."""
        due: dict[PeerName, float] = {}
        self._without_quorum = []
        outvoted_at = self._find_deciding_loss(alive, now) if self._departures else -math.inf
        gossip = self._components.gossip
        is_syncing = bool(gossip.neighbours) and not gossip.has_synced
        for peer, departure in self._departures.items():
            is_transient = self._marks.get(peer, 0) & TRANSIENT
            lease_s = PROGRAM_LEASE_S if is_transient else self._lease_s
            expires_at = departure.since + lease_s
            if departure.has_left:
                due[peer] = departure.since + LEAVE_GRACE_S
            elif is_syncing or outvoted_at >= departure.since - lease_s:
                departure.held_at = now
                if expires_at <= now and not (is_transient or is_syncing):
                    self._without_quorum.append(peer)
            else:
                due[peer] = max(expires_at, departure.held_at + min(lease_s, HOLD_DOWN_S))
        return due

    def _find_deciding_loss(self, alive: int, now: float) -> float:
        """Return the latest time since which more than ``alive`` hosts have been lost."""
        components, records = self._components, self._components.records
        hosts = [peer for peer in records if not self._is_program(peer)]
        if not alive and any(records[p].description.capabilities & ENFORCES_POLICY for p in hosts):
            return math.inf  # A program that reaches no node is isolated.
        losses = [
            departure.since
            for peer, departure in self._departures.items()
            if not (peer in records or departure.has_left or self._is_program(peer))
        ]
        for peer in hosts:
            if not (components.membership.is_alive(peer) or records.has_shut_down(peer)):
                absence = components.membership.leases.get(peer)
                losses.append(absence.since if absence is not None else now)
        if alive > 1:  # A large scale-in must not wait for ever, but an isolated host does.
            peer_lease_s = components.config.peer_lease_s or DEFAULT_PEER_LEASE_S
            timeout_s = max(peer_lease_s, MIN_QUORUM_TIMEOUT_S)
            losses = [since for since in losses if now - since < timeout_s]
        return sorted(losses, reverse=True)[alive] if len(losses) > alive else -math.inf

    def _list_live_hosts(self) -> list[PeerName]:
        alive = filter(self._components.membership.is_alive, self._components.records)
        return [peer for peer in alive if not self._is_program(peer)]

    def _is_program(self, peer: PeerName) -> bool:
        if peer in self._marks or peer in self._components.records:
            return bool(self._marks.get(peer, 0) & TRANSIENT)
        gate = self._components.gate
        return gate is not None and not gate.roster.get_nickname(peer)

    def _compute_stagger_s(self, peers: Collection[PeerName]) -> float:
        """Return how long this peer defers to the other ``peers``; infinity if it is not one."""
        if (us := self._components.name) not in peers:
            return math.inf
        # The logarithm limits the delay behind peers that fail to act.
        return sum(peer < us for peer in peers).bit_length() * min(STAGGER_S, self._lease_s)

    def _compute_batch_time(self, due: dict[PeerName, float]) -> float:
        """Return the latest due time for which no other eviction has to wait too long."""
        limit = math.inf
        for peer, at in due.items():
            is_urgent = self._departures[peer].has_left
            limit = min(limit, at + (LEAVE_GRACE_S if is_urgent else BATCH_SHARE * self._lease_s))
        return max((at for at in due.values() if at <= limit), default=math.inf)
