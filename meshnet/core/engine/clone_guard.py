"""Distinguishes a peer's restart from a clone of it (wire.md section 3.9).

Counters cannot decide, because a clone's may be the higher ones. The only difference is whether the
*incumbent*, the process that the mesh already knows, still answers.
"""

from __future__ import annotations

from meshnet.core.engine.components import Components, RefusedClone
from meshnet.core.links.link import Link, Verdict
from meshnet.events import IdentityConflict
from meshnet.ids import PeerName

# Allows for three TCP retransmissions, and stays well below the dialler's handshake timeout.
CHALLENGE_TIMEOUT_S = 2.0
# Sessions are not bound to a life, so a restarted process that another peer has accepted may answer
# a probe. Its peer record arrives within this time.
RECORD_PROPAGATION_S = 1.0


class CloneGuard:
    """Challenges the incumbent of an identity before a link to another process of it is used."""

    def __init__(self, components: Components) -> None:
        self._components = components

    def challenge(self, link: Link, since: float, now: float) -> Verdict:
        """Return the verdict on a link that authenticated at ``since``, and ping its incumbent."""
        assert link.pending is not None, "the link has completed its Noise handshake"
        components, peer = self._components, link.pending.peer
        life = self._find_incumbent(peer, link, now)
        if life is None or life == link.pending.life:
            return Verdict.ACCEPT
        if self._poll_incumbent(peer, since, now):
            links = filter(None, (link, components.linked.get(peer)))
            components.clones[peer] = RefusedClone(life, tuple(each.remote.host for each in links))
            components.events.append(IdentityConflict(peer))
            return Verdict.REFUSE
        if peer in components.clones and components.clones[peer].incumbent_life == life:
            # A clone keeps redialling, and would eventually coincide with a stall of the incumbent.
            return Verdict.HOLD
        min_timeout_s = components.sessions.local_health.get_min_timeout_s(now)
        if now < since + max(CHALLENGE_TIMEOUT_S, min_timeout_s):
            return Verdict.HOLD
        return Verdict.ACCEPT

    def _find_incumbent(self, peer: PeerName, link: Link, now: float) -> int | None:
        """Return the life of the process that may still run as ``peer``, or None."""
        components = self._components
        known = components.linked.get(peer)
        if known is not None and known.authenticated is not None:
            link.had_incumbent_link = True
            return known.authenticated.life
        # A rebooted host resets its former link, well before the other peers withdraw their routes.
        if link.had_incumbent_link or components.records.has_shut_down(peer):
            return None
        record = components.records[peer]
        # At the incumbent's own address, the restarted process would answer the probes itself.
        if any(endpoint.host == link.remote.host for endpoint in record.endpoints):
            return None
        lacks_routes = now < components.started_at + CHALLENGE_TIMEOUT_S
        if peer in components.router.routes or lacks_routes:
            return record.life
        return None

    def _poll_incumbent(self, peer: PeerName, since: float, now: float) -> bool:
        """Return True if the incumbent has answered after ``since``; otherwise ping it."""
        components = self._components
        if (known := components.linked.get(peer)) is not None:
            if known.alive_at >= since:
                return True
            if known.ping is None:
                components.links.ping(peer, now)
            return False
        state = components.sessions.get_state(peer)
        session = state.current if state is not None else None
        if session is not None and session.last_received_at >= since + RECORD_PROPAGATION_S:
            return True
        components.sessions.ping(peer, now, passive=True)
        return False
