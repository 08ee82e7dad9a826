"""Forwards frames as the `Switch` decides: from TAP to `Transmitter`, from `Receiver` to TAP."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from itertools import groupby

from meshnet.core.counters import Counters
from meshnet.core.datapath.interfaces import Broadcaster
from meshnet.core.datapath.multicast import MulticastTable, Recipients
from meshnet.core.datapath.pending_frames import PendingFrames
from meshnet.core.datapath.session_table import SessionTable
from meshnet.core.datapath.tx import Transmitter
from meshnet.core.local_health import LocalHealth
from meshnet.core.multicast.snooper import Snooper
from meshnet.core.switch.address_conflicts import ClaimTable
from meshnet.core.switch.announce import (
    ALL_PEERS,
    Announcer,
    build_address_probe,
    build_rarp_announcement,
)
from meshnet.core.switch.arp_proxy import ArpProxy, Neighbours
from meshnet.core.switch.conflict_detector import ConflictDetector
from meshnet.core.switch.ethernet import BROADCAST, MAC_BYTES
from meshnet.core.switch.quarantine import Quarantine
from meshnet.core.switch.storm import StormControl, is_unicast_ip
from meshnet.core.switch.switch import Switch, Verdict
from meshnet.core.switch.too_big import MtuEnforcer
from meshnet.core.timers import earliest
from meshnet.errors import DropReason
from meshnet.events import Event, FloodLimited, LoopSuspected
from meshnet.ids import Address, PeerName, format_mac
from meshnet.wire.offload.bundles import Bundle
from meshnet.wire.offload.run_reader import SegmentRun
from meshnet.wire.offload.train_packets import split_packet
from meshnet.wire.packets import VIP_MAC
from meshnet.wire.session import Session

_DROP_REASONS = {
    Verdict.RUNT: DropReason.RUNT_FRAME,
    Verdict.OVERSIZED: DropReason.OVERSIZED_FRAME,
    Verdict.BAD_SOURCE: DropReason.BAD_SOURCE,
}

# Every peer relays a broadcast, so announcements share one. This many fit in any path MTU.
ANNOUNCEMENTS_PER_BROADCAST = 8

_MACS_BYTES = 2 * MAC_BYTES

Delivery = bytes | Bundle | SegmentRun
"""A frame for the local segment, or several frames in a form that is cheap to write."""


class Forwarder:
    """Forwards frames between the local segment and remote peers."""

    def __init__(
        self,
        our_name: PeerName,
        switch: Switch,
        transmitter: Transmitter,
        sessions: SessionTable,
        counters: Counters,
        *,
        local_health: LocalHealth,
        snooper: Snooper | None,
        get_broadcaster: Callable[[], Broadcaster | None],
        may_announce_to_all: Callable[[], bool],
        is_snooping: bool,
    ) -> None:
        self.switch = switch
        self.counters = counters
        self.get_broadcaster = get_broadcaster
        """Returns the broadcaster, which depends on this forwarder and so is constructed later."""
        self.may_announce_to_all = may_announce_to_all
        """Returns False if addresses must be announced to each peer when its session comes up."""
        self.local_health = local_health
        self.pending = PendingFrames()
        """Frames waiting for an on-demand session."""
        self.multicast = MulticastTable(switch, sessions, snooper)
        self._transmitter = transmitter
        self._sessions = sessions
        self._by_peer = sessions.by_peer
        self._storm = StormControl()
        self._mtu_enforcer: MtuEnforcer | None = None
        self.claims = ClaimTable()
        self.conflicts = ConflictDetector(our_name, self.claims)
        self.is_snooping = is_snooping
        """False in a worker, whose node inspects the flooded frames."""
        self._arp_proxy: ArpProxy | None = None
        self._quarantine = Quarantine()
        self._announcer = Announcer()
        self.is_cold_start: Callable[[float], bool] = lambda _now: False
        """Returns True while most peers are too new to know an earlier holder of an address."""
        self._events: deque[Event] = deque()
        self._frames: list[Delivery] = []
        self._gated: deque[bytes] = deque(maxlen=0)
        """The latest frames that a closed gate has kept from the TAP device."""
        self._max_frame_bytes = switch.max_frame_bytes

    # Frames from the local segment.

    def receive_frames(self, frames: Iterable[bytes], now: float) -> None:
        """Forward local frames in order, bundling consecutive frames for the same peer."""
        drops, by_peer = self.counters.drops, self._by_peer
        lookup = self.switch.from_local
        for destination, group in groupby(frames, lambda frame: lookup(frame, now)):
            if isinstance(destination, Verdict):
                for frame in group:
                    self._apply_verdict(frame, destination, now)
            elif (session := by_peer.get(destination)) is not None:
                self._transmitter.send_bundle(session, list(group), now)
            elif self._sessions.on_demand:
                for frame in group:
                    self._queue_for_session(destination, frame, now)
            else:
                drops[DropReason.NO_SESSION] += len(list(group))
        if self.switch.arrived:
            self._announce_arrivals(now)

    def _apply_verdict(self, frame: bytes, verdict: Verdict, now: float) -> None:
        if verdict is Verdict.FLOOD:
            self._flood(frame, now)
        elif verdict is Verdict.OVERSIZED:
            self._handle_oversized(frame, now)
        elif verdict is not Verdict.LOCAL:
            self.counters.drops[_DROP_REASONS[verdict]] += 1

    def lookup_destination(self, headers: bytes, now: float) -> PeerName | Verdict:
        """Return the destination peer or switch verdict for frames with these Ethernet headers."""
        destination = self.switch.from_local(headers, now)
        if self.switch.arrived:
            self._announce_arrivals(now)
        return destination

    def _handle_oversized(self, frame: bytes, now: float) -> None:
        """Fragment or reject a local frame that exceeds the overlay MTU."""
        if self.switch.lookup(frame[:MAC_BYTES], now) is Verdict.LOCAL:
            return  # A bridge flooded the frame, so the local destination already has it.
        if self._mtu_enforcer is None:
            self._mtu_enforcer = MtuEnforcer(self.switch.overlay_mtu)
        frames, reply, drop = self._mtu_enforcer.enforce(frame, now)
        if reply is not None:
            self._frames.append(reply)
        if drop is not None:
            self.counters.drops[drop] += 1
        self.receive_frames(frames, now)

    def _announce_arrivals(self, now: float) -> None:
        for mac in self.switch.arrived if self._by_peer else ():
            self._flood(build_rarp_announcement(mac), now)
        self.switch.arrived.clear()

    def _flood(self, frame: bytes, now: float) -> None:
        """Flood a local frame to every peer that needs it, unless the ARP/ND proxy answers it."""
        if frame[0] & 1:
            if (recipients := self.multicast.find_recipients(frame, now)) is not None:
                flooded = self.admit_multicast(recipients, frame, 1, len(frame), now)
                self.send_copies(recipients.subscribed + flooded, (frame,), now)
                return
            if not self._snoop(frame, None, now):
                return
            if (
                self._arp_proxy is not None
                and (reply := self._arp_proxy.build_reply(frame, now)) is not None
            ):
                self._frames.append(reply)
                return
        elif self.is_snooping and frame.startswith(self.conflicts.probe_mac):
            self.conflicts.handle_reply(frame)
            return
        elif self.is_snooping and frame.startswith(VIP_MAC):
            if self._arp_proxy is not None and (reply := self._arp_proxy.build_reply(frame, now)):
                self._frames.append(reply)
            return  # No peer has this address.
        self._send_to_all((frame,), now)

    def admit_multicast(
        self, recipients: Recipients, headers: bytes, count: int, frame_bytes: int, now: float
    ) -> tuple[PeerName, ...]:
        """Count local multicast frames; return the flooded peers if storm control admits them."""
        subscribed, flooded = recipients
        if subscribed:
            self.counters.multicast_forwarded += count
        elif not flooded:
            self.counters.multicast_filtered += count
        if flooded and not self.may_flood(None, count * len(flooded), frame_bytes, now, headers):
            self.counters.drops[DropReason.STORM] += count
            return ()
        return flooded

    def send_copies(self, peers: Iterable[PeerName], frames: Sequence[bytes], now: float) -> None:
        """Send multicast frames to each peer, or queue them for its on-demand session."""
        for peer in peers:
            session = self._by_peer.get(peer)
            for frame in frames:
                if session is not None:
                    self._transmitter.send_frame((session,), frame, now)
                else:
                    self._queue_for_session(peer, frame, now)

    def _send_to_all(self, frames: Sequence[bytes], now: float) -> None:
        drops, sessions = self.counters.drops, self._by_peer.values()
        if self._sessions.is_partial_mesh and (broadcaster := self.get_broadcaster()) is not None:
            if (drop := broadcaster.send(frames, now)) is not None:
                drops[drop] += len(frames)
        elif not sessions:
            return  # A flood without recipients loses nothing, as on the first host of a mesh.
        elif self.may_flood(None, len(sessions), sum(map(len, frames)), now, frames[0]):
            for frame in frames:
                self._transmitter.send_frame(sessions, frame, now)
        else:
            drops[DropReason.STORM] += len(frames)

    def _queue_for_session(self, peer: PeerName, frame: bytes, now: float) -> None:
        if peer not in self.pending:
            self._sessions.requested[peer] = now
        if self.pending.put(peer, frame, now):
            self.counters.frames_held += 1
        else:
            self.counters.drops[DropReason.HOLD_LIMIT] += 1

    def send_pending(self, session: Session, now: float) -> None:
        """Send the frames that were queued while ``session`` was being established."""
        for frame in self.pending.take(session.peer):
            self._transmitter.send_frame((session,), frame, now)

    def flood_pending(self, peer: PeerName, now: float) -> None:
        """Flood the frames queued for an unreachable peer, whose hosts may have moved."""
        self.switch.forget_peer(peer)
        for frame in self.pending.take(peer):
            # The other subscribers already have their copies, and a pinned address cannot move.
            if frame[0] & 1 or frame[:MAC_BYTES] in self.switch.owners.pins:
                self.counters.drops[DropReason.NO_SESSION] += 1
            else:
                self._flood(frame, now)

    # Frames from peers.

    def is_known_local(self, frame: bytes, peer: PeerName, now: float) -> bool:
        """Return True for a frame that needs only delivery: it has a local recipient, and a source
        that the switch has already learned."""
        switch, is_multicast = self.switch, frame[0] & 1
        return (
            (not is_multicast or self.multicast.is_subscribed(frame, now))
            and switch.has_learned(frame[MAC_BYTES:_MACS_BYTES], peer)
            and switch.from_peer(frame, peer, now)
            is (Verdict.FLOOD if is_multicast else Verdict.LOCAL)
        )

    def queue_for_delivery(self, bundle: Bundle) -> None:
        """Queue frames that are known to be local for delivery to the TAP device."""
        self._frames.append(bundle)

    def receive_from_peer(self, frame: bytes, peer: PeerName, now: float) -> None:
        """Check a frame from ``peer`` against the switch and queue it for local delivery."""
        counters = self.counters
        verdict = self.switch.from_peer(frame, peer, now)
        if verdict is Verdict.FLOOD:
            if frame[0] & 1:
                if not self._snoop(frame, peer, now):
                    return
            elif frame.startswith(self.conflicts.probe_mac):
                self.conflicts.handle_reply(frame)
                return
            if not self._may_deliver(peer, 1, len(frame), now, frame):
                counters.drops[DropReason.STORM] += 1
                return
        elif verdict is Verdict.GUARDED:
            self._quarantine_frame(frame, peer, now)
            return
        elif verdict is not Verdict.LOCAL:
            counters.drops[_DROP_REASONS[verdict]] += 1
            return
        self._frames.append(frame)
        counters.frames_received += 1
        counters.frame_bytes_received += len(frame)

    def _may_deliver(
        self, peer: PeerName, count: int, frame_bytes: int, now: float, headers: bytes
    ) -> bool:
        """Return True if a peer's flooded frames have a local subscriber, or pass storm control."""
        is_subscribed = self.multicast.is_subscribed(headers, now)
        return is_subscribed or self.may_flood(peer, count, frame_bytes, now, headers)

    def receive_run(
        self, session: Session, run: SegmentRun | None, now: float, *, is_local: bool = False
    ) -> bool:
        """Queue a peer's run of TCP/UDP segments for the TAP device; count None as malformed.

        Return False if it is dropped. The switch does not see a run that ``is_local``.
        """
        counters, peer = self.counters, session.peer
        if run is None:
            counters.drops[DropReason.MALFORMED_PART] += 1
            return False
        session.was_used = True
        headers, _, _, payload_bytes, segment_bytes = run
        count = -(-payload_bytes // segment_bytes)
        if len(headers) + min(segment_bytes, payload_bytes) > self._max_frame_bytes:
            counters.drops[DropReason.OVERSIZED_FRAME] += count
            return False
        if not is_local and not self._admit_run(run, peer, now):
            return False
        self._frames.append(run)
        counters.frames_received += count
        counters.frame_bytes_received += count * len(headers) + payload_bytes
        return True

    def _admit_run(self, run: SegmentRun, peer: PeerName, now: float) -> bool:
        """Check a run of segments against the switch; return True if it is to be delivered."""
        counters, count = self.counters, run.frame_count
        verdict = self.switch.from_peer(run.headers, peer, now)
        if verdict is Verdict.FLOOD:
            frame_bytes = len(run.headers) + run.payload_bytes // count
            if not self._may_deliver(peer, count, frame_bytes, now, run.headers):
                counters.drops[DropReason.STORM] += count
                return False
        elif verdict is Verdict.GUARDED:
            for frame in run.frames():
                self._quarantine_frame(frame, peer, now)
            return False
        elif verdict is not Verdict.LOCAL:
            counters.drops[_DROP_REASONS[verdict]] += count
            return False
        return True

    def deliver(self, frame: bytes, source: PeerName, now: float) -> None:
        """Deliver locally a peer's broadcast frame that storm control has already admitted."""
        counters = self.counters
        if frame[MAC_BYTES:_MACS_BYTES] in self.switch.owners.pins and is_unicast_ip(frame):
            # Every member has the sender key, and so can forge a broadcast from ``source``.
            counters.drops[DropReason.SOURCE_GUARD] += 1
            return
        verdict = self.switch.from_peer(frame, source, now)
        if verdict is Verdict.GUARDED:
            self._quarantine_frame(frame, source, now)
            return
        if (drop := _DROP_REASONS.get(verdict)) is not None:
            counters.drops[drop] += 1
            return
        if frame[0] & 1 and not self._snoop(frame, source, now):
            return
        self._frames.append(frame)
        counters.frames_received += 1
        counters.frame_bytes_received += len(frame)

    def _quarantine_frame(self, frame: bytes, peer: PeerName, now: float) -> None:
        """Quarantine a frame whose source MAC is owned by another peer and may have just moved."""
        if not self._quarantine.put(frame, peer, now):
            self.counters.drops[DropReason.SOURCE_GUARD] += 1

    def release_quarantined(self, now: float) -> None:
        """Deliver the quarantined frames that a change of MAC ownership has made valid."""
        for frame, peer in (
            self._quarantine.pop_cleared(self.switch.is_spoofed) if self._quarantine else ()
        ):
            self.receive_from_peer(frame, peer, now)

    def frames_to_deliver(self) -> Sequence[bytes]:
        """Drain the frames queued for the TAP device, splitting coalesced TCP/UDP segments."""
        return expand_runs(self.runs_to_deliver())

    def runs_to_deliver(self) -> Sequence[Delivery]:
        """Drain the frames and runs of TCP/UDP segments queued for a TAP device with offloads.

        A `SegmentRun` references the receive buffer and is valid only until the next receive.
        """
        frames, self._frames = self._frames, []
        if self._sessions.gate_reason and self._sessions.by_index:  # Otherwise all are our own.
            self._gated += map(bytes, expand_runs(frames))
            return ()
        return frames

    @property
    def is_gated(self) -> bool:
        return bool(self._sessions.gate_reason)

    def reset_gate(self, max_frames: int) -> None:
        """Release the gated frames if the gate is open, and keep this many from now on."""
        if not self.is_gated:
            self._frames[:0] = self._gated
        self._gated = deque(maxlen=max_frames)

    # Both directions.

    def may_flood(
        self, ingress: PeerName | None, copies: int, size_bytes: int, now: float, headers: bytes
    ) -> bool:
        """Return True if storm control admits this flood from a peer, or from None (local)."""
        if self._storm.take(ingress, copies, size_bytes, now, headers[MAC_BYTES:_MACS_BYTES]):
            return True
        if self._storm.should_report(ingress, now):
            self._events.append(FloodLimited(ingress))
        return False

    def get_flood_load(self, peer: PeerName, headers: bytes) -> float:
        """Return the load, from 0 to 1, of the sender of a frame that `may_flood` just admitted."""
        return self._storm.get_load(peer, headers[MAC_BYTES:_MACS_BYTES])

    def _snoop(self, frame: bytes, ingress: PeerName | None, now: float) -> bool:
        """Learn from a broadcast or multicast frame; return False if it must not be forwarded."""
        if frame.startswith(self.conflicts.probe_mac, MAC_BYTES):
            return False  # A loop has returned our probe, which draws replies in each round.
        self._observe_claims(frame, ingress, now)
        if (snooper := self.multicast.snooper) is None:
            return True
        if ingress is not None:
            return snooper.handle_remote(frame, now)
        needs_querier = self._sessions.on_demand and not self.multicast.directory.routers
        return snooper.handle_local(frame, now, needs_querier=needs_querier)

    def _observe_claims(self, frame: bytes, ingress: PeerName | None, now: float) -> None:
        dispute = self.claims.observe(frame, ingress, now) if self.is_snooping else None
        if dispute is None:
            return
        is_local = None in (dispute.challenger.location, dispute.incumbent.location)
        # Otherwise every peer of a large mesh would open sessions to the two claimants' peers.
        if is_local or not self._sessions.on_demand:
            self.conflicts.handle_dispute(dispute, now)

    def _probe_claimants(self, now: float) -> None:
        """Report the confirmed address conflicts, and send the next round of probes."""
        conflicts, probes = self.conflicts.finish_round(now)
        self._events.extend(conflicts)
        for frame, peer in probes:
            if peer is None:
                self._frames.append(frame)
            elif (session := self._by_peer.get(peer)) is not None:
                self._transmitter.send_frame((session,), frame, now)
            elif self._sessions.on_demand:
                self._sessions.requested.setdefault(peer, now)  # For the next round.

    def probe_local_macs(self, macs: Container[bytes]) -> None:
        """Make each of ``macs`` that is still on the local segment send a frame."""
        # The bridge would send a unicast frame towards the address's new owner.
        for address in self.claims.find_local_claims(macs).values():
            probe = build_address_probe(address, self.conflicts.probe_mac, to=BROADCAST)
            self._frames.append(probe)

    def _defend_addresses(self, now: float) -> None:
        """Correct the neighbour caches that still map this host's addresses to a former holder."""
        for frame in filter(None, map(self._announcer.by_address.get, self.conflicts.to_defend)):
            self._send_to_all((frame,), now)
            # A Linux bridge logs a warning if a port receives a frame from the bridge's own MAC.
            self._frames.append(frame[:MAC_BYTES] + self.conflicts.probe_mac + frame[_MACS_BYTES:])

    # Address proxying and announcements.

    def set_neighbours(self, neighbours: Neighbours) -> None:
        """Replace the ARP/ND proxy table. Raises ConfigError for an invalid MAC address."""
        if self._arp_proxy is None:
            self._arp_proxy = ArpProxy(self.switch, self.claims)
        self._arp_proxy.replace(neighbours)

    def set_own_addresses(
        self, mac: bytes, addresses: Sequence[Address], *, router: bool, now: float
    ) -> None:
        """Set this host's overlay addresses, announce them, and watch ARP/ND for conflicts."""
        self.claims.set_own(mac, addresses)
        self.conflicts.end_released()
        peers = (ALL_PEERS,) if self.may_announce_to_all() else self._by_peer
        self._announcer.set_own(mac, addresses, router=router, peers=peers, now=now)

    def peer_up(self, session: Session) -> None:
        """Schedule ARP/ND announcements of local addresses to a newly reachable peer."""
        peer, sessions = session.peer, self._sessions
        if not self.may_announce_to_all():
            self._announcer.peer_up(peer, session.created_at)
        elif peer in sessions.neighbours and not sessions.has_other_neighbour(peer):
            self._announcer.peer_up(ALL_PEERS, session.created_at)

    def announce_to_all(self, at: float) -> None:
        """Schedule a broadcast of ARP/ND announcements of local addresses."""
        self._announcer.peer_up(ALL_PEERS, at)

    def peer_down(self, peer: PeerName) -> None:
        """Cancel ARP/ND announcements of local addresses to a peer that became unreachable."""
        self._announcer.peer_down(peer)
        self.conflicts.reset_throttle()
        if self._sessions.is_partial_mesh and not self._sessions.has_other_neighbour(peer):
            self._announcer.peer_down(ALL_PEERS)

    # Timers and events.

    def next_deadline(self) -> float | None:
        snooper = self.multicast.snooper
        return earliest(
            snooper.next_deadline() if snooper is not None else None,
            self._announcer.next_deadline(),
            self.pending.next_deadline(),
            self._quarantine.next_deadline(),
            self.conflicts.deadline,
        )

    def handle_timer(self, now: float) -> None:
        backoff_s = self.local_health.get_overload_backoff_s(now)
        for peer, frames in self._announcer.pop_due(now, backoff_s):
            is_costly = self._sessions.on_demand and (peer is ALL_PEERS or backoff_s > 0)
            if is_costly and self._announcer.is_initial and self.is_cold_start(now):
                self._announcer.postpone(peer, now)
            elif peer is ALL_PEERS:
                for at in range(0, len(frames), ANNOUNCEMENTS_PER_BROADCAST):
                    self._send_to_all(frames[at : at + ANNOUNCEMENTS_PER_BROADCAST], now)
            else:
                for frame in frames:
                    self._transmitter.send_frame([self._by_peer[peer]], frame, now)
        if self.conflicts.deadline is not None and now >= self.conflicts.deadline:
            self._probe_claimants(now)
            self._defend_addresses(now)
        if self.multicast.snooper is not None:
            self._frames += self.multicast.snooper.handle_timer(now)
        if overdue := self.pending.drop_expired(now):
            self.counters.drops[DropReason.NO_SESSION] += overdue
        if overdue := self._quarantine.drop_expired(now):
            self.counters.drops[DropReason.SOURCE_GUARD] += overdue

    def next_event(self) -> Event | None:
        if self.switch.flapping:
            self._events.extend(LoopSuspected(format_mac(mac)) for mac in self.switch.flapping)
            self.switch.flapping.clear()
        return self._events.popleft() if self._events else None


def expand_runs(frames: Sequence[Delivery]) -> Sequence[bytes]:
    """Expand bundles and runs of TCP/UDP segments into complete individual Ethernet frames."""
    expanded: list[bytes] = []
    for frame in frames:
        if isinstance(frame, bytes):
            expanded.append(frame)
        elif isinstance(frame, list):
            expanded += expand_runs([*map(split_packet, frame)])
        else:
            expanded += frame.frames()
    return expanded
