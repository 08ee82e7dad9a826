"""Negotiates kernel fast paths with peers, and records why a peer has none.

wire.md section 5.13 specifies the negotiation, the heartbeats that decide whether a tunnel is used,
and how both ends *hold* a tunnel during a takeover.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence

import attrs

from meshnet._util.backoff import compute_backoff_s
from meshnet.core.datapath.datapath import DataPath
from meshnet.core.fastpath.flows import FlowTable
from meshnet.core.fastpath.handover import HeldTunnel
from meshnet.core.fastpath.health import (
    BUSY_S,
    GAP_S,
    INTERVAL_PER_TUNNEL_S,
    MIN_RETRY_BACKOFF_S,
    TunnelHealth,
)
from meshnet.core.switch.ethernet import MIN_OVERLAY_MTU, max_frame_bytes
from meshnet.errors import DropReason
from meshnet.events import FastPathChanged
from meshnet.ids import Endpoint, PeerName
from meshnet.ports import EspKey, Rng, Seal
from meshnet.wire.cursor import MalformedError
from meshnet.wire.datagram import PartType, pack_part
from meshnet.wire.fast_path import (
    COOKIE_BYTES,
    ESP_SECRET_BYTES,
    MIN_SPI,
    NO_COOKIE,
    FastPathEnd,
    Heartbeat,
    HeartbeatType,
    compute_heartbeat_mac,
    compute_overhead_bytes,
)
from meshnet.wire.session import Session

# Rate limit on changes of a peer's address or tunnel endpoint, which it could claim endlessly.
CHANGE_INTERVAL_S = 0.5
# Time for our kernel to install a new key, so that no packet encrypted with it arrives first.
KEY_INSTALL_S = 0.1
# A poll that is later than this means that the process stalled, so heartbeat timeouts restart.
STALL_THRESHOLD_S = 0.3
# Advertisements are retransmitted with backoff until acknowledged, which may never happen.
MIN_ADVERTISE_BACKOFF_S = 0.3
MAX_ADVERTISE_BACKOFF_S = 60.0
ADVERTISE_INTERVAL_S = 0.1
# The time for a successor to start and advertise its tunnel, even on an overloaded host.
HOLD_S = 20.0
# Overlapping takeovers extend a hold, but a peer must not evade the heartbeats indefinitely.
MAX_HOLD_S = 60.0
# The remaining time once the tunnel is open again, for heartbeats and MAC announcements.
RENEGOTIATE_S = 5.0
# A hold request is retransmitted every `GAP_S` until it is acknowledged, for at most this long.
HOLD_REQUEST_TIMEOUT_S = 1.0

_NOT_ADVERTISED = "the peer has not advertised a fast path (--fastpath)"
_HELD = "a takeover is in progress, during which the kernel keeps forwarding"


@attrs.define(eq=False, repr=False)
class _LocalEnd:
    """The local tunnel endpoint advertised to one peer, and its retransmission state."""

    cookie: bytes
    """The peer must include this in the heartbeats that it sends us."""
    key: EspKey | None
    """The inbound ESP key, or None if frames arrive unencrypted."""
    session_created_at: float
    """The creation time of the session that the key belongs to."""
    advertise_at: float
    not_before: float
    """The time by which our kernel has installed the key."""
    advertised_at: float = -math.inf
    advertise_count: int = 0
    advertised_to: bytes = NO_COOKIE
    """The peer's cookie at the time of our last advertisement."""

    def needs_new_key(self, theirs: FastPathEnd) -> bool:
        """Return True if the peer has reset its tunnel endpoint since it received our ESP key.

        Its sequence numbers restart at 1, and our kernel would drop its packets as replays (RFC
        4303 sections 3.3.3 and 3.4.3).
        """
        is_new = self.advertised_to not in (NO_COOKIE, theirs.cookie)
        return theirs.echoed_cookie == NO_COOKIE and is_new and self.key is not None

    def record_advertisement(self, now: float, *, retransmit: bool) -> None:
        self.advertised_at = now
        backoff_s = compute_backoff_s(
            self.advertise_count, min_s=MIN_ADVERTISE_BACKOFF_S, max_s=MAX_ADVERTISE_BACKOFF_S
        )
        self.advertise_at = now + backoff_s if retransmit else math.inf
        self.advertise_count += 1

    @property
    def advertise_allowed_at(self) -> float:
        return max(self.not_before, self.advertised_at + ADVERTISE_INTERVAL_S)


