"""A dial target: its addresses, state, priority and the outcome of its last dial."""

from __future__ import annotations

import enum
from collections.abc import Set as AbstractSet
from typing import NamedTuple

import attrs

from meshnet.errors import CloseCode
from meshnet.ids import Endpoint, PeerName, join_host_port

# A link that lasts this long resets the backoff. One that closes sooner counts as a failure.
STABLE_LINK_S = 5.0

LINKED = "linked"
"""The result recorded for a dial that established a link."""
UNNEEDED_TEXT = "no link is needed: it is reachable via other peers (--degree)"
LEFT_TEXT = "its host has left the mesh; `meshnet forget` removes an address that will not return"


class TargetState(enum.Enum):
    WAITING = "retrying"
    CONNECTING = "connecting"
    LINKED = "established"
    FAILED = "failed"
    """The peer rejected us for a persistent reason. It is still redialled occasionally."""
    OURSELVES = "ourselves"
    """The address belongs to this node. That is not an error, and there is nothing to dial."""
    RESTING = "resting"
    """Not dialled, because the peer is reachable via others and no link is needed."""


class DialPriority(enum.Enum):
    """Classifies a discovered peer by whether this node wants a link to it."""

    WANTED = enum.auto()
    """The peer is reachable, and we want a link to it."""
    UNNEEDED = enum.auto()
    """The peer is reachable via others, and we need no link to it."""
    UNREACHABLE = enum.auto()
    """No reachable peer has a link to it."""


class DialFailure(enum.Enum):
    """The reason why a dial target has no link, according to its last dial or link."""

    DIAL_FAILED = enum.auto()
    """The TCP connection could not be established."""
    REJECTED = enum.auto()
    """TCP connected, but one end rejected the link or the handshake failed."""
    LINK_LOST = enum.auto()
    CONN_LIMIT = enum.auto()
    """This node is at its link limit, so it did not dial."""
    PEER_FULL = enum.auto()
    """The peer is at its link limit."""
    OURSELVES = enum.auto()
    """The address belongs to this node."""
    UNNEEDED = enum.auto()
    """Not an error: the peer is reachable via others, and we have enough links."""


class TargetHistory(NamedTuple):
    """The peer that last responded at a configured address, and whether it has left the mesh."""

    peer: PeerName | None = None
    has_left: bool = False


@attrs.define(eq=False, repr=False)
class Target:
    """A configured address or a discovered peer to dial; ``peer`` responds there, once known."""

    id: int
    addresses: tuple[tuple[str, int], ...]
    configured: bool
    peer: PeerName | None = None
    state: TargetState = TargetState.WAITING
    priority: DialPriority = DialPriority.WANTED
    reason: str = ""
    failure: DialFailure | None = None
    failures: int = 0
    """Drives the backoff. It resets only after a link that lasted `STABLE_LINK_S`."""
    close_code: CloseCode | None = None
    """The close code of the last failed dial, if it reached the handshake."""
    was_peer_full: bool = False
    """True if the peer was at its link limit before the current link."""
    dialled: tuple[str, int] | None = None
    """The address of the current or most recent dial."""
    results: dict[tuple[str, int], str] = attrs.field(factory=dict)
    """The result of the last dial to each address."""
    former_peer: PeerName | None = None
    """The peer that responded at this configured address during an earlier run."""
    has_left: bool = False
    """True if this configured address's peer was removed, so that failed dials are expected."""
    was_reachable: bool = False
    """True if this process has had a route to the discovered peer."""
    seed_of: Target | None = None
    """The configured name of several hosts, if this configured address is one of them."""
    seeds: list[Target] = attrs.field(factory=list)
    """The targets whose `seed_of` is this name."""
    resolved: frozenset[Endpoint] = frozenset()
    """The latest addresses of a configured name."""
    insists: bool = False
    """True if the dials to this configured address must not end in a referral."""
    _dial_count: int = 0

    @property
    def address(self) -> tuple[str, int]:
        """The (host, port) to dial next."""
        return self.addresses[self._dial_count % len(self.addresses)]

    @property
    def dials(self) -> int:
        """The number of connection attempts to this dial target so far."""
        return self._dial_count

    @property
    def consecutive_failures(self) -> int:
        """The dial failure count shown to users: 0 while linked, whichever end dialled."""
        return 0 if self.state is TargetState.LINKED else self.failures

    def __str__(self) -> str:
        return join_host_port(*(self.dialled or self.address))

    def reset(self) -> None:
        """Clear the dial target's failure history and return it to the WAITING state."""
        self.state, self.reason, self.failure = TargetState.WAITING, "", None
        self.failures = 0

    def mark_idle(self) -> None:
        """Mark the dial target as idle because no link to it is needed."""
        self.state = TargetState.RESTING
        self.reason, self.failure = UNNEEDED_TEXT, DialFailure.UNNEEDED

    def start_dial(self) -> None:
        """Mark the dial target as CONNECTING to its current address, and rotate to the next."""
        self.state = TargetState.CONNECTING
        self.dialled = self.address
        self._dial_count += 1

    def dial_failed(self, reason: str, failure: DialFailure, *, rejected: bool) -> None:
        """Record a failed dial; ``rejected`` means that the peer had a persistent reason."""
        self.failures += 1
        self.reason, self.failure = reason, failure
        if failure is not DialFailure.CONN_LIMIT:
            self._record_result(reason)
        self.state = TargetState.FAILED if rejected else TargetState.WAITING

    def link_established(self, *, by_its_dial: bool) -> None:
        """Record that a link to the target's peer is established."""
        if by_its_dial:
            self._record_result(LINKED)
        self.was_peer_full = self.failure is DialFailure.PEER_FULL
        self.state, self.reason, self.failure = TargetState.LINKED, "", None
        self.has_left, self.close_code = False, None
        self.insists = False

    def link_ended(self, reason: str, failure: DialFailure, lasted_s: float) -> None:
        """Record that the link to the target's peer closed after ``lasted_s`` seconds."""
        # The backoff keeps growing after a short-lived link, and after two evictions in a row:
        # three peers competing for one slot could otherwise evict each other for ever.
        peer_full = failure is DialFailure.PEER_FULL
        was_success = lasted_s >= STABLE_LINK_S and not (peer_full and self.was_peer_full)
        self.failures = 1 if was_success else self.failures + 1
        self.state = TargetState.FAILED if peer_full else TargetState.WAITING
        self.reason, self.failure = reason, failure

    def _record_result(self, result: str) -> None:
        if self.dialled is not None:
            self.results[self.dialled] = result
        # Drop the results of addresses that the peer no longer announces.
        for address in self.results.keys() - set(self.addresses):
            del self.results[address]


@attrs.define(eq=False, repr=False)
class Contacts:
    """The linked and reachable peers. `Targets` writes them; `DialQueue` and `DialDelays` read."""

    linked: dict[PeerName, float] = attrs.field(factory=dict)
    """The linked peers, each with the time its link was established."""
    reachable: AbstractSet[PeerName] = frozenset()
    """The peers that are reachable, directly or via relays."""
