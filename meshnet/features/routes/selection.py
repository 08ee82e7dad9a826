"""Selects a route's gateway. Sans-IO."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from meshnet.ids import Address, PeerName

HOLD_S = 5.0
"""How long a client waits for a gateway: after losing it, and once another one is usable.

That outlasts the restart of a gateway's node, as in a package upgrade.
"""


class Candidate(NamedTuple):
    """A gateway as one client sees it. It has a ``next_hop``, or else an ``error``.

    It ``is_pending`` if its session or its offer may be about to arrive. One that ``is_held`` has
    just become unreachable: it keeps its clients, but gets no new ones. ``note`` is a doubt about a
    usable gateway.
    """

    nickname: str
    peer: PeerName | None = None
    next_hop: Address | None = None
    error: str = ""
    is_pending: bool = False
    is_held: bool = False
    note: str = ""


class GatewaySelector:
    """Chooses among one route's gateways.

    Sessions and offers arrive in any order after a start, an outage or a new route. The selector
    debounces them, so that the preferred gateway wins, and not the fastest.
    """

    def __init__(self, peer: PeerName | None = None) -> None:
        self.peer = peer
        """The gateway that was last in use, which the caller sets."""
        self._usable_since: float | None = None

    def propose(
        self,
        candidates: Sequence[Candidate],
        now: float,
        settle_s: float = HOLD_S,
        *,
        masquerade: bool = True,
    ) -> Candidate | None:
        """Return the gateway to use, or None if packets must be rejected.

        With ``masquerade``, the last gateway is preferred, because only it has the NAT state.
        Without it, all clients must follow the list, because the network has one return route.
        """
        if not any(each.next_hop and not each.is_held for each in candidates):
            self._usable_since = None
        elif self._usable_since is None:
            self._usable_since = now
        is_settled = self._usable_since is not None and now >= self._usable_since + settle_s
        for each in sorted(candidates, key=lambda each: masquerade and each.peer != self.peer):
            if each.next_hop and (each.peer == self.peer or not each.is_held):
                self._usable_since = now - settle_s  # A failover does not wait.
                return each
            if each.is_pending and not is_settled:
                break
        return None
