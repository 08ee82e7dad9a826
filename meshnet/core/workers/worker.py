"""The data path of a worker process: forwards cached flows over lanes (per-worker sessions).

A worker has no control plane: no links, replicated state or MAC learning. It receives lanes and MAC
locations from its node, probes each lane before using it, and drops unresponsive lanes.

A frame uses a lane if both of its addresses are cached and a lane to the peer exists. Floods and
frames from new or moved addresses are punted to the node, which then updates the cache.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from meshnet.core.counters import Counters
from meshnet.core.datapath.datapath import Datagram, DataPath
from meshnet.core.sessions import failure_detector
from meshnet.core.sessions.peer_state import PeerState
from meshnet.core.switch.conflict_detector import compute_probe_mac
from meshnet.core.switch.ethernet import MAC_BYTES
from meshnet.core.switch.switch import Switch, Verdict
from meshnet.core.timers import Timers, earliest
from meshnet.core.workers.lanes import LaneKeys
from meshnet.errors import DropReason
from meshnet.ids import PeerName
from meshnet.wire.datagram import PartType
from meshnet.wire.session import Session

MacLocations = Mapping[bytes, PeerName | None]
"""Maps a MAC address to its peer, or to None for the local segment."""

# Limits the addresses collected between reports, because a malicious peer can invent any number.
MAX_SEEN = 2048
# Probe interval and attempts for a new lane. A firewall may admit only the node's own port.
PROBE_INTERVAL_S = 0.1
MAX_PROBE_ATTEMPTS = 20
# Previous lanes that still accept datagrams, as for sessions.
MAX_PREVIOUS_LANES = 3
MAX_PROBES = 256
# Frames on a new lane could overtake those recently punted to the node. They are queued until the
# node confirms that the earlier frames have arrived, or for at most SWITCHOVER_TIMEOUT_S.
RECENT_PUNT_S = 0.1
SWITCHOVER_TIMEOUT_S = 0.3
MAX_WAITING = 512
# Report active addresses to the node well before they age out (`switch.MAC_AGE_S`).
REFRESH_S = 60.0


class CachedSwitch(Switch):
    """A worker's switch, which caches the node's MAC table and records addresses in ``seen``."""

    def __init__(self, overlay_mtu: int) -> None:
        super().__init__(overlay_mtu)
        self.lane_peers: set[PeerName] = set()
        """Peers with a working lane."""
        self.seen: dict[bytes, PeerName | None] = {}
        self.waiting: set[PeerName] = set()
        """Peers whose frames are queued during a switchover, to preserve their order."""
        self._locations: dict[bytes, PeerName | None] = {}

    def update_locations(self, locations: MacLocations, removed: tuple[bytes, ...]) -> None:
        """Update a worker's cache of MAC locations and remove the deleted addresses."""
        for mac, peer in locations.items():
            # A reply to an address probe must reach the peer's node, and so must not use a lane.
            if peer is None or mac != compute_probe_mac(peer):
                self._locations[mac] = peer
        for mac in removed:
            self._locations.pop(mac, None)
        self.epoch.advance()

    def is_at(self, mac: bytes, location: PeerName | None) -> bool:
        """Return True if the worker's MAC table cache has ``mac`` at the given location."""
        return mac in self._locations and self._locations[mac] == location

    def has_learned(self, mac: bytes, peer: PeerName) -> bool:
        return self.is_at(mac, peer)

    def find_lane_peer(self, mac: bytes) -> PeerName | None:
        """Return the peer that has ``mac``, if this worker process has a session with that peer."""
        peer = self._locations.get(mac)
        return peer if peer in self.lane_peers else None

    def is_spoofed(self, mac: bytes, peer: PeerName) -> bool:
        """Return True if the worker's cache places ``mac`` elsewhere. Only the node can move it."""
        return self._locations.get(mac, peer) != peer or super().is_spoofed(mac, peer)

    def from_local(self, frame: bytes, _now: float) -> PeerName | Verdict:
        """Return the peer that a worker sends a local frame to, or FLOOD to punt it to the node."""
        if (rejection := self._check(frame)) is not None:
            return rejection
        sender = frame[MAC_BYTES : 2 * MAC_BYTES]
        peer = self.find_lane_peer(frame[:MAC_BYTES])
        if peer is None or peer in self.waiting or not self.is_at(sender, None):
            return Verdict.FLOOD
        self.seen[sender] = None
        return peer

    def from_peer(self, frame: bytes, peer: PeerName, _now: float) -> Verdict:
        """Return a worker's forwarding verdict for a peer's frame; note its source for learning."""
        if (rejection := self._check(frame)) is not None:
            return rejection
        sender = frame[MAC_BYTES : 2 * MAC_BYTES]
        if len(self.seen) < MAX_SEEN:
            self.seen[sender] = peer
        if self.is_spoofed(sender, peer):
            return Verdict.GUARDED
        return Verdict.LOCAL if self.is_at(frame[:MAC_BYTES], None) else Verdict.FLOOD


