"""TCP tunnels, which carry datagrams between neighbours that cannot use UDP (wire.md section 3.8).

A tunnel is a second connection beside the link, so frames cause no head-of-line blocking for gossip
or for the link's liveness checks. As one hop of a relayed session, it lets a route change move
traffic between TCP and UDP without a handshake.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Mapping

import attrs

from meshnet._util.backoff import compute_backoff_s
from meshnet.core.counters import Counters
from meshnet.core.links.link import Link, LinkId
from meshnet.core.links.manager import LinkManager
from meshnet.core.timers import Timers
from meshnet.errors import CloseCode, DropReason
from meshnet.ids import Endpoint, PeerName
from meshnet.wire.datagram import RELAY_HEADER
from meshnet.wire.messages import MAX_TUNNELLED_BYTES, MessageType, pack_batch

MIN_DIAL_BACKOFF_S = 0.5
MAX_DIAL_BACKOFF_S = 20.0
# A tunnel outlives its route by this long, because other peers may still use that route.
LINGER_S = 15.0

# A PROBE or its ack has at most 66 bytes, and the shortest ARP or IP frame takes 77. The size is
# all that a relay knows about a datagram.
MAX_PRIORITY_BYTES = RELAY_HEADER.size + 72
MAX_PRIORITY_DATAGRAMS = 256
# Holds all that one read of the TAP device returns.
MAX_QUEUE_BYTES = 2 * 1024 * 1024
# Datagrams that wait longer are dropped, which signals congestion to the applications. This
# outlasts one retransmission at Linux's minimum RTO.
MAX_SOJOURN_S = 0.25
# A probe cannot overtake a record that has been written, so records are short.
RECORD_BYTES = 16 * 1024


class TunnelQueue:
    """The bounded egress queue of a tunnel, for relayed datagrams.

    Probes have strict priority over frames, so that congestion does not delay failure detection.
    """

    def __init__(self, counters: Counters) -> None:
        self._drops = counters.drops
        self._priority: deque[bytes] = deque()
        self._bulk: deque[tuple[float, bytes]] = deque()
        self._bulk_bytes = 0

    def put(self, datagram: bytes, now: float) -> None:
        """Queue a datagram with its relay header, or count a drop if the queue is full."""
        self._drop_expired(now)
        if len(datagram) <= MAX_PRIORITY_BYTES and len(self._priority) < MAX_PRIORITY_DATAGRAMS:
            self._priority.append(datagram)
        elif self._bulk_bytes < MAX_QUEUE_BYTES:
            self._bulk.append((now, datagram))
            self._bulk_bytes += len(datagram)
        else:
            self._drops[DropReason.TUNNEL_CONGESTED] += 1

    def take(self, now: float) -> list[bytes]:
        """Remove and return the datagrams for the next record."""
        self._drop_expired(now)
        datagrams, size_bytes = list(self._priority), 0
        self._priority.clear()
        while self._bulk and size_bytes < RECORD_BYTES:
            datagrams.append(datagram := self._bulk.popleft()[1])
            size_bytes += len(datagram)
        self._bulk_bytes -= size_bytes
        return datagrams

    def _drop_expired(self, now: float) -> None:
        while self._bulk and now - self._bulk[0][0] > MAX_SOJOURN_S:
            self._bulk_bytes -= len(self._bulk.popleft()[1])
            self._drops[DropReason.TUNNEL_CONGESTED] += 1


@attrs.define(eq=False, repr=False)
class Tunnel:
    """An authenticated tunnel connection and its egress queue."""

    link: Link
    queue: TunnelQueue
    is_writable: bool = True


@attrs.define(eq=False, repr=False)
class _Demand:
    """The dial state of a tunnel that a route needs."""

    dials: int = 0
    failure: str = ""


class Tunnels:
    """Dials the tunnels that the routes need, and sends datagrams through them.

    The peer that dialled the link also dials the tunnel, because only that direction is known to
    work. These dials have negative ids, which distinguish them from those of dial targets.
    """

    def __init__(self, links: LinkManager, counters: Counters) -> None:
        self._links = links
        self._counters = counters
        self._by_peer: dict[PeerName, Tunnel] = {}
        self._demands: dict[PeerName, _Demand] = {}
        self._dialling: dict[int, PeerName] = {}
        self._dial_ids = itertools.count(-1, -1)
        self._timers: Timers[PeerName] = Timers()
        self.ready: dict[Tunnel, None] = {}
        """The writable tunnels that may have queued datagrams. Read-only for other layers."""

    @property
    def by_peer(self) -> Mapping[PeerName, Tunnel]:
        """A live view of the established tunnels."""
        return self._by_peer

    def get_failure(self, peer: PeerName) -> str:
        """Return why the last dial of a needed tunnel failed, or "" if none did."""
        demand = self._demands.get(peer)
        return demand.failure if demand is not None else ""

    def was_needed(self, peer: PeerName) -> bool:
        """Return True if a route has needed a tunnel to ``peer`` within about `LINGER_S`."""
        return peer in self._demands or self._timers.is_set(peer)

    def set_needed(self, peers: set[PeerName], now: float) -> None:
        """Set the neighbours whose best route is a link without UDP."""
        for peer in sorted(self._demands.keys() - peers):
            del self._demands[peer]
            self._timers.set(peer, now + LINGER_S)
        for peer in sorted(peers - self._demands.keys()):
            self._demands[peer] = _Demand()
            self._timers.set(peer, now)

    def next_deadline(self) -> float | None:
        return self._timers.next_deadline()

    def poll(self, now: float) -> list[tuple[int, Endpoint]]:
        """Close the unneeded tunnels, and return the id and address of each dial that is due."""
        dials = []
        for peer in self._timers.pop_due(now):
            link = self._links.by_peer.get(peer)
            if link is None or not link.outbound:
                continue
            if peer not in self._demands:
                self.close(peer, now)
            elif peer not in self._by_peer and peer not in self._dialling.values():
                self._demands[peer].dials += 1
                self._dialling[dial_id := next(self._dial_ids)] = peer
                dials.append((dial_id, link.remote))
        return dials

    def dial_failed(self, dial_id: int, reason: str, now: float) -> None:
        """Schedule another dial after the TCP connection or its handshake has failed."""
        if (peer := self._dialling.pop(dial_id, None)) is not None:
            self._redial(peer, reason, now)

    def _redial(self, peer: PeerName, reason: str, now: float) -> None:
        if (demand := self._demands.get(peer)) is not None:
            demand.failure = reason
            wait_s = compute_backoff_s(
                demand.dials, min_s=MIN_DIAL_BACKOFF_S, max_s=MAX_DIAL_BACKOFF_S
            )
            self._timers.set(peer, now + wait_s)

    def add(self, link: Link, now: float) -> None:
        """Start using an authenticated connection, in place of any earlier tunnel to its peer."""
        assert link.peer is not None, "only authenticated connections become tunnels"
        is_expected = link.target_id is None or self._dialling.get(link.target_id) == link.peer
        if not is_expected or link.peer not in self._links.by_peer:
            self._links.close(link, CloseCode.UNNEEDED_LINK, "the peer has no link", now)
            return
        if link.target_id is not None:
            del self._dialling[link.target_id]
        self.close(link.peer, now)
        self._by_peer[link.peer] = Tunnel(link, TunnelQueue(self._counters))
        self._timers.set(link.peer, now + LINGER_S)

    def remove(self, link: Link, reason: str, now: float) -> None:
        """Handle the end of a tunnel connection, which may never have been established."""
        if link.target_id is not None:
            self.dial_failed(link.target_id, reason, now)
        if link.peer is not None and (tunnel := self.find(link.id)) is not None:
            del self._by_peer[link.peer]
            self.ready.pop(tunnel, None)
            if link.peer in self._demands and now - link.opened_at > MAX_DIAL_BACKOFF_S:
                self._demands[link.peer].dials = 0
            self._redial(link.peer, reason, now)

    def close(self, peer: PeerName, now: float) -> None:
        """Close the tunnel to ``peer``, if there is one."""
        if (tunnel := self._by_peer.get(peer)) is not None:
            self._links.close(tunnel.link, CloseCode.UNNEEDED_LINK, "no longer needed", now)

    def link_changed(self, peer: PeerName, now: float) -> None:
        """Start over after a link was lost or replaced, as its tunnel probably failed too."""
        self.close(peer, now)
        if peer in self._demands:
            self._demands[peer] = _Demand()
            self._timers.set(peer, now)

    def find(self, link_id: LinkId) -> Tunnel | None:
        """Return the established tunnel that uses this connection, if any."""
        return next((each for each in self._by_peer.values() if each.link.id == link_id), None)

    def set_writable(self, link_id: LinkId, writable: bool) -> None:
        """Apply the backpressure of a connection, if it is a tunnel."""
        if (tunnel := self.find(link_id)) is not None:
            tunnel.is_writable = writable
            if writable:
                self.ready[tunnel] = None
            else:
                self.ready.pop(tunnel, None)

    def send(self, peer: PeerName, datagram: bytes, now: float) -> bool:
        """Queue a datagram with its relay header; return False if ``peer`` has no tunnel."""
        tunnel = self._by_peer.get(peer)
        if tunnel is None:
            return False
        if len(datagram) > MAX_TUNNELLED_BYTES:
            self._counters.drops[DropReason.MALFORMED_PART] += 1
            return True
        tunnel.queue.put(datagram, now)
        if tunnel.is_writable:
            self.ready[tunnel] = None
        return True

    def flush(self, now: float) -> None:
        """Write one record to each ready tunnel, so that backpressure applies between records."""
        for tunnel in list(self.ready):
            if datagrams := tunnel.queue.take(now):
                self._counters.datagrams_tunnelled += len(datagrams)
                self._links.send_on(tunnel.link, MessageType.DATAGRAMS, pack_batch(datagrams))
            else:
                del self.ready[tunnel]
