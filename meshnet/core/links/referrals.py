"""Referrals: a host that many others have configured hands them on (wire.md section 3.10).

That host, the *referrer*, would otherwise send the whole state to each newcomer, and relay for all
of them. The specification defines when a newcomer *releases* an address, and when it *insists*.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from ipaddress import ip_address
from itertools import islice

import attrs

from meshnet.core.discovery.join_burst import MAX_BURST_S
from meshnet.core.discovery.link_limits import EAGER_DIAL_LINKS
from meshnet.core.discovery.neighbours import Neighbours
from meshnet.core.discovery.target import DialPriority
from meshnet.core.discovery.targets import Targets
from meshnet.core.links.link import Link
from meshnet.core.links.manager import LinkManager
from meshnet.core.topology.records import PeerRecord, pack_endpoint, read_endpoint
from meshnet.core.topology.routes import find_present_peers
from meshnet.errors import CloseCode
from meshnet.ids import PEER_NAME_BYTES, TRANSIENT, Endpoint, PeerName
from meshnet.ports import Rng
from meshnet.wire.crypto import HASH_BYTES
from meshnet.wire.cursor import Cursor
from meshnet.wire.link import ACCEPTS_REFERRAL, REFERRALS

# The second peer survives the failure of the first, and gives gossip a path around the referrer.
REFERRED_PEERS = 2
# Each candidate gets this many newcomers before any gets more, which keeps their link counts low.
REFERRALS_PER_PEER = 5
# A referred newcomer is itself a candidate for this long.
RECENT_S = 30.0
# A host that fewer neighbours have configured has its many links for another reason.
MIN_CONFIGURERS = 6
# The referrer gets one redial in this time, from all peers together.
REDIAL_INTERVAL_PER_PEER_S = 5.0
# Invented peers must not postpone the redial for ever.
MAX_COUNTED_PEERS = 500
# A node that cannot link to this share of its ring neighbours keeps its configured links.
MAX_UNLINKED_SHARE = 0.25
RING_CHECK_INTERVAL_S = 5.0


@attrs.define(eq=False, repr=False)
class _Release:
    since: float
    was_reachable: bool
    ring_check_at: float = 0.0
    referred: list[PeerName] = attrs.field(factory=list)


class Referrals:
    """Refers newcomers to other peers, and decides when to redial a released address."""

    def __init__(
        self,
        our_name: PeerName,
        links: LinkManager,
        records: Mapping[PeerName, PeerRecord],
        neighbours: Neighbours,
        targets: Targets,
        get_digest: Callable[[], bytes],
        rng: Rng,
        now: float,
    ) -> None:
        self._our_name = our_name
        self._links = links
        self._linked = links.by_peer
        self._records = records
        self._neighbours = neighbours
        self._targets = targets
        self._get_digest = get_digest
        self._rng = rng
        self._started_at = now
        self._recent: dict[PeerName, tuple[str, float]] = {}
        """The host of each peer that this node has just referred, and when to forget it."""
        self._referral_counts: Counter[PeerName] = Counter()
        self._released: dict[PeerName, _Release] = {}
        self._confirmed_at: dict[PeerName, float] = {}
        """When each referrer last had our state. A flapping route must not reset this time."""

    def is_starting(self, now: float) -> bool:
        """Return True while unverified signs of a large mesh count. Anyone can fake them."""
        return now < self._started_at + MAX_BURST_S

    # The referrer.

    def build_referral(self, link: Link, now: float) -> bytes | None:
        """Return the body of a REFERRAL message, or None if the dialler should get its link."""
        newcomer = link.peer
        assert newcomer is not None, "only authenticated peers are referred"
        self._recent = {peer: each for peer, each in self._recent.items() if now < each[1]}
        if not self._recent:
            # Otherwise unverified newcomers would eventually precede all neighbours.
            self._referral_counts.clear()
        if not self._is_crowded(now) or self._neighbours.always_wants(newcomer):
            return None
        candidates = list(islice(self._iter_candidates(newcomer), EAGER_DIAL_LINKS))
        if len(candidates) < REFERRED_PEERS:
            return None
        chosen = dict(sorted(candidates, key=lambda _: self._rng(4))[:REFERRED_PEERS])
        self._neighbours.expect_partial_mesh(now)
        if not self._neighbours.reaches(newcomer):  # A periodic redial ignores the peers.
            self._referral_counts.update(chosen.keys())
            if len(self._recent) < MAX_COUNTED_PEERS:
                self._recent[newcomer] = link.remote.host, now + RECENT_S
        packed = (peer + pack_endpoint(endpoint) for peer, endpoint in chosen.items())
        return self._get_digest() + b"".join(packed)

    def _iter_candidates(self, newcomer: PeerName) -> Iterator[tuple[PeerName, Endpoint]]:
        """Yield the neighbours, and then the recent newcomers, which thus form a shallow tree."""
        hosts = {peer: link.remote.host for peer, link in self._linked.items()}
        hosts |= {peer: host for peer, (host, _) in self._recent.items()}
        counts = self._referral_counts = Counter({p: self._referral_counts[p] for p in hosts})
        for peer in sorted(hosts, key=lambda peer: counts[peer] // REFERRALS_PER_PEER):
            if peer != newcomer and (endpoint := self._find_endpoint(peer, hosts[peer])):
                yield peer, endpoint

    def _is_crowded(self, now: float) -> bool:
        """Return True at ``--degree`` links, or earlier if more hosts than that are connecting."""
        if sum(map(self._seems_configured, self._linked.values())) < MIN_CONFIGURERS:
            return False
        degree = self._neighbours.degree
        connecting = {link.remote.host for link in self._links if not (link.peer or link.outbound)}
        expected = len(self._linked.keys() | self._recent.keys())
        if self.is_starting(now):
            expected += len(connecting)
        return expected >= degree and len(self._linked) >= EAGER_DIAL_LINKS

    def _seems_configured(self, link: Link) -> bool:
        """Return True if the other end has probably configured this host, even if it insisted."""
        if link.outbound or link.authenticated is None:
            return False
        has_offered = bool(link.authenticated.capabilities & ACCEPTS_REFERRAL)
        return has_offered or link.peer not in self._neighbours.ring_neighbours

    def _find_endpoint(self, peer: PeerName, host: str) -> Endpoint | None:
        """Return where a newcomer can probably dial a peer that is connected from ``host``."""
        record = self._records.get(peer)
        if record is None:
            # In a cold start, handshakes overtake records. Most meshes use a single port.
            is_routable = not (ip_address(host).is_loopback or ip_address(host).is_link_local)
            ours = self._records[self._our_name].endpoints
            return Endpoint(host, ours[0].port) if ours and is_routable else None
        if record.description.capabilities & TRANSIENT:
            return None
        # A peer behind a NAT does not announce the address from which it connects.
        return next((each for each in record.endpoints if each.host == host), None)

    # The newcomer.

    @property
    def is_following(self) -> bool:
        """True if this node has joined, or is joining, through referred peers."""
        return any(release.referred for release in self._released.values())

    def is_referred_to(self, peer: PeerName | None) -> bool:
        return any(peer in release.referred for release in self._released.values())

    def receive_referral(self, referrer: PeerName, body: bytes, now: float) -> None:
        """Release the referrer's address, and dial the referred peers. Raises MalformedError."""
        cursor = Cursor(body)
        digest = cursor.read_bytes(HASH_BYTES)
        referred = {
            PeerName(cursor.read_bytes(PEER_NAME_BYTES)): read_endpoint(cursor)
            for _ in range(REFERRED_PEERS)
        }
        if referrer in self._released:
            self._targets.release(referrer)  # The referrer has several configured addresses.
            return
        if digest == self._get_digest() or referrer not in self._confirmed_at:
            self._confirmed_at[referrer] = now
        release = self._release(referrer, now)
        if self._needs_confirmation(referrer, now):
            # The neighbours may be withholding state, as in an eclipse attack.
            self._redial(referrer, now, insists=True)
        elif not release.was_reachable:
            self._neighbours.expect_partial_mesh(now)
            release.referred = [peer for peer in referred if peer != self._our_name]
            for peer in release.referred:
                if peer not in self._records:
                    self._targets.set_discovered(peer, [referred[peer]], now)
                self._targets.set_priority(peer, DialPriority.WANTED, now)

    def release_if_redundant(self, link: Link, now: float) -> bool:
        """Release a configured link whose peer has far too many; return True to close it."""
        assert link.authenticated is not None, "only established links are pruned"
        peer, neighbours = link.authenticated.peer, self._neighbours
        record = self._records.get(peer)
        if record is None or len(record.links) <= neighbours.degree + neighbours.ring_links:
            return False
        if not link.authenticated.capabilities & link.protocol.capabilities & REFERRALS:
            return False
        if not neighbours.is_configured(peer) or peer in neighbours.ring_neighbours:
            return False
        if self._lacks_ring_links(lambda _peer: True) or not self._has_detour_to(peer):
            return False
        self._confirmed_at[peer] = now
        self._release(peer, now)
        return True

    def _has_detour_to(self, peer: PeerName) -> bool:
        """Return True if a path leads to ``peer`` without our link to it."""
        announced = {name: each.links for name, each in self._records.items() if name != peer}
        return peer in find_present_peers(self._our_name, self._linked.keys() - {peer}, announced)

    def poll(self, now: float) -> None:
        """Redial the released addresses that are due. The timers of links and dials call this."""
        for referrer, release in list(self._released.items()):
            if referrer in self._linked or not self._targets.is_released(referrer):
                self._redial(referrer, now, insists=False)
            elif self._neighbours.reaches(referrer):
                release.was_reachable = True
                self._poll_reachable(referrer, release, now)
            elif release.was_reachable:
                self._redial(referrer, now, insists=not self._linked)
            elif all(map(self._has_failed, release.referred)) or now >= release.since + MAX_BURST_S:
                self._redial(referrer, now, insists=True)
            elif self._needs_confirmation(referrer, now):
                self._redial(referrer, now, insists=False)

    def _needs_confirmation(self, referrer: PeerName, now: float) -> bool:
        peers = min(max(len(self._records), self._neighbours.degree), MAX_COUNTED_PEERS)
        jitter = 0.5 + self._our_name[0] / 255
        return now >= self._confirmed_at[referrer] + REDIAL_INTERVAL_PER_PEER_S * peers * jitter

    def _poll_reachable(self, referrer: PeerName, release: _Release, now: float) -> None:
        if self._needs_confirmation(referrer, now):
            self._redial(referrer, now, insists=False)
        elif now >= release.ring_check_at:
            release.ring_check_at = now + RING_CHECK_INTERVAL_S
            if not self._neighbours.exceeds_degree or self._lacks_ring_links(self._has_failed):
                self._redial(referrer, now, insists=True)

    def _lacks_ring_links(self, counts: Callable[[PeerName], bool]) -> bool:
        wanted = self._neighbours.ring_neighbours
        unlinked = wanted - self._linked.keys()
        return sum(map(counts, unlinked)) > MAX_UNLINKED_SHARE * len(wanted)

    def _has_failed(self, peer: PeerName) -> bool:
        """Return True if ``peer`` cannot be dialled. A slow handshake only shows overload."""
        return all(
            target.consecutive_failures and target.close_code is not CloseCode.TIMEOUT
            for target in self._targets.find_by_peer(peer)
        )

    def _release(self, referrer: PeerName, now: float) -> _Release:
        self._targets.release(referrer)
        release = self._released[referrer] = _Release(now, self._neighbours.reaches(referrer))
        return release

    def _redial(self, referrer: PeerName, now: float, *, insists: bool) -> None:
        for peer in self._released.pop(referrer).referred:
            if peer in self._records:
                self._targets.set_priority(peer, self._neighbours.get_priority(peer), now)
            else:
                self._targets.set_discovered(peer, (), now)
        self._targets.resume(referrer, now, insists=insists)
