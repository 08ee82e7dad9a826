"""Detects a MAC address that is in use on two hosts, from the moves of its ownership.

Each host takes the address back whenever its own device sends a frame, whereas a migration moves it
once. Counting moves is also how EVPN detects duplicates (RFC 7432 section 15.1).

An idle duplicate sends nothing, so a host that loses an address probes its own segment for it. A
reply takes the address back, until the other host's probe returns it a moment later.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator

from meshnet._util.backoff import compute_backoff_s
from meshnet.core.switch.address_conflicts import VRRP_PREFIXES
from meshnet.core.switch.switch import FLAPPING_MOVES
from meshnet.core.timers import Timers
from meshnet.ids import PeerName

# Two nearly idle machines take turns only about once a minute.
WINDOW_S = 600.0
# A duplicate is resolved once it has stayed in place for as long as its last moves took.
MIN_HOLD_S = 30.0
# The backoff confirms a duplicate within 4 s, and then renews the finding within `MIN_HOLD_S`.
_MIN_PROBE_INTERVAL_S = 0.25
_MAX_PROBE_INTERVAL_S = 20.0
_MAX_TRACKED = 1024


class DuplicateMacs:
    """Holds the last moves of each MAC address that has changed its owner."""

    def __init__(self) -> None:
        self._moves: dict[bytes, deque[tuple[float, PeerName | None]]] = {}
        self._ignored: frozenset[bytes] = frozenset()
        self.probe_timers: Timers[bytes] = Timers()
        """When each lost address is to be probed on the local segment."""
        self._probes: dict[bytes, tuple[int, float]] = {}
        """The number of each address's consecutive probes, and the time of the last."""

    def record_loss(self, mac: bytes, now: float) -> None:
        """Schedule a probe for a local address that another peer has taken."""
        # A VRRP backup may answer for its link-local address, and would divert the master's frames.
        is_exempt = mac in self._ignored or mac.startswith(VRRP_PREFIXES)
        if is_exempt or self.probe_timers.is_set(mac):
            return
        count, due_at = self._probes.pop(mac, (0, now))
        if count == 0 or now - due_at > MIN_HOLD_S:
            count, due_at = 0, now
        else:
            due_at += compute_backoff_s(
                count - 1, min_s=_MIN_PROBE_INTERVAL_S, max_s=_MAX_PROBE_INTERVAL_S
            )
        if len(self._probes) >= _MAX_TRACKED:
            del self._probes[next(iter(self._probes))]
        self._probes[mac] = count + 1, max(due_at, now)
        self.probe_timers.set(mac, max(due_at, now))

    def record_move(self, mac: bytes, owner: PeerName | None, now: float) -> None:
        """Record that ``mac`` has moved to ``owner``, or to this peer if that is None."""
        if mac in self._ignored:
            return
        moves = self._moves.pop(mac, None) or deque(maxlen=FLAPPING_MOVES)
        if len(self._moves) >= _MAX_TRACKED:
            del self._moves[next(iter(self._moves))]
        moves.append((now, owner))
        self._moves[mac] = moves

    def set_ignored(self, macs: Iterable[bytes]) -> None:
        """Set the duplicates that another component reports, and discard their moves."""
        self._ignored = frozenset(macs)
        for mac in self._ignored:
            self._moves.pop(mac, None)

    def find(self, now: float) -> Iterator[tuple[bytes, set[PeerName | None]]]:
        """Yield each current duplicate with the peers that take turns to own it."""
        for mac, moves in self._moves.items():
            span_s, quiet_s = moves[-1][0] - moves[0][0], now - moves[-1][0]
            is_current = span_s <= WINDOW_S and quiet_s < max(span_s, MIN_HOLD_S)
            if len(moves) == FLAPPING_MOVES and is_current:
                yield mac, {owner for _, owner in moves}
