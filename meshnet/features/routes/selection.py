"""Selects a route's gateway, and the parts of its prefix that stay off the overlay. Sans-IO."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from meshnet.ids import Address, Network, PeerName
from meshnet.linux.routing.routes import covers

SETTLE_S = 2.0
"""How long a client without a gateway waits for its preferred one, once another is usable."""


class Candidate(NamedTuple):
    """A gateway as one client sees it. It has a ``next_hop``, or else an ``error``.

    It ``is_pending`` if its session or its offer may be about to arrive. One that ``is_restarting``
    keeps its clients, but gets no new ones. ``note`` is a doubt about a usable gateway.
    """

    nickname: str
    peer: PeerName | None = None
    next_hop: Address | None = None
    error: str = ""
    is_pending: bool = False
    is_restarting: bool = False
    note: str = ""


class GatewaySelector:
    """A sticky choice among one route's gateways, because only a gateway has its NAT state.

    Sessions and offers arrive in any order after a start, an outage or a new route. The selector
    debounces them, so that the preferred gateway wins, and not the fastest.
    """

    def __init__(self, peer: PeerName | None = None) -> None:
        self.peer = peer
        """The gateway that was last in use, which the caller sets."""
        self._usable_since: float | None = None

    def propose(
        self, candidates: Sequence[Candidate], now: float, settle_s: float = SETTLE_S
    ) -> Candidate | None:
        """Return the gateway to use, or None if packets must be rejected."""
        if not any(each.next_hop and not each.is_restarting for each in candidates):
            self._usable_since = None
        elif self._usable_since is None:
            self._usable_since = now
        is_settled = self._usable_since is not None and now >= self._usable_since + settle_s
        for each in sorted(candidates, key=lambda each: each.peer != self.peer):
            if each.next_hop and (each.peer == self.peer or not each.is_restarting):
                self._usable_since = now - settle_s  # A failover does not wait.
                return each
            if each.is_pending and not is_settled:
                break
        return None


def find_exclusions(
    prefix: Network, on_link: Collection[Network], routed: Collection[Network]
) -> set[Network]:
    """Return the parts of ``prefix`` that the host keeps reaching without the mesh.

    These are its ``on_link`` networks, and the ``routed`` ones that are no wider than ``prefix``.
    """
    if prefix in routed or any(covers(each, prefix) for each in on_link):
        return {prefix}
    return {each for each in (*on_link, *routed) if covers(prefix, each)}
