"""Tracks the multicast subscribers and routers on the local segment.

Each node queries only its own segment, so an idle mesh exchanges nothing for multicast. A
membership expires after unanswered queries, not after a time, so a suspended host loses none.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence

from meshnet.core.multicast.directory import MAX_GROUPS, GroupList
from meshnet.core.multicast.packets import (
    MAX_RESPONSE_MS,
    QUERIER_MAC,
    Kind,
    build_queries,
    is_snooped,
    parse_control,
)
from meshnet.core.switch.ethernet import MAC_BYTES
from meshnet.ids import Address

# A killed container sends no leave. Its groups expire after 90 to 120 s.
QUERY_INTERVAL_S = 30.0
MAX_MISSED_QUERIES = 3
# The defaults of RFC 3376 section 8: Last Member Query Interval and Count, Query Interval, and
# Other Querier Present Interval.
LEAVE_QUERY_INTERVAL_S = 1.0
LEAVE_QUERIES = 2
ROUTER_QUERY_INTERVAL_S = 125.0
ROUTER_TIMEOUT_S = 255.0
# The time in which hosts respond to our query. IGMPv1 hosts always take up to 10 s.
RESPONSE_S = MAX_RESPONSE_MS / 1000 + 0.2
IGMPV1_RESPONSE_S = 11.0
# The time in which hosts respond to another querier: IGMPv2 can express at most 25.5 s.
FOREIGN_RESPONSE_S = 26.0
# 16 groups for each port of a full Linux bridge.
MAX_MEMBERSHIPS = 16384
_MEMBERSHIP_TIMEOUT_S = (MAX_MISSED_QUERIES + 1) * QUERY_INTERVAL_S

INHERITED = b""
"""Stands for the unknown members of a group that the previous process announced."""

MembershipSource = Callable[[], Mapping[bytes, Iterable[Address]]]
"""Returns the current groups of local MAC addresses that may not receive queries."""


class Snooper:
    """The IGMP and MLD snooper and querier of one peer's local segment."""

    def __init__(self, now: float, *, is_restart: bool) -> None:
        self.members: dict[bytes, dict[bytes, int]] = {}
        """For each group, its members' MAC addresses and how many queries each has missed."""
        self.has_changed = True
        """True if `group_list` may have changed. Reset by its publisher."""
        self.looped_until = -math.inf
        """Until this time, another node is known to be attached to the local segment."""
        self._source: MembershipSource = dict
        self._membership_count = 0
        self._leaving: dict[tuple[bytes, bytes], int] = {}
        """The queries that remain for each (group, member) that may have left."""
        self._started_at = self._periodic_at = now
        self._extra_query_at = now + LEAVE_QUERY_INTERVAL_S  # The first query may be lost.
        self._queried_at = self._foreign_query_at = self._igmpv1_until = -math.inf
        self._router_until = math.inf
        # A router that received traffic before the restart shows itself only with its next query.
        self._complete_at = (
            now + ROUTER_QUERY_INTERVAL_S + IGMPV1_RESPONSE_S if is_restart else math.inf
        )

    @property
    def has_router(self) -> bool:
        """True if a multicast router or another querier is on the local segment."""
        return self._router_until < math.inf

    @property
    def group_list(self) -> GroupList:
        """The list that this peer should announce."""
        return GroupList(
            tuple(sorted(self.members)), self._complete_at == math.inf, self.has_router
        )

    def inherit(self, previous: GroupList) -> None:
        """Adopt the list that the previous process persisted, until queries have verified it."""
        now = self._started_at
        if previous.is_complete:
            self._complete_at = now + RESPONSE_S
        if previous.has_router:
            self._router_until = now + ROUTER_TIMEOUT_S
        self.join(INHERITED, previous.groups, now)

    def set_source(self, source: MembershipSource, now: float) -> None:
        """Let ``source`` respond to each query, the first of which is sent soon."""
        self._source = source
        self.query_soon(now)

    def handle_local(self, frame: bytes, now: float, *, needs_querier: bool = False) -> bool:
        """Learn from a flooded local frame. Return False if it must not leave this host.

        With ``needs_querier``, a report leaves only if a querier exists (RFC 4541 section 2.1.1).
        Each new IPv6 address would otherwise cost a large mesh two broadcasts.
        """
        if (message := parse_control(frame)) is None:
            return True
        sender = frame[MAC_BYTES : 2 * MAC_BYTES]
        if sender == QUERIER_MAC:
            self.looped_until = now + 2 * QUERY_INTERVAL_S
            return False
        if message.kind in (Kind.QUERY, Kind.ROUTER):
            self.has_changed |= not self.has_router
            self._router_until = now + ROUTER_TIMEOUT_S
            self._foreign_query_at = now
            return True
        is_new = self.join(sender, message.joined, now)
        if message.is_igmpv1:
            self._igmpv1_until = now + _MEMBERSHIP_TIMEOUT_S
        # In IGMPv2 and MLDv1 only the last reporter sends a leave, so all members must confirm.
        # IGMPv1 hosts would respond too late (RFC 2236 section 5).
        doubts_all = message.kind is Kind.LEAVE and now > self._igmpv1_until and not self.has_router
        for group in message.left:
            members = self.members.get(group, {})
            for member in members if doubts_all else members.keys() & {sender}:
                self._leaving.setdefault((group, member), LEAVE_QUERIES)
                self.query_soon(now)
        if needs_querier and now > self._foreign_query_at + ROUTER_TIMEOUT_S:
            return False
        is_only_for_us = (
            message.kind in (Kind.OLD_REPORT, Kind.CURRENT_STATE)
            and now < self._queried_at + IGMPV1_RESPONSE_S
            and now > self._foreign_query_at + FOREIGN_RESPONSE_S
        )
        # An old report does not say whether it is solicited, and a querier must see each join.
        if message.kind is Kind.OLD_REPORT and message.joined[0] not in self.members:
            is_new = now > self._queried_at + RESPONSE_S
        return is_new or not is_only_for_us

    def handle_remote(self, frame: bytes, now: float) -> bool:
        """Inspect a peer's flooded frame. Return False if it must not reach the local segment."""
        if (message := parse_control(frame)) is None:
            return True
        if message.kind is Kind.QUERY:
            self._foreign_query_at = now
        # The report would suppress those of local members (RFC 4541 section 2.1.1).
        is_suppressing = message.kind is Kind.OLD_REPORT and is_snooped(message.joined[0])
        return self.has_router or not is_suppressing

    def join(self, member: bytes, groups: Iterable[bytes], now: float) -> bool:
        """Add or refresh a MAC address's memberships. Return True if any group is new here."""
        is_new = False
        for group in filter(is_snooped, groups):
            members = self.members.get(group, {})
            if member not in members and members.pop(INHERITED, None) is None:
                has_no_room = not members and len(self.members) >= MAX_GROUPS
                if has_no_room or self._membership_count >= MAX_MEMBERSHIPS:
                    self._flood_until(now + _MEMBERSHIP_TIMEOUT_S)
                    continue
                self._membership_count += 1
                is_new |= not members
            members[member] = 0
            self.members[group] = members
            self._leaving.pop((group, member), None)
            if INHERITED not in members:
                self._leaving.pop((group, INHERITED), None)
        self.has_changed |= is_new
        return is_new

    def query_soon(self, now: float) -> None:
        """Schedule an additional query, subject to a rate limit."""
        at = max(now, self._queried_at + LEAVE_QUERY_INTERVAL_S)
        self._extra_query_at = min(self._extra_query_at, at)

    def next_deadline(self) -> float:
        return min(self._periodic_at, self._extra_query_at, self._router_until, self._complete_at)

    def handle_timer(self, now: float) -> Sequence[bytes]:
        """Expire members and routers, and return the queries to write to the local segment."""
        if now >= self._router_until:
            # Other hosts' reports, which were delivered for the router, have hidden local members.
            self._router_until, self._periodic_at, self.has_changed = math.inf, now, True
            self._flood_until(now + IGMPV1_RESPONSE_S)
        if now >= self._complete_at:
            self._complete_at, self.has_changed = math.inf, True
        if now < min(self._periodic_at, self._extra_query_at):
            return ()
        for member, groups in self._source().items():
            self.join(member, (group.packed for group in groups), now)
        if now >= self._periodic_at:
            self._age_members()
            self._periodic_at = now + (
                ROUTER_QUERY_INTERVAL_S if self.has_router else QUERY_INTERVAL_S
            )
        if now >= self._extra_query_at:
            self._age_leaving()
            self._extra_query_at = now + LEAVE_QUERY_INTERVAL_S if self._leaving else math.inf
        self._queried_at = now
        # A segment with a router receives every group, and needs no second querier.
        return () if self.has_router else build_queries()

    def _flood_until(self, deadline: float) -> None:
        if self._complete_at == math.inf:
            self._complete_at, self.has_changed = deadline, True
        self._complete_at = max(self._complete_at, deadline)

    def _age_members(self) -> None:
        for group, members in list(self.members.items()):
            for member in list(members):
                members[member] += 1
                if members[member] > MAX_MISSED_QUERIES:
                    self._remove(group, member)

    def _age_leaving(self) -> None:
        for key in list(self._leaving):
            self._leaving[key] -= 1
            if self._leaving[key] < 0:
                self._remove(*key)

    def _remove(self, group: bytes, member: bytes) -> None:
        self._leaving.pop((group, member), None)
        self._membership_count -= 1
        del self.members[group][member]
        if not self.members[group]:
            del self.members[group]
            self.has_changed = True