@attrs.define(eq=False, repr=False)
class _Path:
    host: str
    session_host: str
    """The session's address. It differs from ``host`` if a takeover has kept the tunnel's."""
    ours: _LocalEnd
    previous_cookie: bytes = b""
    """Valid until the peer knows the current cookie."""
    advertisement: FastPathEnd | None = None
    """The peer's latest advertisement."""
    is_validated: bool = False
    """True once the peer has proved that it receives at ``host``, which it could have spoofed to
    disrupt our traffic to the real owner."""
    theirs: FastPathEnd | None = None
    """The peer's endpoint, while a tunnel to it is open."""
    is_sealed: bool = False
    reason: str = _NOT_ADVERTISED
    path_mtu: int | None = None
    """The underlay's path MTU, which is measured while heartbeats time out."""
    health: TunnelHealth = attrs.field(factory=TunnelHealth)

    @property
    def is_acknowledged(self) -> bool:
        """True if the peer has acknowledged the currently advertised local VXLAN endpoint."""
        theirs = self.advertisement
        return theirs is not None and theirs.echoed_cookie == self.ours.cookie


@attrs.define(eq=False, repr=False)
class _Hold:
    """A tunnel that stays in use while the node at one of its ends is replaced."""

    at: Endpoint
    is_sealed: bool
    started_at: float
    until: float
    old_session: Session | None = None
    """The session with the node that is stopping, over which no new tunnel is negotiated."""

    def awaits_other_session(self, session: Session | None) -> bool:
        """Return True if the tunnel must not be renegotiated over ``session``."""
        if session is None or session is self.old_session:
            return True
        if self.is_sealed or session.is_clear or not isinstance(session.remote, Endpoint):
            return False
        # The successor's session has started at an untrusted address, and will soon move.
        return session.remote.host != self.at.host


@attrs.define(eq=False, repr=False)
class _Kernel:
    """The parameters of this host's end of all tunnels."""

    vni: int
    port: int
    can_seal: bool
    any_port: bool
    """True if the kernel can send to other ports than its own."""
    bound_host: str

    def find_mismatch(self, path: _Path, theirs: FastPathEnd) -> str:
        """Return why the peer's VXLAN endpoint is incompatible with ours, or "" if compatible."""
        if not theirs.port:
            return "the peer has disabled its fast path"
        if (theirs.esp is None) != (path.ours.key is None):
            return "only one of the two peers requires encryption"
        if theirs.vni != self.vni:
            return f"VNI {theirs.vni} there, {self.vni} here"
        if theirs.port != self.port and not self.any_port:
            return (
                f"the peer's kernel listens on UDP port {theirs.port}, but ours can send only to "
                f"port {self.port} (--fastpath-port)"
            )
        return ""

    def get_source(self, session: Session) -> str:
        """Return the session's local address, which the peer expects, or "" for the route's."""
        pinned = getattr(session.remote, "source_ip", "")  # See `aio.net.pktinfo.TaggedEndpoint`.
        source = (pinned or self.bound_host).removeprefix("::ffff:")
        # A VXLAN device without a lower device rejects a link-local source address.
        return "" if source.startswith("fe80:") else source