class Worker:
    """The sans-IO core of one worker process.

    The driver drains these lists and reports them to the node:

    - ``punted``: frames that the node must forward.
    - ``lanes_up`` and ``lanes_down``: peers whose lane has responded or failed.
    - ``unresponsive``: peers that owe a response, and since when.
    - ``switching``: peers whose frames are queued until `resume` is called.
    """

    def __init__(self, our_name: PeerName, overlay_mtu: int, now: float) -> None:
        self.counters = Counters()
        self.switch = CachedSwitch(overlay_mtu)
        # Act as the broadcaster, so that every flooded frame is punted to the node.
        self.data_path = DataPath(
            our_name, self.switch, self.counters, get_broadcaster=lambda: self, is_snooping=False
        )
        self.data_path.sessions.is_partial_mesh = True
        self.punted: list[bytes] = []
        self.lanes_up: list[PeerName] = []
        self.lanes_down: list[PeerName] = []
        self.switching: list[PeerName] = []
        self.unresponsive: list[tuple[PeerName, float]] = []
        self._peers: dict[PeerName, PeerState] = {}
        self._failure_detector = failure_detector.FailureDetector()
        self._probe_timers: Timers[int] = Timers()
        self._candidates: dict[int, tuple[Session, int]] = {}
        self._next_probe_id = 1
        self._probed_at: dict[int, float] = {}
        self._punted_at: dict[bytes, float] = {}
        """The time of the last punted frame, by destination MAC address."""
        self._waiting: dict[PeerName, list[bytes]] = {}
        self._switchover_timers: Timers[PeerName] = Timers()
        self._refresh_at = now + REFRESH_S
        self._used: dict[bytes, PeerName | None] = {}

    # Input from the node.

    def add_lane(self, keys: LaneKeys, now: float) -> None:
        """Add and probe a worker-to-worker session, which is used once the remote end responds."""
        session = keys.create_session()
        self.data_path.add_session(session)
        self._candidates[session.our_index] = session, 0
        self._probe_timers.set(session.our_index, now)

    def drop_peer(self, peer: PeerName, now: float) -> None:
        """Remove all of this worker process's sessions with ``peer``."""
        for index in [i for i, (session, _) in self._candidates.items() if session.peer == peer]:
            self._remove_candidate(index, drop=True)
        state = self._peers.pop(peer, None)
        self.switch.lane_peers.discard(peer)
        self._failure_detector.forget(peer)
        for session in state.sessions if state is not None else ():
            self.data_path.remove_session(session)
        self.resume(peer, now)  # Punts the queued frames to the node.

    def update_locations(
        self, locations: MacLocations, removed: tuple[bytes, ...], now: float
    ) -> None:
        """Apply the node's MAC table update, and move affected flows to this worker's sessions."""
        self.switch.update_locations(locations, removed)
        self.data_path.forwarder.release_quarantined(now)
        self._start_switchovers(now)

    def pop_location_updates(self, now: float) -> dict[bytes, PeerName | None]:
        """Return the MAC locations to report: changes immediately, and active ones periodically."""
        seen, self.switch.seen = self.switch.seen, {}
        updates = {
            mac: location for mac, location in seen.items() if not self.switch.is_at(mac, location)
        }
        self._used |= {mac: location for mac, location in seen.items() if mac not in updates}
        if now >= self._refresh_at:
            used, self._used = self._used, {}
            # Omit addresses that have moved since they were used.
            updates = {
                m: location for m, location in used.items() if self.switch.is_at(m, location)
            } | updates
            self._refresh_at = now + REFRESH_S
        return updates

    def resume(self, peer: PeerName, now: float) -> None:
        """Send the frames a worker queued for ``peer``, once those via the node have arrived."""
        self._switchover_timers.cancel(peer)
        self.switch.waiting.discard(peer)
        self.receive_frames(self._waiting.pop(peer, ()), now)

    # Input from the driver, with the same interface as the engine.

    def receive_frames(self, frames: Sequence[bytes], now: float) -> None:
        max_bytes = self.switch.max_frame_bytes
        if all(MAC_BYTES < len(frame) <= max_bytes and frame[0] & 1 for frame in frames):
            self.punted += frames  # A multicast stream needs no lookups, as the node repeats them.
        else:
            self.data_path.receive_frames(frames, now)

    def finish_burst(self, now: float) -> None:
        """Handle the session events of a worker's datagram burst; call it before the next burst."""
        if others := self.data_path.rx_flows.control_datagrams:
            # Only the node performs handshakes.
            self.counters.drops[DropReason.UNKNOWN_TYPE] += len(others)
            self.data_path.rx_flows.control_datagrams = ()
        receiver = self.data_path.receiver
        if receiver.messages:
            # Messages are valid only in the session between the nodes.
            self.counters.drops[DropReason.MALFORMED_PART] += len(receiver.messages)
            receiver.messages.clear()
        if receiver.has_session_events:
            self._handle_session_events(now)

    def datagrams_to_send(self) -> Sequence[Datagram]:
        for session in self.data_path.transmitter.unanswered:
            state = self._peers.get(session.peer)
            if state is not None and state.current is session:
                self._failure_detector.sent(state)
        self.data_path.transmitter.unanswered.clear()
        return self.data_path.datagrams_to_send()

    def next_deadline(self) -> float | None:
        return earliest(
            self._probe_timers.next_deadline(),
            self._failure_detector.next_deadline(),
            self._switchover_timers.next_deadline(),
            self.data_path.next_deadline(),
        )

    def handle_timer(self, now: float) -> None:
        for peer in self._switchover_timers.pop_due(now):
            self.resume(peer, now)
        for index in self._probe_timers.pop_due(now):
            self._probe_candidate(index, now)
        for state, verdict in self._failure_detector.poll(self._peers, now):
            assert state.current is not None, "failure detection runs only for peers with a lane"
            if verdict is failure_detector.Verdict.LOST:
                self.lanes_down.append(state.peer)
                self.drop_peer(state.peer, now)
                continue
            self._probe(state.current, now)
            if state.current.is_unanswered:
                self.unresponsive.append((state.peer, state.current.unanswered_since))
        self.data_path.handle_timer(now)
        while self.data_path.next_event() is not None:
            pass  # The node also inspects flooded frames and reports these events.
        for peer in [p for p, state in self._peers.items() if _is_expired(state, now)]:
            self.lanes_down.append(peer)
            self.drop_peer(peer, now)

    # The `Broadcaster` protocol.

    def send(self, frames: Sequence[bytes], now: float) -> DropReason | None:
        """Punt a worker's uncached frame to the node, or queue it while its flow switches over."""
        [frame] = frames  # Only the node announces addresses, several at a time.
        destination = frame[:MAC_BYTES]
        peer = self.switch.find_lane_peer(destination)
        if peer is None or peer not in self.switch.waiting:
            if len(self._punted_at) >= MAX_WAITING:
                self._punted_at.clear()
            self._punted_at[destination] = now
            self.punted.append(frame)
        elif len(self._waiting[peer]) < MAX_WAITING:
            self._waiting[peer].append(frame)
        else:
            return DropReason.HOLD_LIMIT
        return None

    def receive(
        self, _kind: PartType, _body: bytes, _previous_hop: PeerName, _now: float
    ) -> DropReason | None:
        """Reject a relayed broadcast, which is never valid on a worker-to-worker session."""
        return DropReason.MALFORMED_PART

    # Lanes.

    def _start_switchovers(self, now: float) -> None:
        """Start moving recently punted flows from the node to this worker's own peer sessions."""
        recent = [mac for mac, at in self._punted_at.items() if now - at < RECENT_PUNT_S]
        self._punted_at.clear()
        for peer in {self.switch.find_lane_peer(mac) for mac in recent} - self._waiting.keys():
            if peer is not None:
                self.switch.waiting.add(peer)
                self._waiting[peer] = []
                self._switchover_timers.set(peer, now + SWITCHOVER_TIMEOUT_S)
                self.switching.append(peer)

    def _probe_candidate(self, index: int, now: float) -> None:
        session, attempts = self._candidates[index]
        if attempts == MAX_PROBE_ATTEMPTS:
            self._remove_candidate(index, drop=True)
            self.lanes_down.append(session.peer)  # An existing lane to the peer stays in use.
            return
        self._candidates[index] = session, attempts + 1
        self._probe_timers.set(index, now + PROBE_INTERVAL_S)
        self._probe(session, now)

    def _probe(self, session: Session, now: float) -> None:
        probe_id, self._next_probe_id = self._next_probe_id, self._next_probe_id + 1
        if len(self._probed_at) >= MAX_PROBES:
            del self._probed_at[next(iter(self._probed_at))]
        self._probed_at[probe_id] = now
        self.data_path.transmitter.send_probe(session, probe_id, now)

    def _remove_candidate(self, index: int, *, drop: bool) -> None:
        session, _ = self._candidates.pop(index)
        self._probe_timers.cancel(index)
        if drop:
            self.data_path.remove_session(session)

    def _handle_session_events(self, now: float) -> None:
        receiver = self.data_path.receiver
        for session, probe_id, _ in receiver.probe_acks:
            if session.our_index in self._candidates:
                self._remove_candidate(session.our_index, drop=False)
                self._use(session, now)
            state = self._peers.get(session.peer)
            if state is None or state.current is not session:
                continue
            if (probed_at := self._probed_at.pop(probe_id, None)) is not None:
                state.rtt_s = session.rtt_s = now - probed_at
            if not session.is_unanswered:
                self._failure_detector.answered(state)
        for session in receiver.probed:
            if (state := self._peers.get(session.peer)) is not None and state.current is not None:
                self._failure_detector.probed(state, now)
        # The node tracks roaming and liveness through its own sessions.
        for events in (receiver.probe_acks, receiver.probed, receiver.confirmed):
            events.clear()
        receiver.roamed.clear()
        receiver.unlinked.clear()
        receiver.revived.clear()

    def _use(self, session: Session, now: float) -> None:
        """Start sending on a worker-to-worker session whose probe was acknowledged."""
        state = self._peers.get(session.peer)
        if state is None:
            state = self._peers[session.peer] = PeerState(session.peer, b"", 0)
        if state.current is not None:
            state.previous.append(state.current)
            while len(state.previous) > MAX_PREVIOUS_LANES:
                self.data_path.remove_session(state.previous.pop(0))
        state.current = session
        self.lanes_up.append(session.peer)
        self.data_path.use_session(session)
        if session.peer not in self.switch.lane_peers:
            self.switch.lane_peers.add(session.peer)
            self._start_switchovers(now)


def _is_expired(state: PeerState, now: float) -> bool:
    return state.current is not None and state.current.spent(now)
