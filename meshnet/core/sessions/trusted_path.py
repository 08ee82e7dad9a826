"""Moves an encrypted session to an address at which both peers agree to unencrypted frames.

A session starts at the address of the link, which is whichever was dialled first. A dual-stack pair
may trust only the other address family. wire.md section 5.7 has the rules.
"""

from __future__ import annotations

from meshnet._util.backoff import compute_backoff_s
from meshnet.core.datapath.datapath import DataPath
from meshnet.core.sessions.handshakes import Handshakes
from meshnet.core.sessions.peer_state import PeerState
from meshnet.core.sessions.peer_table import PeerTable, Task
from meshnet.ids import Endpoint
from meshnet.wire.session import Session

# Backoff between attempts. An address may never respond, because it is private to another site.
MIN_BACKOFF_S = 1.0
MAX_BACKOFF_S = 60.0


class TrustedPathFinder:
    """Sends handshakes to a peer's trusted addresses while its session uses an untrusted one."""

    def __init__(self, data_path: DataPath, handshakes: Handshakes, peer_table: PeerTable) -> None:
        self._data_path = data_path
        self._handshakes = handshakes
        self._tasks = peer_table.tasks

    def schedule(self, state: PeerState, now: float) -> None:
        """Schedule an attempt if the peer has an address to try, without postponing another."""
        if addresses := self._list_addresses(state):
            # The backoff grows only after every address has had one attempt.
            retries = max(0, state.trusted_attempts + 1 - len(addresses))
            wait_s = compute_backoff_s(retries, min_s=MIN_BACKOFF_S, max_s=MAX_BACKOFF_S)
            self._tasks.set_if_unset((Task.TRY_TRUSTED, state.peer), now + wait_s)

    def reset_backoff(self, state: PeerState, now: float) -> None:
        """Start the attempts again, because the trusted subnets have changed."""
        state.trusted_attempts = 0
        self._tasks.cancel((Task.TRY_TRUSTED, state.peer))
        self.schedule(state, now)

    def handle_activation(self, state: PeerState, replaced: Session | None, now: float) -> None:
        """Account for a new current session, which has replaced the session ``replaced``."""
        # A path may pass handshakes but drop data, so only a rekey on it resets the backoff.
        was_clear = replaced is not None and replaced.is_clear
        if was_clear and state.current is not None and state.current.is_clear:
            state.trusted_attempts = 0
        self.schedule(state, now)

    def attempt(self, state: PeerState, now: float) -> None:
        """Initiate a handshake to the next trusted address, or abandon one that has timed out."""
        addresses = self._list_addresses(state)
        if not addresses or state.current is None or state.attempts:
            return  # A rekey has priority, and its new session schedules the next attempt.
        if state.pending is not None:
            self._handshakes.abandon(state)
            state.reason = ""  # The current session still works.
            self.schedule(state, now)
            return
        # The responder keeps one unconfirmed session, so an attempt could evict a new current one.
        not_before = state.current.created_at + MIN_BACKOFF_S
        if now < not_before:
            self._tasks.set((Task.TRY_TRUSTED, state.peer), not_before)
            return
        remote = addresses[state.trusted_attempts % len(addresses)]
        state.trusted_attempts += 1
        self._handshakes.start(state, remote, now)
        timeout_s = self._handshakes.compute_timeout_s(state, now)
        self._tasks.set((Task.TRY_TRUSTED, state.peer), now + timeout_s)

    def discard_if_refused(self, state: PeerState, session: Session, now: float) -> bool:
        """Discard the session of an attempt if the peer requires encryption; return True if so.

        Moving would then gain nothing, and peers that trust different subnets would never settle.
        """
        is_attempt = not state.attempts and bool(self._list_addresses(state))
        if not is_attempt or session.is_clear:
            return False
        self._data_path.remove_session(session)
        self._tasks.cancel((Task.TRY_TRUSTED, state.peer))
        self.schedule(state, now)
        return True

    def _list_addresses(self, state: PeerState) -> list[Endpoint]:
        """Return the peer's trusted addresses, if its session is direct but at an untrusted one."""
        trusted, session = self._handshakes.trusted, state.current
        if session is None or state.path != "direct":
            return []
        if session.remote in trusted or state.never_clear:
            return []
        return [address for address in state.direct if address in trusted]
