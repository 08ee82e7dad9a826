"""Logs engine events, with a constant message per kind and the details in fields.

Messages that a remote host can trigger are rate-limited, and report how many were suppressed.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from typing import Any

from meshnet.core.token_buckets import TokenBuckets
from meshnet.errors import CloseCode
from meshnet.events import (
    AddressConflict,
    ContentIgnored,
    DialFailed,
    Event,
    FastPathChanged,
    FloodLimited,
    IdentityConflict,
    LinkEstablished,
    LinkLost,
    LinkRefused,
    LoopSuspected,
    MembersChanged,
    MtuDiffered,
    PeerDiscovered,
    PeerRemoved,
    SessionEstablished,
    SessionLost,
    SessionMoved,
    SessionRenewed,
    SessionRested,
)
from meshnet.ids import Endpoint, PeerName

# The rate limit per message: enough to diagnose a problem, too little to fill a disk.
_BURST = 20.0
_LINES_PER_S = 0.2

_log = logging.getLogger("meshnet")


class EventLog:
    """Writes one mesh's events to the log. ``clock`` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._buckets: TokenBuckets[str] = TokenBuckets(_LINES_PER_S, _BURST)
        self._suppressed: Counter[str] = Counter()
        self._dialled_self = False

    def write(self, event: Event) -> None:
        """Log an event, unless it is only delivered to callers."""
        match event:
            case LinkEstablished(peer, remote, outbound):
                fields = {"peer": peer.short, "addr": str(remote), "outbound": outbound}
                _log.info("link established", extra=fields)
            case LinkLost(peer, reason):
                _log.info("link lost", extra={"peer": peer.short, "reason": reason})
            case LinkRefused():
                self._log_link_refused(event)
            case DialFailed(address, reason, failures):
                # Dials are retried forever, so only the first failure is logged at INFO.
                level = logging.INFO if failures == 1 else logging.DEBUG
                _log.log(level, "dial failed", extra={"addr": address, "reason": reason})
            case PeerDiscovered(peer, nickname, remembered):
                message = "peer restored from state" if remembered else "peer discovered"
                self._log_rate_limited(message, {"peer": peer.short, "nickname": nickname})
            case PeerRemoved(peer, nickname, channel, by):
                fields = {"peer": peer.short, "nickname": nickname}
                fields |= {"channel": channel.name, "remover": by.short}
                message = "peer left permanently" if by == peer else "peer removed"
                self._log_rate_limited(message, fields)
            case ContentIgnored(source, drop, text):
                fields = {"peer": source.short, "reason": drop.value, "text": text}
                self._warn_rate_limited("content ignored", fields)
            case IdentityConflict(peer):
                self._warn_rate_limited("one identity on two hosts", {"peer": peer.short})
            case MtuDiffered(peer, ours, theirs):
                reason = f"{ours} here, {theirs} there; set the same --mtu on both ends"
                fields = {"peer": peer.short, "reason": reason}
                self._warn_rate_limited("overlay MTU differs", fields)
            case SessionEstablished(peer, remote, cipher):
                addr = str(remote) if isinstance(remote, Endpoint) else "a relay or tunnel"
                fields = {"peer": peer.short, "addr": addr, "cipher": cipher}
                _log.info("session established", extra=fields)
            case SessionRenewed(peer, cipher):
                _log.debug("session rekeyed", extra={"peer": peer.short, "cipher": cipher})
            case SessionMoved(peer, remote):
                self._log_rate_limited("peer roamed", {"peer": peer.short, "addr": str(remote)})
            case SessionLost(peer, reason):
                _log.info("session lost", extra={"peer": peer.short, "reason": reason})
            case SessionRested(peer):
                _log.debug("idle session closed", extra={"peer": peer.short})
            case AddressConflict(address, ((mac, peer), (other_mac, other))):
                fields = {"address": address, "mac": mac, "side": _format_location(peer)}
                fields |= {"other_mac": other_mac, "other_side": _format_location(other)}
                self._warn_rate_limited("address conflict", fields)
            case FloodLimited(side):
                self._warn_rate_limited("too much broadcast", {"side": _format_location(side)})
            case LoopSuspected(mac):
                self._warn_rate_limited("loop suspected", {"mac": mac})
            case FastPathChanged(peer, is_up, reason):
                message = "fast path in use" if is_up else "fast path not in use"
                why = {"reason": reason} if reason else {}
                self._log_rate_limited(message, {"peer": peer.short, **why})
            case MembersChanged(joined, left):
                for message, peers in (("member admitted", joined), ("member evicted", left)):
                    for peer in peers:
                        self._log_rate_limited(message, {"peer": peer.short})

    def _log_link_refused(self, event: LinkRefused) -> None:
        if event.code is CloseCode.SELF:
            # This peer dialled itself, typically because all hosts share one peer list. Both ends
            # are ours, so log only the outbound end, once.
            if event.outbound and not self._dialled_self:
                self._dialled_self = True
                details = {"addr": str(event.remote), "reason": event.reason}
                _log.info("own address skipped", extra=details)
            return
        if event.code is CloseCode.SHUTDOWN and not event.by_peer:
            return  # This peer has stopped during the handshake.
        by = "us"
        if event.by_peer:
            by = "the other end (unauthenticated)"
        elif event.code is None:
            by = "neither end: the connection closed"
        fields: dict[str, Any] = {
            "addr": str(event.remote),
            "outbound": event.outbound,
            "reason": event.reason,
            "by": by,
        }
        if event.code is CloseCode.SHUTDOWN:
            self._log_rate_limited("link refused", fields)
        elif event.outbound:
            _log.warning("link refused", extra=fields)
        else:
            self._warn_rate_limited("link refused", fields)

    def _warn_rate_limited(self, message: str, fields: dict[str, Any]) -> None:
        self._log_rate_limited(message, fields, logging.WARNING)

    def _log_rate_limited(
        self, message: str, fields: dict[str, Any], level: int = logging.INFO
    ) -> None:
        """Log a message, with a token bucket per message so that a flood cannot hide others."""
        if not self._buckets.take(message, 1.0, self._clock()):
            self._suppressed[message] += 1
            return
        if suppressed := self._suppressed.pop(message, 0):
            fields["suppressed"] = suppressed
        _log.log(level, message, extra=fields)


def _format_location(peer: PeerName | None) -> str:
    return peer.short if peer is not None else "local"
