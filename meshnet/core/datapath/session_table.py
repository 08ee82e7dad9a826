"""The table of encrypted peer sessions: the lowest layer of the data path, which calls no other."""

from __future__ import annotations

from collections.abc import Collection

from meshnet.core.cache_epoch import CacheEpoch
from meshnet.ids import Endpoint, PeerName
from meshnet.wire.session import Session


class SessionTable:
    """Sessions by receiver index and by peer, maintained through `DataPath`.

    Other layers hold references to ``by_index`` and ``by_peer``, so never rebind them.
    """

    def __init__(
        self, epoch: CacheEpoch, neighbours: Collection[PeerName], tunnels: Collection[PeerName]
    ) -> None:
        self.epoch = epoch
        self.by_index: dict[int, Session] = {}
        """The sessions that accept datagrams. Read-only for other layers."""
        self.by_peer: dict[PeerName, Session] = {}
        """The session used for sending to each peer. Read-only for other layers."""
        self.neighbours = neighbours
        """Live view of the peers with a TCP link."""
        self.tunnels = tunnels
        """Live view of the neighbours with a TCP tunnel."""
        self.is_partial_mesh = False
        """True if the mesh has more peers than this peer has sessions. Set by the router."""
        self.gate_reason = ""
        """If it is set, no session delivers frames, not even through the kernel or a worker."""
        self.on_demand = False
        """True if sessions with unlinked peers are established only when frames need them."""
        self.requested: dict[PeerName, float] = {}
        """Requested sessions with the time of the request, drained by the session manager."""
        self.paths_changed = False
        """True if the set of directly reachable peers has changed. Reset by the router."""
        self.paths_added = False
        """True if a peer has become reachable. This is not urgent, because no frames are lost."""

    @property
    def direct_peers(self) -> list[PeerName]:
        """The peers that are reachable without a relay."""
        return [
            peer for peer, session in self.by_peer.items() if isinstance(session.remote, Endpoint)
        ]

    def has_other_neighbour(self, peer: PeerName) -> bool:
        """Return True if there is a session with any neighbour other than ``peer``."""
        return any(other in self.by_peer for other in self.neighbours if other != peer)

    def add(self, session: Session) -> None:
        self.by_index[session.our_index] = session

    def remove(self, session: Session) -> None:
        self.by_index.pop(session.our_index, None)

    def use(self, session: Session) -> Session | None:
        """Make ``session`` the sending session for its peer, and return the previous one."""
        previous = self.by_peer.get(session.peer)
        if previous is None:
            self.paths_added = self.paths_added or self._affects_routing(session.peer)
        elif type(previous.remote) is not type(session.remote):
            self._path_changed(session.peer)
        self.by_peer[session.peer] = session
        self.epoch.advance()
        return previous

    def stop_using(self, session: Session) -> bool:
        """Stop sending on ``session``. Return True if it was its peer's sending session."""
        if self.by_peer.get(session.peer) is not session:
            return False
        del self.by_peer[session.peer]
        self.epoch.advance()
        self._path_changed(session.peer)
        return True

    def _path_changed(self, peer: PeerName) -> None:
        self.paths_changed = self.paths_changed or self._affects_routing(peer)

    def _affects_routing(self, peer: PeerName) -> bool:
        """Return True unless the session with ``peer`` is on demand, and so never relays."""
        return not self.on_demand or peer in self.neighbours
