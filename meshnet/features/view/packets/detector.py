"""Detects refused and unanswered connection attempts in the samples of the control filter.

A TCP attempt is identified by its initial sequence number (ISN), which is the same in retransmits
and on both sides of a NAT.
"""

from __future__ import annotations

import contextlib
import struct
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from meshnet.features.view.failure_log import REFUSED, UNANSWERED
from meshnet.features.view.packets import filters
from meshnet.features.view.packets.filters import (
    HANDSHAKE,
    ICMP_ERROR,
    REFUSAL,
    RESOLUTION,
    is_handshake_sampled,
    is_resolution_sampled,
)
from meshnet.features.view.packets.lru import put_lru
from meshnet.features.view.packets.rates import Plan
from meshnet.features.view.packets.segment import LINK_LOCAL
from meshnet.linux.firewall.probes import PROBE_MAC

SYN_TIMEOUT_S = 1.25
"""Allows for one retransmitted SYN, which follows after 1 s (RFC 6298 section 2.1)."""
# A single timeout of a server that has answered the client before may be due to packet loss.
_LONE_SYN_TIMEOUT_S = 3.25
# If the server has answered the client since, then it is up, and the SYN was lost or queued.
_LOSSY_SYN_TIMEOUT_S = 10.0
# Linux sends three ARP requests or neighbour solicitations, at intervals of 1 s.
_RESOLUTION_S = 2.5
_REPLY_TIMEOUT_S = 0.25
# A dual-stack client that is refused over IPv6 tries IPv4 at once (RFC 8305 section 5).
_FALLBACK_TIMEOUT_S = 1.0
# Bounds the comparisons per SYN-ACK.
_MAX_HELD_PER_PORT = 8
MAX_ENTRIES = 2048
"""The capacity of each table. Together they take at most 2.5 MB."""

# Port unreachable and the administrative prohibitions, by ICMP type (RFC 1812, RFC 4443).
_REFUSING_CODES = {filters.UNREACHABLE: (3, 9, 10, 13), filters.UNREACHABLE_V6: (1, 4)}
_IPV4 = struct.Struct(">BxH5xB2x4s4s")
_IPV6 = struct.Struct(">4xHBx16s16s")
_TCP = struct.Struct(">HHIIBB")
_QUOTED = struct.Struct(">HHI")
_ARP = struct.Struct(">20xH6x4s6x4s")


class Attempt(NamedTuple):
    """A client's attempt to reach a server. Address resolution has neither protocol nor port."""

    client_mac: bytes
    client: bytes
    server: bytes
    protocol: str = ""
    port: int = 0


class _Pending(NamedTuple):
    attempt: Attempt
    since: float


class _Resolution(NamedTuple):
    """An unanswered resolution. ``repeated_at`` is the time of its second request."""

    attempt: Attempt
    since: float
    repeated_at: float | None = None
    is_reported: bool = False


class _Refusals(NamedTuple):
    """IPv6 refusals that are no failures if their client connects over IPv4 instead."""

    attempts: int
    since: float


