"""The link-state graph from which routes are computed, and the packed path metric.

Because both ends must announce a link and its cost (wire.md section 6.5), a peer cannot attract
traffic by announcing a fictitious link or a low cost, a link disappears as soon as one end loses
it, and route costs are symmetric.

A path metric is one integer, where lower is better. From the most significant bits, it packs the
total cost, the hop count (8 bits) and the next hop's name (128 bits). One addition extends a path,
and one comparison ranks two paths by all three. These operations dominate route computation, which
covers 16,000 links per table in a mesh of 1,000 peers.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from meshnet.ids import PEER_NAME_BYTES, PeerName

_NEXT_HOP_BITS = 8 * PEER_NAME_BYTES
_COST_SHIFT = _NEXT_HOP_BITS + 8
_HOP = 1 << _NEXT_HOP_BITS
_NEXT_HOP_MASK = _HOP - 1
_HOPS_MASK = (1 << _COST_SHIFT) - _HOP
_NO_LINKS: Mapping[PeerName, int] = {}

ZERO_METRIC = 0
"""The metric of the path from a peer to itself."""
INFINITE_METRIC = 1 << 192
"""The metric of an unreachable peer: greater than that of any path, also after adding a link."""


def find_present_peers(
    us: PeerName, linked: Collection[PeerName], announced: Mapping[PeerName, Collection[PeerName]]
) -> frozenset[PeerName]:
    """Return this peer, its neighbours and every peer that a reachable peer announces a link to.

    Reachability follows mutually announced links and all local ones (``linked``), without a hop
    limit, visiting each link once. Routes would omit peers whose record is missing. Connected peers
    with the same records get the same result, so they agree on removals (wire.md section 6.7).
    """
    present = {us, *linked}
    reached = {us, *linked}
    frontier = list(linked)
    while frontier:
        peer = frontier.pop()
        for neighbour in announced.get(peer, ()):
            present.add(neighbour)
            if neighbour not in reached and peer in announced.get(neighbour, ()):
                reached.add(neighbour)
                frontier.append(neighbour)
    return frozenset(present)


def encode_link(cost: int) -> int:
    """Return the amount that one link with ``cost`` adds to a path metric."""
    return (cost << _COST_SHIFT) + _HOP


def encode_next_hop(peer: PeerName) -> int:
    """Return the extra amount that ``peer`` adds to a path metric as the next hop."""
    return int.from_bytes(peer, "big")


def encode_hops(hops: int) -> int:
    """Return the hop-count field of a path metric with ``hops`` links."""
    return hops << _NEXT_HOP_BITS


def mask_hops(metric: int) -> int:
    """Mask a packed path metric down to its hop-count field, without shifting the field."""
    return metric & _HOPS_MASK


def unpack_metric(metric: int) -> tuple[int, int, PeerName]:
    """Unpack a path metric into its cost, hop count and next hop."""
    next_hop = PeerName((metric & _NEXT_HOP_MASK).to_bytes(PEER_NAME_BYTES, "big"))
    return metric >> _COST_SHIFT, (metric & _HOPS_MASK) >> _NEXT_HOP_BITS, next_hop


class LinkGraph:
    """The weighted graph of links between all peers, as seen by the local peer ``us``.

    Local links are valid even before the other end announces them.
    """

    def __init__(self, us: PeerName) -> None:
        self.us = us
        self._announced: dict[PeerName, Mapping[PeerName, int]] = {}
        self._links: dict[PeerName, dict[PeerName, int]] = {}
        self.links = 0
        """The number of valid links."""

    def neighbours(self, peer: PeerName) -> Mapping[PeerName, int]:
        """Return a live mapping of ``peer``'s neighbours to the metrics of their links."""
        return self._links.get(peer, _NO_LINKS)

    def announce(self, peer: PeerName, costs: Mapping[PeerName, int]) -> list[PeerName]:
        """Replace the links that ``peer`` announces, and return the ends of all changed links.

        Each cost must be at least 1. The graph retains ``costs``, so the caller must not modify it.
        """
        before = self._announced.get(peer, _NO_LINKS)
        if costs:
            self._announced[peer] = costs
        else:
            self._announced.pop(peer, None)
        # Sort for deterministic output.
        differing = sorted({other for other, _ in before.items() ^ costs.items()})
        changed = [other for other in differing if self._update_link(peer, other)]
        return [peer, *changed] if changed else []

    def _update_link(self, one: PeerName, other: PeerName) -> bool:
        """Recompute the routing graph's edge between two peers and return True if it changed."""
        cost = self._cost_between(one, other)
        link = encode_link(cost) if cost is not None else None
        before = self._links.get(one, _NO_LINKS).get(other)
        if link == before:
            return False
        self.links += (link is not None) - (before is not None)
        for end, far_end in ((one, other), (other, one)):
            if link is not None:
                self._links.setdefault(end, {})[far_end] = link
            else:
                del self._links[end][far_end]
                if not self._links[end]:
                    del self._links[end]
        return True

    def _cost_between(self, one: PeerName, other: PeerName) -> int | None:
        forward = self._announced.get(one, _NO_LINKS).get(other)
        reverse = self._announced.get(other, _NO_LINKS).get(one)
        if one == self.us and reverse is None:
            reverse = forward
        elif other == self.us and forward is None:
            forward = reverse
        if forward is None or reverse is None or one == other:
            return None
        return max(forward, reverse)
