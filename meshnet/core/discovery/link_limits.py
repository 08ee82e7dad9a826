"""The link-count thresholds that govern dialling and pruning.

With the default ``--degree`` of 32 they are, in ascending order:

- 2, `MIN_OTHER_LINKS`: a peer with fewer other links depends on its link to us.
- 8, `EAGER_DIAL_LINKS`: below this, we immediately dial even peers reachable via others.
- 8, `count_isolation_links`: dropping below this suggests that the mesh is partitioned and we are
  on the minority side.
- 16, `count_ring_links`: above this, we close a link that the other end does not need.
- 16, `count_kept_links`: above this, we ask the other ends whether they need their links.
- 32, ``--degree`` itself: up to this many other peers, we want a link to each, and prune none.

The first two are independent of ``--degree``: another peer's value is unknown, and it does not
affect how many concurrent dials overload the hosts.
"""

from __future__ import annotations

from meshnet.core.discovery.rings import count_rings

# Excludes the link to us: a peer that loses one of two links still has another.
MIN_OTHER_LINKS = 2
# Dials in progress count too. Otherwise, when dozens of hosts start together, each would dial all
# the others before noticing that there are too many.
EAGER_DIAL_LINKS = 8


def count_isolation_links(degree: int) -> int:
    """Return the link count below which a partition is suspected: one per neighbour hash ring."""
    return count_rings(degree)


def count_ring_links(degree: int) -> int:
    """Return the maximum number of links to neighbours on the peer hash rings: two per ring."""
    return 2 * count_rings(degree)


def count_kept_links(degree: int) -> int:
    """Return the link count above which a peer in a partial mesh prunes the links it does not want.

    Every link costs keepalives, so a mesh that has outgrown the degree must not keep the links of
    its time as a full mesh.
    """
    return max(count_ring_links(degree), min(EAGER_DIAL_LINKS, degree))