class FastPaths:
    """Manages the kernel fast paths to all peers.

    The driver installs ``flows`` and passes `frames_to_inject` to the kernel. Before each
    `handle_timer`, it sets ``frames_offloaded`` to the kernel's count of sent frames.
    """

    def __init__(
        self,
        our_name: PeerName,
        data_path: DataPath,
        *,
        vni: int,
        port: int,
        can_seal: bool,
        any_port: bool,
        rng: Rng,
        now: float,
        listen_host: str = "",
    ) -> None:
        bound_host = "" if listen_host in ("0.0.0.0", "::") else listen_host
        self._kernel = _Kernel(vni, port, can_seal, any_port, bound_host)
        self.flows = FlowTable()
        self.frames_offloaded = 0
        self._frames: list[bytes] = []
        self._our_name = our_name
        self._sessions = data_path.sessions
        self._transmitter = data_path.transmitter
        self._owners = data_path.switch.owners
        self._rng = rng
        self._overlay_mtu = data_path.switch.overlay_mtu
        self._paths: dict[PeerName, _Path] = {}
        self._holds: dict[PeerName, _Hold] = {}
        self._unacknowledged: set[PeerName] = set()
        """The peers that have not acknowledged this node's hold request."""
        self._request_holds_until: float | None = None
        self._by_cookie: dict[bytes, PeerName] = {}
        self._by_host: dict[str, PeerName] = {}
        self._shared: frozenset[str] = frozenset()
        """Addresses used by several peers, whose traffic cannot be attributed to one of them."""
        self._changed_at: dict[tuple[PeerName, str], float] = {}
        self._events: deque[FastPathChanged] = deque()
        self._offloaded_when_idle = 0
        """What ``frames_offloaded`` will be at the next poll if only heartbeats are sent."""
        self._failure = ""
        self._poll_at = self._now = now
        self._owners.changed = dict.fromkeys(self._owners)

    def is_up(self, peer: PeerName) -> bool:
        """Return True if frames to ``peer`` are offloaded to the kernel."""
        path = self._paths.get(peer)
        return path is not None and path.health.is_healthy

    def is_tunnel_down(self, host: str) -> bool:
        """Return True if a peer at the IP address ``host`` has a tunnel that is not up."""
        peer = self._by_host.get(host)
        return peer is not None and not self.is_up(peer)

    def get_down_reason(self, peer: PeerName) -> str:
        """Return why frames to ``peer`` are not offloaded, or "" if they are."""
        path = self._paths.get(peer)
        return path.reason if path is not None else self._find_blocker(peer) or _NOT_ADVERTISED

    def get_fitting_mtus(self) -> dict[PeerName, int]:
        """Return the largest overlay MTU that fits, for each peer whose path MTU is too small."""
        found = {peer: self._compute_fitting_mtu(path) for peer, path in self._paths.items()}
        return {peer: mtu for peer, mtu in found.items() if mtu is not None}

    def next_event(self) -> FastPathChanged | None:
        return self._events.popleft() if self._events else None

    def frames_to_inject(self) -> list[bytes]:
        frames, self._frames = self._frames, []
        self._offloaded_when_idle += len(frames)
        return frames

    def fail(self, reason: str, now: float) -> None:
        """Disable all fast paths after a kernel error; the node forwards frames until `recover`."""
        self._failure = reason
        self.stop(now)
        self.flows.forget_installed()
        self._poll_at = math.inf

    def recover(self, now: float, *, can_seal: bool, any_port: bool) -> None:
        """Re-enable fast paths after a kernel error, once the kernel is ready and has no flows."""
        self._failure = ""
        self._kernel.can_seal = can_seal
        self._kernel.any_port = any_port
        self._poll_at = now

    def hand_over(self, now: float) -> tuple[HeldTunnel, ...]:
        """Hold the working tunnels for a successor, close the others, and return the held ones.

        The node may stop once ``flows`` is installed and `is_awaiting_peers` is False.
        """
        for peer, path in list(self._paths.items()):
            can_hold = path.theirs is not None and path.theirs.can_hold
            if peer in self._holds or (can_hold and path.health.is_healthy):
                self._hold(peer, now)
        self._failure = "this node is stopping"
        self._owners.changed = None
        for peer in list(self._paths):
            self._remove(peer, now, "")
        self._unacknowledged = set(self._holds)
        self._request_holds_until = now + HOLD_REQUEST_TIMEOUT_S
        self._request_holds(self._request_holds_until, now)
        return self.flows.reduce_to_held(self._owners.pins)

    @property
    def is_awaiting_peers(self) -> bool:
        """True after `hand_over` until the peers have acknowledged it or have timed out."""
        return bool(self._unacknowledged)

    def adopt(self, tunnels: Sequence[HeldTunnel], now: float) -> None:
        """Hold the tunnels that a predecessor has left in the kernel, before any other input."""
        self.flows.adopt(tunnels)
        for tunnel in tunnels:
            is_sealed = tunnel.seal is not None
            self._holds[tunnel.peer] = _Hold(tunnel.at, is_sealed, now, now + HOLD_S)
            self._by_host[tunnel.at.host] = tunnel.peer

    def receive(self, peer: PeerName, body: bytes, now: float) -> DropReason | None:
        """Process a fast-path advertisement from ``peer``; return the reason if it is dropped.

        Ignoring one is safe, because the peer retransmits it until we acknowledge it.
        """
        try:
            theirs = FastPathEnd.parse(body)
        except MalformedError:
            return DropReason.MALFORMED_PART
        if theirs.is_hold:
            self._hold(peer, now)
            ack = FastPathEnd(self._kernel.vni, 0, NO_COOKIE, NO_COOKIE, is_hold_ack=True)
            self._send_advertisement(peer, ack, now)
        elif theirs.is_hold_ack:
            self._unacknowledged.discard(peer)
        else:
            self._receive_offer(peer, theirs, now)
        return None

    def _receive_offer(self, peer: PeerName, theirs: FastPathEnd, now: float) -> None:
        hold = self._holds.get(peer)
        if hold is not None and not hold.is_sealed and theirs.esp is not None:
            # A peer that offers ESP has closed its end of the unencrypted tunnel.
            self._release(peer)
        path = self._refresh_path(peer, now)
        if path is None:
            return
        if path.ours.needs_new_key(theirs):
            self._rekey(peer, path, self._sessions.by_peer[peer], now)
        path.advertisement = theirs
        if path.is_acknowledged:
            path.is_validated = True
            path.ours.advertise_at = math.inf
        mismatch = self._kernel.find_mismatch(path, theirs)
        hold = self._holds.get(peer)
        if hold is not None and (mismatch or hold.at.port != theirs.port):
            self._release(peer)
        if mismatch:
            self._close(peer, path, mismatch)
        elif not path.is_validated:
            path.reason = _NOT_ADVERTISED
        elif path.theirs is None or path.theirs.tunnel_params != theirs.tunnel_params:
            if not self._may_change(peer, "endpoint", now):
                # Discard the advertisement, and request it again later.
                path.advertisement = None
                path.ours.advertise_at = now + CHANGE_INTERVAL_S
                self._poll_at = min(self._poll_at, path.ours.advertise_at)
                return
            self._open(peer, path, theirs, now)
        else:
            path.theirs = theirs
        if theirs.wants_reply:
            path.ours.advertise_at = path.ours.advertise_allowed_at
            self._poll_at = min(self._poll_at, path.ours.advertise_at)
        if now >= path.ours.advertise_at:
            self._advertise(peer, path, now)

    def receive_frames(self, frames: Iterable[bytes]) -> None:
        """Process the tunnel heartbeats among the frames that the kernel delivered to the node."""
        for frame in frames:
            beat = Heartbeat.parse(frame)
            peer = self._by_cookie.get(beat.cookie) if beat is not None else None
            path = self._paths.get(peer) if peer is not None else None
            if beat is None or peer is None or path is None or path.theirs is None:
                continue
            if beat.kind is HeartbeatType.REQUEST:
                self._send_heartbeat(peer, path.theirs, HeartbeatType.REPLY, beat.number)
            elif path.health.receive_reply(beat.number):
                path.reason, path.path_mtu = "", None
                self.flows.use_tunnel(peer, use=True)
                self._events.append(FastPathChanged(peer, True, ""))

    def handle_timer(self, now: float) -> None:
        self._now = now
        if self._owners.changed:
            changed, self._owners.changed = self._owners.changed, {}
            for mac in changed:
                if mac in self._owners:
                    self.flows.set_owner(mac, self._owners[mac])
                else:
                    self.flows.forget(mac)
        if now >= self._poll_at and self._request_holds_until is not None:
            self._request_holds(self._request_holds_until, now)
        elif now >= self._poll_at:
            self._poll(now, was_stalled=now > self._poll_at + STALL_THRESHOLD_S)

    def schedule_check(self, now: float) -> None:
        """Re-evaluate all fast paths now, as a change of trusted subnets may require encryption."""
        if not self._failure:
            self._poll_at = min(self._poll_at, now)
            # Only a session with the same address confirms that a tunnel may remain unencrypted.
            for peer in [peer for peer, hold in self._holds.items() if not hold.is_sealed]:
                self._release(peer)
            for peer, path in list(self._paths.items()):
                if path.host != path.session_host and path.ours.key is None:
                    self._remove(peer, now, "the trusted subnets have changed")

    def handle_gate(self, now: float) -> None:
        """Close all tunnels, even held ones, if the gate has closed, or else negotiate them."""
        if self._sessions.gate_reason:
            self.stop(now)
        elif not self._failure:
            self._poll_at = min(self._poll_at, now)

    def next_deadline(self) -> float:
        return self._now if self._owners.changed else self._poll_at

    def stop(self, now: float) -> None:
        """Close all fast paths, and notify the peers."""
        for peer in list(self._holds):
            self._release(peer)
        for peer in list(self._paths):
            self._remove(peer, now, "this node is stopping")

    def close_forbidden(self, permits: Callable[[PeerName], bool], now: float) -> None:
        """Close the tunnels, even held ones, of the peers that a locked mesh no longer permits."""
        for peer in [peer for peer in self._holds if not permits(peer)]:
            self._release(peer)
        for peer in [peer for peer in self._paths if not permits(peer)]:
            self._remove(peer, now, "the peer is not a member")

    def _request_holds(self, until: float, now: float) -> None:
        """Send the hold request to each peer that has a session and has not acknowledged it."""
        self._unacknowledged &= self._sessions.by_peer.keys() if now < until else set()
        request = FastPathEnd(self._kernel.vni, 0, NO_COOKIE, NO_COOKIE, is_hold=True)
        for peer in sorted(self._unacknowledged):
            self._send_advertisement(peer, request, now)
        self._poll_at = now + GAP_S if self._unacknowledged else math.inf

    def _hold(self, peer: PeerName, now: float) -> None:
        """Turn an open tunnel into a held one, or extend its hold once per session."""
        path, hold = self._paths.get(peer), self._holds.get(peer)
        session = self._sessions.by_peer.get(peer)
        if hold is None:
            if path is None or path.theirs is None or session is None:
                return
            if session.is_clear == path.is_sealed:
                return  # The trusted subnets have changed since the last poll.
            if path.host != path.session_host and not path.health.is_healthy:
                return  # Nothing shows that the peer still has the address of an earlier hold.
            at = Endpoint(path.host, path.theirs.port)
            hold = self._holds[peer] = _Hold(at, path.is_sealed, now, now)
        elif session is hold.old_session:
            return
        hold.until = min(now + HOLD_S, hold.started_at + MAX_HOLD_S)
        hold.old_session = session
        self.flows.hold(peer, hold.at, [compute_heartbeat_mac(peer)])
        if path is not None:
            self._remove(peer, now, _HELD)

    def _check_holds(self, now: float) -> None:
        for peer, hold in list(self._holds.items()):
            path = self._paths.get(peer)
            if now >= hold.until:
                self._release(peer)
            elif path is not None and path.theirs is not None:
                hold.until = min(hold.until, now + RENEGOTIATE_S)
            elif self._sessions.on_demand and peer not in self._sessions.by_peer:
                # The frames that would request a session bypass the node.
                self._sessions.requested.setdefault(peer, now)

    def _release(self, peer: PeerName) -> None:
        """End a hold. A tunnel that was negotiated meanwhile keeps its address and keys."""
        hold = self._holds.pop(peer)
        self.flows.release(peer)
        if peer not in self._paths:
            del self._by_host[hold.at.host]
            self.flows.set_source(hold.at.host, "")
            if hold.is_sealed:
                self.flows.unseal(hold.at.host)

    def _poll(self, now: float, *, was_stalled: bool) -> None:
        self._find_shared_hosts()
        self._check_holds(now)
        self._changed_at = {
            kind: at for kind, at in self._changed_at.items() if now - at < CHANGE_INTERVAL_S
        }
        is_busy = self.frames_offloaded > self._offloaded_when_idle
        self._offloaded_when_idle = self.frames_offloaded
        busy_s = max(BUSY_S, INTERVAL_PER_TUNNEL_S * len(self._paths)) if is_busy else None
        for peer in dict.fromkeys([*self._sessions.direct_peers, *self._paths]):
            path, session = self._refresh_path(peer, now), self._sessions.by_peer.get(peer)
            if path is None or session is None:
                continue
            if was_stalled:
                path.health.restart_timeout()
            if now >= path.ours.advertise_at:
                self._advertise(peer, path, now)
            if path.theirs is not None:
                self._check_health(peer, path, path.theirs, session, busy_s, now)
        self._poll_at = now + self._compute_poll_interval_s()

    def _check_health(
        self,
        peer: PeerName,
        path: _Path,
        theirs: FastPathEnd,
        session: Session,
        busy_s: float | None,
        now: float,
    ) -> None:
        was_healthy = path.health.is_healthy
        if was_healthy and busy_s is not None:
            # Otherwise the session closes as idle, and the fast path with it.
            session.was_used = True
        if was_healthy and (since := path.health.overdue_since(now, session.rtt_s)) is not None:
            # The tunnel may not be at fault, so check the session now, not only after fallback.
            self._transmitter.expect_response_since(peer, since)
        if path.health.check_timeout(now, session.rtt_s):
            path.path_mtu = self._transmitter.pmtud.measure(session, now) or path.path_mtu
            cause = "the peer may be down; otherwise " if was_healthy else ""
            reason = f"heartbeats time out: {cause}{self._diagnose_timeout(path, theirs)}"
            self._fall_back(peer, path, reason, was_healthy)
            if was_healthy and peer in self._holds:
                self._release(peer)
            # The next tunnel uses the session's addresses. Moving it removes the keys that the
            # peer's kernel still uses, so one timeout, which a stall can cause, is not enough.
            ends = path.host, self.flows.get_source(path.host)
            has_moved = ends != (path.session_host, self._kernel.get_source(session))
            if not was_healthy and has_moved and peer not in self._holds:
                self._remove(peer, now, reason)
                return
        number = path.health.next_heartbeat(now, busy_s)
        if number is not None:
            self._send_heartbeat(peer, theirs, HeartbeatType.REQUEST, number)

    def _compute_packet_bytes(self, path: _Path) -> int:
        is_sealed = path.ours.key is not None
        overhead_bytes = compute_overhead_bytes(path.host, is_sealed=is_sealed)
        return max_frame_bytes(self._overlay_mtu) + overhead_bytes

    def _compute_fitting_mtu(self, path: _Path) -> int | None:
        """Return the largest overlay MTU that fits the path, or None unless ours is too large."""
        if path.path_mtu is None or path.theirs is None:
            return None
        excess_bytes = self._compute_packet_bytes(path) - path.path_mtu
        return self._overlay_mtu - excess_bytes if excess_bytes > 0 else None

    def _diagnose_timeout(self, path: _Path, theirs: FastPathEnd) -> str:
        """Return the cause of a tunnel's lost heartbeats, or else what the operator must check."""
        needed = f"at least {self._compute_packet_bytes(path)} bytes"
        if (mtu := self._compute_fitting_mtu(path)) is not None:
            remedy = f"set --mtu {mtu} on all hosts"
            if mtu < MIN_OVERLAY_MTU:
                remedy = "no valid --mtu is small enough"
            return f"the path MTU is {path.path_mtu}, but the tunnel needs {needed}; {remedy}"
        advice = f"open UDP port {theirs.port} there and {self._kernel.port} here"
        if theirs.esp is not None:
            # A host's own firewall also sees the decrypted packet, but the network sees only ESP.
            advice = (
                "allow ESP (IP protocol 50), which does not pass port NAT, between the hosts; "
                f"in their own firewalls, also {advice}"
            )
            if ":" in path.host:
                advice = f"see whether either host's status has skipped ESP over IPv6; {advice}"
        return advice if path.path_mtu else f"{advice}, and check that the path MTU is {needed}"

    def _compute_poll_interval_s(self) -> float:
        if any(path.health.is_waiting for path in self._paths.values()):
            return GAP_S
        return BUSY_S if self._paths or self._holds else MIN_RETRY_BACKOFF_S

    def _find_shared_hosts(self) -> None:
        hosts = Counter(
            session.remote.host
            for session in self._sessions.by_peer.values()
            if isinstance(session.remote, Endpoint)
        )
        self._shared = frozenset(host for host, count in hosts.items() if count > 1)

    def _find_blocker(self, peer: PeerName) -> str:
        """Return what prevents a fast path to ``peer`` on this node, or "" if nothing does."""
        session = self._sessions.by_peer.get(peer)
        if reason := self._failure or self._sessions.gate_reason:
            return reason
        if peer in self._holds and self._holds[peer].awaits_other_session(session):
            return _HELD
        if session is None:
            return "there is no session"
        if not isinstance(session.remote, Endpoint):
            return "the session is relayed"
        if not session.is_clear and not self._kernel.can_seal:
            return "this host lacks ESP or hardware AES; plaintext needs mutual --trusted-subnets"
        host = session.remote.host
        if host in self._shared or self._by_host.get(host, peer) != peer:
            return f"another peer uses the same address ({host})"
        return ""

    def _may_change(self, peer: PeerName, kind: str, now: float) -> bool:
        """Return True and record a peer's fast-path change if its kind's rate limit allows it."""
        if now - self._changed_at.get((peer, kind), -math.inf) < CHANGE_INTERVAL_S:
            return False
        self._changed_at[peer, kind] = now
        return True

    def _refresh_path(self, peer: PeerName, now: float) -> _Path | None:
        """Return the up-to-date fast-path state of ``peer``, or None if it cannot have one."""
        path, session = self._paths.get(peer), self._sessions.by_peer.get(peer)
        if self._find_blocker(peer) or session is None or not isinstance(session.remote, Endpoint):
            if path is not None:
                self._remove(peer, now, "")
            return None
        host = session.remote.host
        desired = host, session.is_clear
        if path is not None and (path.session_host, path.ours.key is None) != desired:
            self._remove(peer, now, "the peer's address or encryption has changed")
            path = None
        if peer in self._holds and self._holds[peer].is_sealed == session.is_clear:
            self._release(peer)
        if path is None:
            return self._create_path(peer, host, session, now)
        if path.ours.key is not None and path.ours.session_created_at != session.created_at:
            self._rekey(peer, path, session, now)
        return path

    def _create_path(self, peer: PeerName, host: str, session: Session, now: float) -> _Path | None:
        if not self._may_change(peer, "host", now):
            return None
        # A multihomed peer's new session may use another address, but moving would lose frames.
        hold, ours = self._holds.get(peer), self._create_local_end(peer, session, now)
        path = self._paths[peer] = _Path(hold.at.host if hold is not None else host, host, ours)
        self._by_host[path.host] = peer
        if hold is not None:
            self._seal(peer, path)  # The peer's traffic moves to the new key as soon as it has it.
        else:
            self.flows.set_source(host, self._kernel.get_source(session))
        return path

    def _create_local_end(self, peer: PeerName, session: Session, now: float) -> _LocalEnd:
        cookie, key = self._rng(COOKIE_BYTES), None
        if not session.is_clear:
            spi = int.from_bytes(self._rng(4), "big") | MIN_SPI
            key = EspKey(spi, self._rng(ESP_SECRET_BYTES))
        self._by_cookie[cookie] = peer
        ready_at = now if key is None else now + KEY_INSTALL_S
        return _LocalEnd(cookie, key, session.created_at, ready_at, ready_at)

    def _rekey(self, peer: PeerName, path: _Path, session: Session, now: float) -> None:
        """Replace the inbound ESP key and re-advertise; the kernel briefly accepts both keys."""
        self._by_cookie.pop(path.previous_cookie, None)
        path.previous_cookie = path.ours.cookie
        path.ours = self._create_local_end(peer, session, now)
        if path.is_sealed:
            self._seal(peer, path)

    def _seal(self, peer: PeerName, path: _Path) -> None:
        if path.ours.key is not None:
            outbound, port = (path.theirs.esp, path.theirs.port) if path.theirs else (None, 0)
            if (
                outbound is None
                and peer in self._holds
                and (held := self.flows.get_seal(path.host))
            ):
                outbound, port = held.outbound, held.port
            self.flows.seal(path.host, Seal(path.ours.key, outbound, port))
            path.is_sealed = True

    def _open(self, peer: PeerName, path: _Path, theirs: FastPathEnd, now: float) -> None:
        """Apply a peer's new ESP key or VXLAN endpoint; reopen the tunnel if its port changed."""
        before, path.theirs = path.theirs, theirs
        self._seal(peer, path)
        if before is None or before.port != theirs.port:
            self._close(peer, path, "waiting for heartbeat replies from the peer's kernel")
            path.theirs = theirs
            endpoint = Endpoint(path.host, theirs.port)
            self.flows.open_tunnel(peer, endpoint, compute_heartbeat_mac(peer))
            self._poll_at = now

    def _close(self, peer: PeerName, path: _Path, reason: str) -> None:
        """Close the tunnel to ``peer``, but keep its fast-path state for a later advertisement."""
        was_healthy = path.health.is_healthy
        path.health.reset()
        path.theirs = None
        self._fall_back(peer, path, reason, was_healthy)
        self.flows.close_tunnel(peer)

    def _fall_back(self, peer: PeerName, path: _Path, reason: str, was_healthy: bool) -> None:
        """Fall back to user-space forwarding for ``peer``; emit an event if it was offloaded."""
        path.reason = reason
        if was_healthy:
            self.flows.use_tunnel(peer, use=False)
            self._events.append(FastPathChanged(peer, False, reason))

    def _remove(self, peer: PeerName, now: float, reason: str) -> None:
        """Remove the fast path to ``peer``. A local blocker takes precedence over ``reason``."""
        path = self._paths[peer]
        self._close(peer, path, self._find_blocker(peer) or reason)
        del self._paths[peer], self._by_cookie[path.ours.cookie]
        self._by_cookie.pop(path.previous_cookie, None)
        if peer in self._holds:
            return  # The address and the keys remain in use until `_release`.
        del self._by_host[path.host]
        self.flows.set_source(path.host, "")
        if path.is_sealed:
            self.flows.unseal(path.host)
        if path.ours.advertise_count:
            withdrawal = FastPathEnd(self._kernel.vni, 0, path.ours.cookie, NO_COOKIE)
            self._send_advertisement(peer, withdrawal, now)

    def _advertise(self, peer: PeerName, path: _Path, now: float) -> None:
        ours, wants_ack = path.ours, not path.is_acknowledged
        if self.flows.is_sealing(path.host):
            # A node that is starting or overloaded may need longer than `KEY_INSTALL_S`.
            ours.advertise_at = now + ADVERTISE_INTERVAL_S
            return
        acked_cookie = NO_COOKIE
        if path.advertisement is not None:
            acked_cookie = ours.advertised_to = path.advertisement.cookie
        ours.record_advertisement(now, retransmit=wants_ack)
        end = FastPathEnd(
            self._kernel.vni, self._kernel.port, ours.cookie, acked_cookie, ours.key, wants_ack
        )
        self._send_advertisement(peer, end.replaced(can_hold=True), now)

    def _send_advertisement(self, peer: PeerName, end: FastPathEnd, now: float) -> None:
        part = pack_part(PartType.FAST_PATH, end.pack())
        self._transmitter.send_part(peer, part, now, expects_response=False)

    def _send_heartbeat(
        self, peer: PeerName, theirs: FastPathEnd, kind: HeartbeatType, number: int
    ) -> None:
        beat = Heartbeat(theirs.cookie, kind, number)
        frame_bytes = max_frame_bytes(self._overlay_mtu)
        self._frames.append(beat.build_frame(self._our_name, peer, frame_bytes))
