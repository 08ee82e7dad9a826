"""Pseudo-random rings that select a peer's neighbours when a full mesh is too large.

wire.md section 6.6 defines the rings. They have three advantages:

- Peers with the same membership view want the same links, without negotiation.
- A peer that joins or leaves changes only two links per ring.
- The union of several rings is an expander graph: it stays connected when many peers fail, and
  its diameter is small.

Unions of random Hamiltonian cycles: Law and Siu, "Distributed construction of random expander
networks" (INFOCOM 2003). Ordering by name hashes instead of by negotiation: Rapid (Suresh et al.,
USENIX ATC 2018).

The alternatives are worse. With randomly exchanged links (HyParView), a peer cannot tell which link
is missing. Chord fingers and Kademlia buckets need many links, few of which can substitute for
another. Linking only to the nearest peers could leave the mesh partitioned.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left, insort

from meshnet.ids import PeerName

# From wire.md section 6.6.
_POSITION_BYTES = 8
_POSITION_LABEL = b"meshnet ring"


def count_rings(degree: int) -> int:
    """Return the number of peer hash rings whose links use about half of the link budget (degree).

    The other half is for links established for other reasons, and for transient links while
    neighbours change. A single ring is not an expander, so there are two if ``degree`` allows.
    """
    return max(degree // 4, 2 if degree >= 4 else 1)


class Rings:
    """Orders the peers of one network deterministically on ``count`` hash rings."""

    def __init__(self, network_id: bytes, count: int) -> None:
        self._network_id = network_id
        self._rings: list[list[tuple[bytes, PeerName]]] = [[] for _ in range(count)]
        self._positions: dict[PeerName, list[tuple[bytes, PeerName]]] = {}

    def __contains__(self, peer: PeerName) -> bool:
        return peer in self._positions

    def __len__(self) -> int:
        return len(self._positions)

    def add(self, peer: PeerName) -> None:
        """Insert ``peer`` into every neighbour-selection hash ring, unless already present."""
        if peer in self._positions:
            return
        self._positions[peer] = positions = [
            (self._hash_position(number, peer), peer) for number in range(len(self._rings))
        ]
        for ring, position in zip(self._rings, positions, strict=True):
            insort(ring, position)

    def discard(self, peer: PeerName) -> None:
        """Remove ``peer`` from every neighbour-selection hash ring, if present."""
        for ring, position in zip(self._rings, self._positions.pop(peer, ()), strict=False):
            del ring[bisect_left(ring, position)]

    def get_neighbours(self, peer: PeerName) -> frozenset[PeerName]:
        """Return the peers adjacent to ``peer`` on any hash ring; ``peer`` must have been added."""
        neighbours = set()
        for ring, position in zip(self._rings, self._positions[peer], strict=True):
            at = bisect_left(ring, position)
            neighbours.add(ring[at - 1][1])
            neighbours.add(ring[(at + 1) % len(ring)][1])
        neighbours.discard(peer)
        return frozenset(neighbours)

    def _hash_position(self, number: int, peer: PeerName) -> bytes:
        data = number.to_bytes(2, "big") + self._network_id + peer
        return hashlib.blake2b(data, digest_size=_POSITION_BYTES, person=_POSITION_LABEL).digest()
