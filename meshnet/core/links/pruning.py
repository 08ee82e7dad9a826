"""Link pruning: closes links that neither end needs, by agreement (wire.md section 3.7).

Because both ends must agree, a link that either end wants survives even if their views of the mesh
differ. A peer with few links refuses, so none is left without links.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

from meshnet.core.discovery.link_limits import MIN_OTHER_LINKS, count_kept_links
from meshnet.core.discovery.neighbours import Neighbours
from meshnet.core.links.manager import LinkManager
from meshnet.core.timers import floor_to_second
from meshnet.core.topology.records import PeerRecord
from meshnet.errors import CloseCode
from meshnet.ids import PeerName
from meshnet.wire.messages import MessageType

# Interval between pruning rounds while there are too many links.
ROUND_S = 2.0
# A link must be unwanted for this long, so that one that flaps under churn is kept.
MIN_UNWANTED_S = 5.0
# A peer that kept its link is asked again after this time, as its needs may have changed.
REQUEST_INTERVAL_S = 60.0


class Claim(enum.IntEnum):
    """The precedence of a peer's link when the link limit is reached."""

    NONE = 0
    """The peer has enough links without ours."""
    NEEDED = 1
    """The peer has few other links, or is our ring neighbour."""
    CONFIGURED = 2
    """The user configured the peer's address.

    A malicious peer can fake enough `NEEDED` peers to fill every slot, but it cannot fake this.
    """


class LinkPruner:
    """Prunes surplus links, and selects links to evict when the link limit is reached."""

    def __init__(
        self,
        our_name: PeerName,
        links: LinkManager,
        neighbours: Neighbours,
        records: Mapping[PeerName, PeerRecord],
    ) -> None:
        self._our_name = our_name
        self._links = links
        self._neighbours = neighbours
        self._records = records
        self._kept_links = count_kept_links(neighbours.degree)
        # For each unwanted link: when it became unwanted, and when we last sent UNNEEDED.
        self._unwanted_since: dict[PeerName, float] = {}
        self._requested_at: dict[PeerName, float] = {}
        self._next_round: float | None = None

    def links_changed(self, now: float) -> None:
        """Start or stop the pruning timer after the number of links has changed."""
        if self._surplus <= 0:
            self._next_round = None
        elif self._next_round is None:
            self._next_round = floor_to_second(now + ROUND_S)

    def handle_timer(self, now: float) -> None:
        """Run a link pruning round if one is due: ask peers to close the surplus links."""
        self.links_changed(now)  # The mesh may have become partial or full.
        if self._next_round is None or now < self._next_round:
            return
        self._next_round = floor_to_second(now + ROUND_S)
        if spread_s := self._neighbours.cold_start.estimate_linking_s(len(self._records), now):
            # Routes still use the surplus links, and each loss makes all neighbours publish early.
            self._next_round += spread_s * (1 + self._our_name[0] / 255)
            return
        linked, wants = self._links.by_peer, self._neighbours.wants
        unwanted = {peer: self._unwanted_since.get(peer, now) for peer in linked if not wants(peer)}
        self._unwanted_since = unwanted
        self._requested_at = {p: at for p, at in self._requested_at.items() if p in unwanted}
        eligible = [
            peer
            for peer, since in unwanted.items()
            if now - since >= MIN_UNWANTED_S and now >= self._next_request_at(peer)
        ]
        for peer in sorted(eligible, key=self._distance_to)[: max(self._surplus, 0)]:
            self._requested_at[peer] = now
            self._links.send(peer, MessageType.UNNEEDED, b"")

    def next_deadline(self) -> float | None:
        return self._next_round

    def receive_unneeded(self, peer: PeerName, now: float) -> None:
        """Handle a peer's request to prune its link: close the link unless this node needs it."""
        linked, neighbours = self._links.by_peer, self._neighbours
        link = linked.get(peer)
        if link is None or neighbours.wants(peer) or len(linked) <= neighbours.ring_links:
            return
        self._links.close(link, CloseCode.UNNEEDED_LINK, CloseCode.UNNEEDED_LINK.text, now)

    def select_eviction(self, newcomer: PeerName | None) -> PeerName | None:
        """Return the peer whose link to evict for ``newcomer`` at the link limit, or None.

        ``newcomer`` is None for a configured address whose peer is not known yet. Only a peer with
        a strictly lower claim is evicted, so two peers cannot keep evicting each other.
        """
        claim = Claim.CONFIGURED if newcomer is None else self._get_claim(newcomer)
        if claim is Claim.NONE:
            return None
        last = min(self._links.by_peer, key=self._get_precedence)
        return last if self._get_claim(last) < claim else None

    def _get_precedence(self, peer: PeerName) -> tuple[Claim, bool, int]:
        """Return the sort key for evicting the link to ``peer``; the lowest is evicted first.

        Ring neighbours outrank other `NEEDED` peers, because claiming to have few links is easier
        than finding a name adjacent to ours.
        """
        is_wanted = self._neighbours.always_wants(peer)
        return self._get_claim(peer), is_wanted, self._distance_to(peer)

    def _get_claim(self, peer: PeerName) -> Claim:
        if self._neighbours.is_configured(peer):
            return Claim.CONFIGURED
        is_needed = self._neighbours.always_wants(peer) or self._depends_on_us(peer)
        return Claim.NEEDED if is_needed else Claim.NONE

    @property
    def _surplus(self) -> int:
        if not self._neighbours.is_partial_mesh:
            return 0
        return len(self._links.by_peer) - self._kept_links

    def _next_request_at(self, peer: PeerName) -> float:
        requested_at = self._requested_at.get(peer)
        return 0.0 if requested_at is None else requested_at + REQUEST_INTERVAL_S

    def _depends_on_us(self, peer: PeerName) -> bool:
        """Return True if ``peer`` has few other links, or may be our only path to other peers."""
        record = self._records.get(peer)
        if record is None or not self._neighbours.reaches(peer):
            return True
        others = len(record.links) - (self._our_name in record.links)
        return others < MIN_OTHER_LINKS

    def _distance_to(self, peer: PeerName) -> int:
        """Return the XOR distance to ``peer``, so that nodes do not all prune the same peer."""
        return int.from_bytes(self._our_name, "big") ^ int.from_bytes(peer, "big")
