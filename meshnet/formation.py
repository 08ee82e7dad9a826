"""What a feature must know to avoid overloading a large mesh while that forms."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from meshnet.ids import PeerName


class Formation(NamedTuple):
    """A peer's view of the mesh's formation. The defaults describe a small, settled mesh."""

    is_forming: bool = False
    """True while this peer is discovering many others, or is waiting to."""
    is_newcomer: bool = False
    """True if it also depends on a better connected peer, which is a better coordinator."""
    neighbours: Collection[PeerName] | None = None
    """The linked peers, to which a request costs no new session; None in a full mesh."""
    response_s: float = 0.0
    """The time that a response may take in a partial mesh because of the local load."""
    is_congested: bool = False
    """True during a cold start of hosts that lack CPU time, when optional work should wait."""
