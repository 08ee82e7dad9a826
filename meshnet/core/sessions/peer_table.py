"""The table of per-peer session state and timers, and the signals passed to the engine."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

import attrs

from meshnet.core.datapath.datapath import DataPath
from meshnet.core.sessions.failure_detector import FailureDetector
from meshnet.core.sessions.handshakes import Handshakes
from meshnet.core.sessions.peer_state import PeerState
from meshnet.core.timers import TimerKey, Timers
from meshnet.core.topology.cost import NO_UDP_COST, Sample
from meshnet.core.topology.records import PeerRecord
from meshnet.events import Event
from meshnet.ids import Endpoint, PeerName
from meshnet.wire.crypto import convert_public_to_x25519


class KnownPeer(NamedTuple):
    """The data needed to handshake with a peer; ``direct`` lists its addresses, best first."""

    peer: PeerName
    static: bytes
    life: int
    direct: tuple[Endpoint, ...]


class KnownPeers:
    """Looks up reachable peers in the peer records, by name or by Noise static key."""

    def __init__(
        self,
        records: Mapping[PeerName, PeerRecord],
        is_refused: Callable[[PeerRecord], bool] = lambda _record: False,
    ) -> None:
        self._is_refused = is_refused
        self.reachable: Collection[PeerName] = ()
        self._records = records
        self._by_static: dict[bytes, PeerName] = {}
        self._indexed: set[PeerName] = set()

    def has_record(self, peer: PeerName) -> bool:
        """Return True if ``peer`` is a member of the mesh, reachable or not."""
        return peer in self._records

    def get_link_cost(self, one: PeerName, other: PeerName) -> int:
        """Return the announced cost of a link, or `NO_UDP_COST` unless both ends announce it."""
        return max(
            self._records[near].costs.get(far, NO_UDP_COST)
            if near in self._records
            else NO_UDP_COST
            for near, far in ((one, other), (other, one))
        )

    def find_by_name(self, peer: PeerName) -> KnownPeer | None:
        """Return the handshake data of ``peer``, or None if it is unknown or unreachable."""
        record = self._records.get(peer)
        if record is None or self._is_refused(record) or peer not in self.reachable:
            return None
        static = convert_public_to_x25519(record.public_key)
        return KnownPeer(peer, static, record.life, record.endpoints)

    def find_by_static(self, static: bytes) -> KnownPeer | None:
        """Return the reachable peer with this Noise static key, or None."""
        if static not in self._by_static:
            self._index_new_records()
        peer = self._by_static.get(static)
        return self.find_by_name(peer) if peer is not None else None

    def _index_new_records(self) -> None:
        """Index new peer records by Noise static key, which never changes for a peer name."""
        if len(self._indexed) > 2 * len(self._records):
            self._indexed.clear()
            self._by_static.clear()
        for peer in self._records.keys() - self._indexed:
            self._by_static[convert_public_to_x25519(self._records[peer].public_key)] = peer
            self._indexed.add(peer)


@attrs.define(eq=False, repr=False)
class SessionSignals:
    """Session observations that the engine reads and clears after each input."""

    events: deque[Event] = attrs.field(factory=deque)
    """Events for the engine's user."""
    suspected: list[PeerName] = attrs.field(factory=list)
    """Peers that are unresponsive but have not timed out yet."""
    timed_out: list[PeerName] = attrs.field(factory=list)
    """Peers that timed out, and whose sessions were abandoned."""
    udp_blocked: list[PeerName] = attrs.field(factory=list)
    """Linked peers that do not respond to UDP handshakes."""
    roamed: list[PeerName] = attrs.field(factory=list)
    """Peers whose links may be lost, because they roamed or reported the loss."""
    measured: list[Sample] = attrs.field(factory=list)
    """RTT and loss samples from periodic probes on direct paths."""
    path_changed: list[PeerName] = attrs.field(factory=list)
    """Peers whose session is new, or has moved to another path."""
    forgotten: list[PeerName] = attrs.field(factory=list)
    """Peers whose state was removed."""


