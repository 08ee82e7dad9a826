"""Runs path MTU discovery on the paths that carry large datagrams."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from meshnet.core.cache_epoch import CacheEpoch
from meshnet.core.timers import earliest
from meshnet.ids import Endpoint
from meshnet.wire.datagram import HEADER_BYTES, PART_HEADER_BYTES, PROBE_BYTES, PartType, pack_part
from meshnet.wire.path_mtu import MIN_DATAGRAM_BYTES, PathMtu
from meshnet.wire.session import Session

# MTU probe IDs have the top bit set and end with the probed size. Other probe IDs are sequential.
_MTU_PROBE_FLAG = 1 << 63
_PROBE_SIZE_MASK = 0xFFFF
MAX_UNPROBED_BYTES = MIN_DATAGRAM_BYTES[False] - HEADER_BYTES
"""A longer plaintext starts path MTU discovery."""


def is_mtu_probe(probe_id: int) -> bool:
    return bool(probe_id & _MTU_PROBE_FLAG)


class PathMtuDiscovery:
    """Runs the path MTU searches of all sessions, advancing the cache epoch when an MTU changes."""

    def __init__(self, send: Callable[[Session, bytes, float], None], epoch: CacheEpoch) -> None:
        self._send = send
        self._epoch = epoch
        self._searches: dict[PathMtu, Session] = {}
        """Maps each search to the session that last used the path."""

    def attach(self, session: Session, previous: Session | None) -> None:
        """Attach MTU state to a new sending session, reusing the old one's on the same path."""
        if not isinstance(session.remote, Endpoint):
            return
        if previous is not None and previous.remote == session.remote:
            session.path_mtu = previous.path_mtu
            if session.path_mtu in self._searches:
                self._searches[session.path_mtu] = session
        if session.path_mtu is None:
            session.path_mtu = PathMtu(ipv6=session.remote.is_ipv6)

    def detach(self, session: Session) -> None:
        """End the search of a removed session, which would otherwise keep sending probes."""
        if (path := session.path_mtu) is not None and self._searches.get(path) is session:
            del self._searches[path]

    def reset(self, session: Session) -> None:
        """Reset the path MTU of a session whose peer has roamed."""
        session.path_mtu = None
        self.attach(session, None)
        self._epoch.advance()

    def on_sent(self, session: Session, plaintext_bytes: int, now: float) -> None:
        """Record a send attempt on a session; a large payload starts path MTU discovery."""
        path = session.path_mtu
        if path is not None and plaintext_bytes > MAX_UNPROBED_BYTES:
            path.use(now)
            self._searches[path] = session

    def measure(self, session: Session, now: float) -> int | None:
        """Probe a session's exact path MTU, and return it if a search has already found it."""
        if (path := session.path_mtu) is None:
            return None
        self._searches[path] = session
        return path.measure(now)

    def on_probe_ack(self, session: Session, probe_id: int, now: float) -> None:
        if (path := session.path_mtu) is not None:
            size_bytes = path.size_bytes
            path.on_probe_ack(probe_id & _PROBE_SIZE_MASK, now)
            if path.size_bytes != size_bytes:
                self._epoch.advance()

    def on_too_big(self, rejected_sizes: Mapping[Endpoint, int], now: float) -> None:
        """Lower the path MTU to UDP addresses for which the local device rejected a datagram."""
        for path, session in self._searches.items():
            remote = session.remote
            if (
                session.path_mtu is path
                and isinstance(remote, Endpoint)
                and remote in rejected_sizes
            ):
                path.on_too_big(rejected_sizes[remote], now)
                self._epoch.advance()

    def next_deadline(self) -> float | None:
        return earliest(*(path.next_deadline() for path in self._searches))

    def handle_timer(self, now: float) -> None:
        for path, session in list(self._searches.items()):
            if session.path_mtu is not path or session.spent(now) or session.given_up:
                del self._searches[path]
                continue
            last_received_at, size_bytes = session.last_received_at, path.size_bytes
            probe_bytes = path.probe_due(
                now, rtt_s=session.rtt_s, last_received_at=last_received_at
            )
            if path.size_bytes != size_bytes:
                self._epoch.advance()
            if probe_bytes is not None:
                self._send(session, _build_probe(probe_bytes, session.cipher.tag_bytes), now)
            if path.next_deadline() is None:
                del self._searches[path]


def _build_probe(size_bytes: int, tag_bytes: int) -> bytes:
    """Build the plaintext of a path MTU probe, padded to a datagram of ``size_bytes``."""
    probe = pack_part(PartType.PROBE, (_MTU_PROBE_FLAG | size_bytes).to_bytes(PROBE_BYTES, "big"))
    pad_bytes = size_bytes - HEADER_BYTES - tag_bytes - len(probe) - PART_HEADER_BYTES
    return probe + pack_part(PartType.PAD, bytes(pad_bytes))
