"""Neighbour selection: a full mesh while there are few peers, otherwise the ring neighbours.

`Neighbours` receives the set of reachable peers and sets each one's `DialPriority` in `Targets`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet

from meshnet.core.discovery.cold_start import ColdStart
from meshnet.core.discovery.dial_delays import ROUTE_WAIT_S
from meshnet.core.discovery.join_burst import JoinBurst
from meshnet.core.discovery.link_limits import count_isolation_links, count_ring_links
from meshnet.core.discovery.rings import Rings, count_rings
from meshnet.core.discovery.target import DialPriority
from meshnet.core.discovery.targets import Targets
from meshnet.core.timers import earliest
from meshnet.ids import Endpoint, PeerName

# Default of --degree. When 80 % of a thousand peers fail, 91 % of the survivors are still connected
# before any redial. With 16 it would be 48 %.
DEFAULT_DEGREE = 32
# A lower degree gives a single ring, which partitions when two of its peers fail.
MIN_DEGREE = 4
# Hysteresis: the mesh must stay at or below --degree for this long before we return to a full mesh.
FULL_MESH_AFTER_S = 60.0
# A joining peer may discover a thousand others within a second, and each may change its ring
# neighbours. If we have enough links, debounce the dial to a new neighbour by this long.
NEIGHBOUR_DEBOUNCE_S = 0.5
# After a restart, our former neighbours have this long to respond before we dial other peers.
RESTART_GRACE_S = 1.0
# The peers with the most links lag far more than this node, which must not time them out.
BACKOFF_PACES = 10.0


class Neighbours:
    """Selects the peers to which this node wants links.

    Two peers with the same set of reachable peers agree on whether they want a link to each other.
    """

    def __init__(
        self,
        our_name: PeerName,
        network_id: bytes,
        degree: int,
        targets: Targets,
        estimate_response_s: Callable[[float], float] = lambda _now: 0.0,
        estimate_max_response_s: Callable[[float], float] = lambda _now: 0.0,
    ) -> None:
        self.degree = degree
        """Up to this number of other reachable peers, we want a link to each."""
        self._our_name = our_name
        self._network_id = network_id
        self._targets = targets
        self.ring_links = count_ring_links(degree)
        """Above this link count, we close a link that neither end needs."""
        self._isolation_links = count_isolation_links(degree)
        self._ring_count = count_rings(degree)
        self._rings = Rings(network_id, self._ring_count)
        self._rings.add(our_name)
        self._reachable: frozenset[PeerName] = frozenset()
        self._ring_neighbours: frozenset[PeerName] = frozenset()
        # Newly discovered peers, which we dial before knowing whether they are reachable.
        self._provisional: set[PeerName] = set()
        self._grace_ends_at: float | None = None
        self._exceeds_degree = False
        self._small_since: float | None = None
        self._links_before = 0
        self.cold_start = ColdStart(
            self.ring_links, estimate_max_response_s, lambda: self.is_partial_mesh
        )
        self._burst = JoinBurst(estimate_response_s, self.cold_start.get_pace_s)
        self._linking_until = self._publish_at = 0.0

    @property
    def is_partial_mesh(self) -> bool:
        """True if the mesh has more peers than the degree, or may have once all have joined."""
        return self._exceeds_degree or bool(self._burst.deferred)

    @property
    def exceeds_degree(self) -> bool:
        """True if the mesh has more peers than the degree, and so is not a full mesh."""
        return self._exceeds_degree

    @property
    def ring_neighbours(self) -> frozenset[PeerName]:
        return self._ring_neighbours

    def expect_partial_mesh(self, now: float) -> None:
        """Assume that the mesh exceeds the degree, before the routes that show it are known."""
        if not self._exceeds_degree:
            self._exceeds_degree = True
            self._small_since = now
            self.cold_start.suspect(now)
            self._burst.expect(self._targets.discovered, now)
            self._update_priorities(self._burst.deferred, now)

    def may_announce_to_all(self) -> bool:
        """Return True if this host's addresses are announced by broadcast, not to each peer."""
        return self._exceeds_degree and not self.is_joining

    @property
    def is_joining(self) -> bool:
        """True during a burst of most known peers, to which this node is therefore new as well."""
        known = self._targets.discovered_count
        is_early = self._exceeds_degree and self._burst.is_expected
        return is_early or 2 * len(self._burst.deferred) > known

    def estimate_backoff_s(self, now: float) -> float:
        """Return the overload backoff that the busiest neighbours probably have."""
        return BACKOFF_PACES * self.cold_start.get_pace_s(now) if self._burst.deferred else 0.0

    def record_first_fragment(self, now: float) -> None:
        """Prolong a paced burst, because a peer has only now written to one of its channels."""
        if self._burst.deferred and self.cold_start.get_pace_s(now):
            self._burst.extend(0.0, now)

    def expects_links(self, now: float) -> bool:
        """Return True if a paced cold start will add more links, which can share one record."""
        is_linking = bool(self._burst.deferred) or now < self._publish_at
        return is_linking and bool(self.cold_start.get_pace_s(now))

    def reaches(self, peer: PeerName) -> bool:
        """Return True if ``peer`` is reachable, directly or via relays."""
        return peer in self._reachable

    def wants(self, peer: PeerName) -> bool:
        """Return True if this node wants a link to ``peer``."""
        return not self._exceeds_degree or self.always_wants(peer)

    def always_wants(self, peer: PeerName) -> bool:
        """Return True if ``peer`` is configured or a hash ring neighbour, so needs a link."""
        return peer in self._ring_neighbours or self.is_configured(peer)

    def is_configured(self, peer: PeerName) -> bool:
        """Return True if ``peer`` responds at an address that the user configured."""
        return self._targets.is_configured(peer)

    def get_priority(self, peer: PeerName) -> DialPriority:
        """Return the dial priority of a discovered peer.

        A configured address does not affect the result, because it has a target of its own.
        """
        if peer in self._burst.deferred:
            return DialPriority.UNNEEDED
        if peer not in self._reachable:
            return DialPriority.UNREACHABLE
        wanted = not self._exceeds_degree or peer in self._ring_neighbours
        return DialPriority.WANTED if wanted else DialPriority.UNNEEDED

    def add_new_peers(
        self, discovered: AbstractSet[PeerName], expected: AbstractSet[PeerName], now: float
    ) -> None:
        """Defer the dials to new peers if many are joining.

        A neighbour has links to the ``expected`` peers, whose records have yet to arrive.
        """
        was_burst = bool(self._burst.deferred)
        self._burst.add(discovered, expected, now)
        if not was_burst:
            self._update_priorities(self._burst.deferred, now)

    def get_initial_priority(self, peer: PeerName, now: float) -> DialPriority:
        """Return the dial priority of a just-discovered peer, whose route may not be known yet."""
        discovered = self._targets.discovered_count
        if discovered >= self.degree or self._exceeds_degree:
            self._end_grace(now)
        elif discovered < self._isolation_links and peer not in self._burst.deferred:
            # We know few peers, so we want a link to every reachable one. This one is probably
            # reachable via the peer that announced it.
            self._provisional.add(peer)
            if self._grace_ends_at is None:
                self._grace_ends_at = now + ROUTE_WAIT_S
            return DialPriority.WANTED
        return self.get_priority(peer)

    def restore_known_peers(self, known: Mapping[PeerName, Iterable[Endpoint]], now: float) -> None:
        """Schedule dials to the peers that were ``known`` before this node restarted.

        If all of them return, as after a power cut, we want links to our ring neighbours. Those are
        dialled first, and the others later, as unreachable peers.
        """
        rings = Rings(self._network_id, self._ring_count)
        for peer in (self._our_name, *known):
            rings.add(peer)
        ring_neighbours = sorted(rings.get_neighbours(self._our_name))
        for peer in ring_neighbours:
            self._targets.set_discovered(peer, known[peer], now)
        self._provisional.update(ring_neighbours)
        self._grace_ends_at = now + RESTART_GRACE_S if ring_neighbours else None
        for peer in sorted(known.keys() - self._provisional):
            self._targets.set_discovered(peer, known[peer], now, priority=DialPriority.UNREACHABLE)

    def update_reachable(self, reachable: AbstractSet[PeerName], now: float) -> None:
        """Update the hash rings and dial priorities from the set of other reachable peers."""
        before, self._reachable = self._reachable, frozenset(reachable)
        joined, left = self._reachable - before, before - self._reachable
        for peer in joined:
            self._rings.add(peer)
        for peer in left:
            self._rings.discard(peer)
        old_neighbours = self._ring_neighbours
        if joined or left:
            self._targets.set_reachable(self._reachable)
            self._ring_neighbours = self._rings.get_neighbours(self._our_name)
        self._burst.update_reachable(joined, self._reachable, now)
        if left and not self._reachable:
            self._burst.end(now)
        exceeded_degree = self._exceeds_degree
        self._update_mesh_mode(now)
        if self._exceeds_degree is not exceeded_degree:
            changed = self._reachable | left
        else:
            changed = joined | left
            if self._exceeds_degree:
                changed |= old_neighbours ^ self._ring_neighbours
        self._update_priorities(changed, now)
        self._update_boost(now)

    def handle_timer(self, now: float) -> float | None:
        """Run due timers. After joining a large mesh, return when to announce our addresses."""
        self.cold_start.end_if_settled(now)
        was_joining, announce_at = self.is_joining, None
        if deferred := self._burst.pop_if_ended(now):
            linking_s = self.cold_start.estimate_linking_s(len(deferred), now)
            self._linking_until = now + linking_s
            # The records follow the links, spread over half as long.
            self._publish_at = self._linking_until + linking_s / 2 * self._our_name[0] / 255
            self._update_priorities(deferred, now)
            if was_joining and self._exceeds_degree:
                announce_at = now + self._burst.estimate_linking_s() * (1 + self._our_name[0] / 255)
        if self._grace_ends_at is not None and now >= self._grace_ends_at:
            self._end_grace(now)
            self._update_boost(now)
        if self._small_since is not None and now >= self._small_since + FULL_MESH_AFTER_S:
            self.update_reachable(self._reachable, now)
        return announce_at

    def next_deadline(self) -> float | None:
        small_until = None if self._small_since is None else self._small_since + FULL_MESH_AFTER_S
        return earliest(self._grace_ends_at, small_until, self._burst.next_deadline())

    def _update_priorities(self, peers: AbstractSet[PeerName], now: float) -> None:
        has_enough_links = self._targets.expected_link_count >= self.ring_links
        delay_s = NEIGHBOUR_DEBOUNCE_S if has_enough_links else 0.0
        can_wait = self._targets.linked_count > 0
        linking_s = max(0.0, self._linking_until - now) if can_wait else 0.0
        for peer in sorted(peers):
            # Both ends of a link draw the same share of the time.
            spread_s = linking_s * (self._our_name[0] ^ peer[0]) / 256
            wait_s = max(delay_s, spread_s)
            self._targets.set_priority(peer, self.get_priority(peer), now, delay_s=wait_s)

    def _end_grace(self, now: float) -> None:
        """End the grace period of newly discovered peers, marking those without a route."""
        for peer in sorted(self._provisional - self._reachable):
            self._targets.set_priority(peer, self.get_priority(peer), now)
        self._provisional.clear()
        self._grace_ends_at = None

    def _update_mesh_mode(self, now: float) -> None:
        if len(self._reachable) > self.degree:
            self._exceeds_degree, self._small_since = True, None
        elif self._exceeds_degree and self._small_since is None:
            self._small_since = now
        elif self._small_since is not None and now >= self._small_since + FULL_MESH_AFTER_S:
            self._exceeds_degree, self._small_since = False, None

    def _update_boost(self, now: float) -> None:
        """Boost dials to unreachable peers if we may be on the minority side of a partition.

        That is likely if we lost links and have almost none left; the majority has no reason to
        look for us. If we have just discovered peers, wait for the links to them first.
        """
        links, before = self._targets.linked_count, self._links_before
        self._links_before = links
        if links >= self._isolation_links:
            self._targets.end_boost()
        elif self._grace_ends_at is None and (links < before or not self._reachable):
            self._targets.boost(now)