class FailureDetector:
    """Matches requests with responses. It calls ``on_accept`` with a SYN-ACK's address and port.

    ``is_same_server`` returns True if an IPv6 and an IPv4 address lead to the same application.
    """

    def __init__(
        self,
        on_accept: Callable[[bytes, int], None],
        is_same_server: Callable[[bytes, bytes], bool],
    ) -> None:
        self._on_accept = on_accept
        self._is_same_server = is_same_server
        self._plans: Sequence[Plan] = [Plan()] * len(filters.CONTROL_BUDGETS)
        self._counts: list[Counter[bytes]] = []
        self._syns: dict[int, _Pending] = {}
        self._settled: OrderedDict[int, None] = OrderedDict()
        """The ISNs whose further packets are retransmits or copies."""
        self._accepted_at: OrderedDict[tuple[bytes, bytes, int], float] = OrderedDict()
        self._resolutions: dict[tuple[bytes, bytes], _Resolution] = {}
        self._held: dict[tuple[bytes, int], dict[Attempt, _Refusals]] = {}
        """The IPv6 refusals that await a fallback, by the client's MAC address and the port."""
        self._failures: Counter[tuple[str, Attempt]] = Counter()

    @property
    def is_waiting(self) -> bool:
        """True if a request may time out, even if no further sample arrives."""
        return bool(self._syns or self._resolutions or self._held)

    def set_plans(self, plans: Sequence[Plan]) -> None:
        """Follow a change of the filter, which may no longer sample some expected responses."""
        self._plans = plans
        self._syns = {
            isn: each
            for isn, each in self._syns.items()
            if is_handshake_sampled(isn, self._get_one_in(HANDSHAKE, each.attempt.client))
        }
        self._resolutions = {
            (client, target): each
            for (client, target), each in self._resolutions.items()
            if is_resolution_sampled(target, self._get_one_in(RESOLUTION, client))
        }

    def discard_pending(self) -> None:
        """Stop waiting for responses, because the socket may have dropped them."""
        self._syns.clear()
        self._resolutions.clear()

    def receive(self, frames: Iterable[bytes], now: float) -> list[Counter[bytes]]:
        """Process samples that were taken before ``now``; return their numbers by class and key."""
        self._counts = [Counter() for _ in self._plans]
        for frame in frames:
            with contextlib.suppress(struct.error, LookupError):  # The frame is truncated.
                self._receive_frame(frame, now)
        return self._counts

    def collect_failures(self, now: float) -> Counter[tuple[str, Attempt]]:
        """Return the new failures by outcome. All samples up to ``now`` must have been received."""
        self._expire_syns(now)
        self._expire_resolutions(now)
        self._expire_refusals(now)
        failures, self._failures = self._failures, Counter()
        return failures

    def _get_one_in(self, kind: int, client: bytes) -> int:
        return self._plans[kind].get_one_in(client)

    def _admit[T](
        self, kind: int, client: bytes, is_sampled: Callable[[T, int], bool], draw: T
    ) -> int:
        """Count a sample and return its weight, or return 0 if its class's plan excludes it."""
        one_in = self._get_one_in(kind, client)
        if not is_sampled(draw, one_in):
            return 0
        self._counts[kind][client] += 1
        return one_in

    def _receive_frame(self, frame: bytes, now: float) -> None:
        if PROBE_MAC in (frame[:6], frame[6:12]):  # The node's probe, or a firewall's rejection.
            return
        if frame[12:14] == b"\x08\x06":
            operation, sender, target = _ARP.unpack_from(frame)
            if operation == filters.ARP_REQUEST:
                self._receive_solicitation(Attempt(frame[6:12], sender, target), now)
            else:
                self._receive_advertisement(target, sender)
            return
        protocol, source, destination, offset, end = _parse_ip(frame, 14, frame[12] == 0x08)
        if protocol == filters.TCP:
            source_port, port, sequence, ack, words, flags = _TCP.unpack_from(frame, offset)
            if flags & filters.ACK:
                attempt = Attempt(frame[:6], destination, source, "tcp", source_port)
                self._receive_response(attempt, (ack - 1) % 2**32, flags, now)
                return
            # A SYN with payload (RFC 7413) is skipped, as its response acknowledges more.
            has_payload = end > offset + 4 * (words >> 4)
            if self._admit(HANDSHAKE, source, is_handshake_sampled, sequence) and not has_payload:
                self._receive_syn(
                    Attempt(frame[6:12], source, destination, "tcp", port), sequence, now
                )
        elif frame[offset] == filters.SOLICITATION:
            (target,) = struct.unpack_from("16s", frame, offset + 8)
            self._receive_solicitation(Attempt(frame[6:12], source, target), now)
        elif frame[offset] == filters.ADVERTISEMENT:
            self._receive_advertisement(destination, frame[offset + 8 : offset + 24])
        else:
            self._receive_unreachable(frame, destination, offset)

    def _receive_syn(self, attempt: Attempt, isn: int, now: float) -> None:
        if isn in self._settled:
            self._settled.move_to_end(isn)
        # The SYN-ACK of a backend that is balanced to itself may not be sampled.
        elif len(self._syns) < MAX_ENTRIES and attempt.client != attempt.server:
            self._syns.setdefault(isn, _Pending(attempt, now))

    def _receive_response(self, attempt: Attempt, isn: int, flags: int, now: float) -> None:
        weight = self._admit(HANDSHAKE, attempt.client, is_handshake_sampled, isn)
        # A SYN that the host has translated may have the host's MAC address, unlike its response.
        key = attempt.client_mac, attempt.port
        if pending := self._syns.pop(isn, None):
            attempt = pending.attempt
        if flags & filters.SYN:
            self._on_accept(attempt.server, attempt.port)
            ends = attempt.client, attempt.server, attempt.port
            put_lru(self._accepted_at, ends, now, MAX_ENTRIES)
            self._accept_fallback(key, attempt)
        else:
            weights = weight, self._admit(REFUSAL, attempt.client, is_handshake_sampled, isn)
            if any(weights) and isn not in self._settled:
                self._refuse(key, attempt, min(filter(None, weights)), now)
        put_lru(self._settled, isn, None, MAX_ENTRIES)

    def _refuse(self, key: tuple[bytes, int], attempt: Attempt, weight: int, now: float) -> None:
        if len(attempt.server) == 16 and len(self._held) < MAX_ENTRIES // _MAX_HELD_PER_PORT:
            held = self._held.setdefault(key, {})
            if attempt in held or len(held) < _MAX_HELD_PER_PORT:
                count, since = held.get(attempt, (0, now))
                held[attempt] = _Refusals(count + weight, since)
                return
        self._failures[REFUSED, attempt] += weight

    def _accept_fallback(self, key: tuple[bytes, int], attempt: Attempt) -> None:
        held = self._held.get(key)
        if held and len(attempt.server) == 4:
            for each in [
                each for each in held if self._is_same_server(each.server, attempt.server)
            ]:
                del held[each]

    def _expire_refusals(self, now: float) -> None:
        for held in self._held.values():
            for attempt in [a for a in held if now - held[a].since >= _FALLBACK_TIMEOUT_S]:
                self._failures[REFUSED, attempt] += held.pop(attempt).attempts
        self._held = {key: held for key, held in self._held.items() if held}

    def _receive_unreachable(self, frame: bytes, destination: bytes, offset: int) -> None:
        self._counts[ICMP_ERROR][destination] += 1
        weight = self._get_one_in(ICMP_ERROR, destination)
        if frame[offset + 1] not in _REFUSING_CODES[frame[offset]]:
            return
        protocol, client, server, quoted, _ = _parse_ip(frame, offset + 8, len(destination) == 4)
        _, port, isn = _QUOTED.unpack_from(frame, quoted)
        if protocol == filters.TCP and (pending := self._syns.pop(isn, None)):
            self._fail(REFUSED, isn, pending.attempt)
        # A closed ephemeral port belongs to a client that no longer waits for a reply.
        elif protocol == filters.UDP and port < filters.EPHEMERAL_PORTS.start:
            self._failures[REFUSED, Attempt(frame[:6], client, server, "udp", port)] += weight

    def _receive_solicitation(self, attempt: Attempt, now: float) -> None:
        ends = client, target = attempt.client, attempt.server
        if not self._admit(RESOLUTION, client, is_resolution_sampled, target):
            return
        # Announcements and duplicate address detection expect no reply (RFC 5227, RFC 4862).
        if client == target or not any(client) or LINK_LOCAL in (client[:2], target[:2]):
            return
        if (known := self._resolutions.get(ends)) is None:
            if len(self._resolutions) < MAX_ENTRIES:
                self._resolutions[ends] = _Resolution(attempt, now)
        elif known.repeated_at is None:
            self._resolutions[ends] = known._replace(repeated_at=now)

    def _receive_advertisement(self, client: bytes, target: bytes) -> None:
        self._admit(RESOLUTION, client, is_resolution_sampled, target)
        self._resolutions.pop((client, target), None)

    def _fail(self, outcome: str, isn: int, attempt: Attempt) -> None:
        self._failures[outcome, attempt] += self._get_one_in(HANDSHAKE, attempt.client)
        put_lru(self._settled, isn, None, MAX_ENTRIES)

    def _expire_syns(self, now: float) -> None:
        overdue = [
            (isn, (attempt.client, attempt.server, attempt.port), since)
            for isn, (attempt, since) in self._syns.items()
            if now - since >= SYN_TIMEOUT_S
        ]
        counts = Counter(ends for _, ends, _ in overdue)
        for isn, ends, since in overdue:
            timeout_s = SYN_TIMEOUT_S
            if (accepted_at := self._accepted_at.get(ends)) is not None:
                if accepted_at > since:
                    timeout_s = _LOSSY_SYN_TIMEOUT_S
                elif counts[ends] == 1:
                    timeout_s = _LONE_SYN_TIMEOUT_S
            if now - since >= timeout_s:
                self._fail(UNANSWERED, isn, self._syns.pop(isn).attempt)

    def _expire_resolutions(self, now: float) -> None:
        for ends, each in list(self._resolutions.items()):
            if each.repeated_at is not None and not each.is_reported:
                if now - each.repeated_at >= _REPLY_TIMEOUT_S:
                    weight = self._get_one_in(RESOLUTION, each.attempt.client)
                    self._failures[UNANSWERED, each.attempt] += weight
                    self._resolutions[ends] = each._replace(is_reported=True)
            elif now - each.since >= _RESOLUTION_S:
                del self._resolutions[ends]


def _parse_ip(frame: bytes, at: int, is_ipv4: bool) -> tuple[int, bytes, bytes, int, int]:
    """Return an IP packet's protocol, source, destination, and the start and end of its payload."""
    if is_ipv4:
        first, length, protocol, source, destination = _IPV4.unpack_from(frame, at)
        return protocol, source, destination, at + 4 * (first & 15), at + length
    length, protocol, source, destination = _IPV6.unpack_from(frame, at)
    return protocol, source, destination, at + 40, at + 40 + length