# A peer that was added on demand is removed after this time if it has no session.
CLEANUP_S = 15.0


class Task(TimerKey):
    """The kinds of per-peer session timer, which select the component that handles each."""

    HANDSHAKE = 1
    PROBE = 2
    END_OF_GRACE = 3
    """Close the session of a peer that has remained unreachable."""
    TRY_DIRECT = 4
    """Try to upgrade a relayed session to a direct one."""
    REKEY = 5
    EXPIRE = 6
    """Remove expired keys."""
    CLEANUP = 7
    """Remove the peer if it has no session."""
    TRY_TRUSTED = 8
    """Try to move an encrypted session to an address in the trusted subnets."""


class PeerTable:
    """Holds each remote peer's session state, indexed by name and by Noise static key."""

    def __init__(
        self,
        data_path: DataPath,
        known_peers: KnownPeers,
        handshakes: Handshakes,
        detector: FailureDetector,
        signals: SessionSignals,
    ) -> None:
        self.states: dict[PeerName, PeerState] = {}
        self.tasks: Timers[tuple[Task, PeerName]] = Timers()
        self._by_static: dict[bytes, PeerState] = {}
        self._data_path = data_path
        self._known_peers = known_peers
        self._handshakes = handshakes
        self._detector = detector
        self._signals = signals
        self.has_record = known_peers.has_record

    @property
    def on_demand(self) -> bool:
        """True if unlinked peers get a session only when there is traffic for them."""
        return self._data_path.sessions.on_demand

    def is_on_demand(self, state: PeerState) -> bool:
        """Return True if this peer gets a session only when there is traffic for it."""
        return state.relay and self.on_demand

    def may_initiate(self, peer: PeerName) -> bool:
        if peer in self.states:
            return True
        return self.on_demand and self._known_peers.find_by_name(peer) is not None

    def find_by_name(self, peer: PeerName, now: float) -> PeerState | None:
        """Return a peer's session state, creating it in on-demand mode if the peer is reachable."""
        state = self.states.get(peer)
        if state is not None or not self.on_demand:
            return state
        return self._add_on_demand(self._known_peers.find_by_name(peer), now)

    def find_by_static(self, static: bytes, now: float) -> PeerState | None:
        """Return the session state of the peer with this Noise key, created in on-demand mode."""
        state = self._by_static.get(static)
        if state is not None or not self.on_demand:
            return state
        return self._add_on_demand(self._known_peers.find_by_static(static), now)

    def add(self, known_peer: KnownPeer) -> PeerState:
        peer, static, life, direct = known_peer
        last_stamp = self._handshakes.get_last_stamp(peer)
        state = PeerState(peer, static, life, direct, last_stamp=last_stamp)
        state.reason = "establishing the data session"
        self.states[peer] = self._by_static[static] = state
        return state

    def _add_on_demand(self, known_peer: KnownPeer | None, now: float) -> PeerState | None:
        if known_peer is None:
            return None
        state = self.add(known_peer)
        state.relay = True
        self.tasks.set((Task.CLEANUP, state.peer), now + CLEANUP_S)
        return state

    def forget(self, state: PeerState) -> None:
        """Remove a peer's state, including its sessions and timers."""
        for session in state.sessions:
            self._data_path.remove_session(session)
        self._handshakes.abandon(state, overdue=False)
        for task in Task:
            self.tasks.cancel((task, state.peer))
        self._detector.forget(state.peer)
        self._signals.forgotten.append(state.peer)
        del self.states[state.peer]
        if self._by_static.get(state.static) is state:
            del self._by_static[state.static]

    def forget_if_unused(self, state: PeerState) -> None:
        """Remove an on-demand peer that has no session and no handshake in progress."""
        is_scheduled = self.tasks.is_set((Task.HANDSHAKE, state.peer))
        is_handshaking = state.pending is not None or is_scheduled
        if self.is_on_demand(state) and not state.sessions and not is_handshaking:
            self.forget(state)
