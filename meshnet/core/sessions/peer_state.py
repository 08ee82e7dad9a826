"""Per-peer session state."""

from __future__ import annotations

import itertools
from collections import deque
from typing import Literal

import attrs

from meshnet.core.sessions.path_quality import SWITCH_S, HoldDown, LossMeter
from meshnet.ids import Endpoint, PeerName, Remote
from meshnet.values import Value
from meshnet.wire.handshake import PendingHandshake
from meshnet.wire.session import Session

LOSS_WINDOW_PROBES = 20
# The path counts as healthy again after this many consecutive answered probes.
RECOVERY_PROBES = 8
# This many consecutive lost probes are an outage. At 20 % loss each way, the odds are 1 in 160.
OUTAGE_PROBES = 5
ANSWERED = "answered"
NO_ANSWER = "no answer"
"""The result recorded for a handshake that established a session."""


class Probe(Value):
    """A UDP probe of a peer's RTT and liveness that awaits its acknowledgement."""

    sent_at: float
    for_user: bool
    is_sample: bool
    """True for a periodic probe. Only those measure the path, as burst losses are correlated."""
    is_in_burst: bool = False
    max_send_delay_s: float = 0.0
    """The probe left this host at most this long after ``sent_at``."""


@attrs.define(eq=False, repr=False)
class PeerState:
    """The sessions, handshake progress and path measurements for one remote peer."""

    peer: PeerName
    static: bytes
    life: int
    direct: tuple[Endpoint, ...] = ()
    relay: bool = False
    """True if the peer has no link to us and is reached via relays."""
    last_seen_address: Endpoint | None = None
    """The peer's last observed address before its path failed. NAT addresses are not announced."""
    roamed_at: float = -1.0
    """When the peer's last roam was handled."""
    reinitiated_at: float = -1.0
    """When traffic on an abandoned session last triggered a handshake."""
    path_check_at: float | None = None
    """The start of the pending check that the direct path still works."""
    path_index: int = 0
    pending: PendingHandshake | None = None
    cookie: tuple[bytes, Remote, float] | None = None
    """The peer's cookie for proving our address: (cookie, path, time received)."""
    never_clear: bool = False
    """Forces encryption; set if the peer responded from an address that we did not send to."""
    outdated_indexes: tuple[int, ...] = ()
    """Our indexes of the handshakes that were in progress when the trusted subnets last changed."""
    trusted_attempts: int = 0
    """The handshakes that have tried to move the session to a trusted address."""
    attempts: int = 0
    is_idle: bool = False
    """True if the session was closed as idle; new traffic establishes another."""
    waiting_pings: list[int] = attrs.field(factory=list)
    """Ids of user pings that wait for a session."""
    last_stamp: int = -1
    current: Session | None = None
    lost_at: float | None = None
    """When the latest session that failed or expired was lost."""
    is_answered: bool = False
    """True once the peer sends on our session, which it adopts on our first datagram."""
    previous: list[Session] = attrs.field(factory=list)
    """Receive-only sessions, oldest first, so that a rekey loses no datagrams in flight."""
    unconfirmed: Session | None = None
    reason: str = ""
    rtt_s: float | None = None
    link_rtt_s: float = 0.0
    """The RTT that the link's handshake suggests, for use until a probe has measured it."""
    outcomes: deque[bool] = attrs.field(factory=lambda: deque[bool](maxlen=LOSS_WINDOW_PROBES))
    path_outcome_count: int = 0
    """How many of the latest outcomes, at most, belong to the current path."""
    path_since: float = float("-inf")
    """When the current path came into use. Earlier probes did not measure it."""
    probes: dict[int, Probe] = attrs.field(factory=dict)
    probed_at: float = float("-inf")
    kept_alive_at: float = float("-inf")
    """When the last idle keepalive was sent."""
    checked_counter: int = 0
    """The session's send counter at the last traffic check."""
    handshake_results: dict[Remote, str] = attrs.field(factory=dict)
    """The result of the last handshake to each address."""
    inbound: LossMeter = attrs.field(factory=LossMeter)
    relay_better_since: float | None = None
    hold_down: HoldDown | None = None
    former_direct_loss: float = 0.0
    """The loss of the direct path when the current relayed session replaced it."""

    def get_hold_down(self, now: float) -> HoldDown | None:
        """Return the hold-down of the direct path, unless there is no relayed session to prefer."""
        held = self.hold_down
        return held if held and (self.path == "relay" or now < held.since + SWITCH_S) else None

    def record_probe(self, *, answered: bool) -> None:
        self.outcomes.append(answered)
        self.path_outcome_count += 1

    def record_handshake(self, remote: Remote, result: str) -> None:
        """Record a handshake's result per peer address, and drop those of stale addresses."""
        self.handshake_results[remote] = result
        for stale in self.handshake_results.keys() - {remote, *self.candidates}:
            del self.handshake_results[stale]

    @property
    def path(self) -> Literal["direct", "relay", ""]:
        """Whether the peer's current session is direct or relayed; empty if there is none."""
        if self.current is None:
            return ""
        return "direct" if isinstance(self.current.remote, Endpoint) else "relay"

    @property
    def is_punched(self) -> bool:
        """True if the peer is unlinked, and reached directly at an address that a NAT assigned."""
        session = self.current
        if session is None or not (self.relay and session.accepts_checks):
            return False
        return isinstance(session.remote, Endpoint) and session.remote not in self.direct

    @property
    def expected_rtt_s(self) -> float:
        """How long the peer takes to respond, including its load; 0 if that is unknown."""
        return self.link_rtt_s if self.rtt_s is None else self.rtt_s

    @property
    def has_lost_path(self) -> bool:
        """True if the network path of the peer's session failed and has not been replaced yet."""
        return self.current is None and any(session.given_up for session in self.previous)

    @property
    def sessions(self) -> list[Session]:
        """All sessions on which datagrams from the peer are accepted."""
        others = [session for session in (self.unconfirmed, self.current) if session is not None]
        return [*self.previous, *others]

    @property
    def candidates(self) -> tuple[Remote, ...]:
        """The network paths to try for a session handshake with the peer, in order."""
        paths, last_seen = self.direct, self.last_seen_address
        if last_seen is not None and last_seen not in paths:
            paths = (*paths, last_seen)
        return (self.peer, *paths) if self.relay else paths

    @property
    def loss_samples(self) -> list[bool]:
        """The recent probe outcomes on the current path, without past outages, which skew loss."""
        recent = list(self.outcomes)[-self.path_outcome_count :] if self.path_outcome_count else []
        if False not in recent:
            return recent
        if len(recent) == LOSS_WINDOW_PROBES and True in recent:
            # Leading losses may be the tail of an outage.
            recent = recent[recent.index(True) :]
        samples: list[bool] = []
        for answered, same in itertools.groupby(recent):
            if answered and samples[-OUTAGE_PROBES:] == [False] * OUTAGE_PROBES:
                while samples and not samples[-1]:
                    samples.pop()
            samples += same
        return samples

    @property
    def loss(self) -> float | None:
        """The fraction of recent UDP probes to the peer that were lost; None before any outcome."""
        samples = self.loss_samples
        return samples.count(False) / len(samples) if samples else None

    @property
    def loss_before_outage(self) -> float:
        """`loss` up to the last answered probe, as a path that has just failed is not lossy."""
        samples = list(itertools.dropwhile(lambda each: not each, reversed(self.loss_samples)))
        return samples.count(False) / len(samples) if samples else 0.0

    @property
    def is_lossy(self) -> bool:
        """True if one of the most recent UDP probes to the peer was lost."""
        return False in list(self.outcomes)[-RECOVERY_PROBES:]
