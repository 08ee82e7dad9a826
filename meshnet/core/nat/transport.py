"""Sends and authenticates traversal messages, and rate-limits checks of unverified addresses."""

from __future__ import annotations

import itertools

from meshnet.core.datapath.datapath import DataPath
from meshnet.core.nat.messages import Message, Request, Response, pack_message
from meshnet.core.token_buckets import TokenBuckets, compute_source_key
from meshnet.errors import AuthenticationError, DropReason
from meshnet.ids import Endpoint, PeerName
from meshnet.wire.datagram import HEADER, PartType, pack_part
from meshnet.wire.session import Session

# A member can name any address as its candidate. These limits, each a rate per second and a burst,
# keep it from using other peers to flood or scan. One round sends about ten checks to an address.
PER_PEER_AND_ADDRESS = (2.0, 48.0)
PER_PEER = (8.0, 192.0)
# Many peers may share the address of one NAT.
PER_ADDRESS = (20.0, 400.0)


class _RateLimiter:
    """Limits the datagrams that peers can cause this one to send to unverified addresses."""

    def __init__(self) -> None:
        self._per_pair = TokenBuckets[tuple[PeerName, bytes]](*PER_PEER_AND_ADDRESS)
        self._per_peer = TokenBuckets[PeerName](*PER_PEER)
        self._per_address = TokenBuckets[bytes](*PER_ADDRESS)

    def admit(self, peer: PeerName, to: Endpoint, now: float) -> bool:
        address = compute_source_key(to.host)
        return (
            self._per_pair.take((peer, address), 1.0, now)
            and self._per_peer.take(peer, 1.0, now)
            and self._per_address.take(address, 1.0, now)
        )


class TraversalTransport:
    """Carries traversal messages under the keys of existing sessions."""

    def __init__(self, data_path: DataPath) -> None:
        self._transmitter = data_path.transmitter
        self._receiver = data_path.receiver
        self._drops = data_path.counters.drops
        # Checks to the many peers of one NAT must not starve the responses to their checks.
        self._check_limiter, self._response_limiter = _RateLimiter(), _RateLimiter()
        self._transactions = itertools.count(1)

    def create_transaction(self) -> int:
        """Return a transaction id that exceeds all earlier ones."""
        return next(self._transactions)

    def send(self, session: Session, message: Message, now: float) -> None:
        """Send a message over the session's own path, without starting failure detection."""
        part = pack_part(PartType.TRAVERSAL, pack_message(message))
        self._transmitter.send(session, part, now, expects_response=False)

    def send_check(
        self, session: Session, message: Request | Response, to: Endpoint, now: float
    ) -> None:
        """Send a CHECK datagram to a host from which the session's peer has sent datagrams."""
        if not session.spent(now):
            self._transmitter.send_datagram(session.seal_check(pack_message(message)), to)

    def send_limited_check(
        self, session: Session, message: Request | Response, to: Endpoint, now: float
    ) -> None:
        """Send a CHECK datagram to an address that the peer merely claims, within the limits."""
        if self._check_limiter.admit(session.peer, to, now):
            self.send_check(session, message, to, now)
        else:
            self._drops[DropReason.CHECK_RATE] += 1

    def send_response(self, session: Session, response: Response, now: float) -> None:
        """Answer a request. A source other than the session's host may be spoofed."""
        remote, to = session.remote, response.observed
        is_known = isinstance(remote, Endpoint) and remote.host == to.host
        if is_known or self._response_limiter.admit(session.peer, to, now):
            self.send_check(session, response, to, now)
        else:
            self._drops[DropReason.CHECK_RATE] += 1

    def open_check(self, datagram: bytes, now: float) -> tuple[Session, bytes] | None:
        """Return the session and plaintext of a CHECK datagram, or count a drop and return None."""
        _type, _flags, _reserved, index, counter = HEADER.unpack_from(datagram)
        if (session := self._receiver.lookup_session(index, now)) is None:
            return None
        try:
            plaintext = session.open(datagram)
        except AuthenticationError:
            self._drops[DropReason.BAD_TAG] += 1
            return None
        if not session.check_window.accept(counter):
            self._drops[DropReason.REPLAYED] += 1
            return None
        return session, plaintext
