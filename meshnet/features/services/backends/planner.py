"""Decides which host writes a declared service, and when the service ends. Sans-IO.

All hosts rank the declaring containers alike, and only the host of the newest reachable one writes
the definition. Hosts that disagree about reachability cannot overwrite each other in a loop, as a
host overrides a newer, unreachable container only once. The definition has the ports of all
declaring containers, so a rolling deployment can change them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple, Protocol

import attrs

from meshnet._util.backoff import compute_backoff_s
from meshnet.features.services.model import Definition, Service, ServiceId, ServicePort
from meshnet.features.services.syntax import MAX_PORTS
from meshnet.ids import Address, PeerName

# Long enough for `docker compose down` and `up`, with a build or a pull in between.
LINGER_S = 600.0
# Concurrent creations leave a service with several VIPs, so other hosts first wait for the newest.
TAKEOVER_S = 2.0
# Spaces the retries, and the rewrites while a newer container's record is still in flight.
_MIN_BACKOFF_S, _MAX_BACKOFF_S = 0.25, 10.0
_STABLE_AFTER_S = 60.0
_PARTITION_POLL_S = 30.0


class Peers(Protocol):
    """The part of `ExpiryGuard`, which documents these methods, that the planner uses."""

    def may_run_elsewhere(self, id_: ServiceId) -> bool: ...

    def count_preceding(self) -> int: ...


class Candidate(NamedTuple):
    """A container that declares a service. The first three fields are its rank."""

    since: int
    host: PeerName
    id: str
    definition: Definition
    is_reachable: bool = True


class Plan(NamedTuple):
    """What to do about a service now, or else the time at which to plan again, if any."""

    action: Literal["put", "remove", ""] = ""
    candidate: Candidate | None = None
    """The local container whose definition to put."""
    former_vip: Address | None = None
    """The VIP that a returning service should regain."""
    due_at: float | None = None


@attrs.define
class _History:
    expires_at: float | None = None
    has_turn: bool = False
    """True if this host ran the last container, or has already deferred to the preceding hosts."""
    is_deferred: bool = False
    """True if the last attempt to expire the service found an unreachable host that may run it."""
    absent_since: float | None = None
    vip: Address | None = None
    overridden: tuple[Candidate, Candidate] | None = None
    """The local container whose definition has replaced that of a newer one, and that newer one."""
    writes: int = 0
    written_at: float = 0.0


class Planner:
    """Plans the writes of one host."""

    def __init__(self, host: PeerName, peers: Peers) -> None:
        self._host = host
        self._peers = peers
        self._histories: dict[ServiceId, _History] = {}

    def abandon(self, id_: ServiceId, now: float) -> None:
        """Skip `LINGER_S` for a service whose containers cannot return."""
        self._histories[id_] = _History(expires_at=now)

    def plan(
        self,
        id_: ServiceId,
        service: Service | None,
        candidates: Sequence[Candidate] | None,
        now: float,
    ) -> Plan:
        """Plan the next step for a service. ``candidates`` is None if only other hosts have any."""
        is_commanded = service is not None and not service.definition.is_declared
        if is_commanded or candidates is None or not (service or candidates):
            self._histories.pop(id_, None)
            return Plan()
        history = self._histories.setdefault(id_, _History())
        if service is not None:
            history.absent_since, history.vip = None, next(iter(service.vips), None)
        if not candidates:
            return _throttle(Plan("remove"), history, now, self._schedule_expiry(id_, history, now))
        history.expires_at, history.has_turn = None, True
        own = max(each for each in candidates if each.host == self._host)
        is_leader = own == max(each for each in candidates if each.is_reachable)
        is_newest = own == (newest := max(candidates))
        own = own._replace(definition=_merge_ports(own.definition, candidates))
        if service is None:
            if history.absent_since is None:
                history.absent_since = now
            due_at = history.absent_since + (0.0 if is_leader else TAKEOVER_S)
            return _throttle(Plan("put", own, history.vip), history, now, due_at)
        rivals = (own, newest) if is_leader and not is_newest else None
        if not is_leader or service.definition == own.definition:
            history.overridden = rivals
            return Plan()
        if rivals is not None and rivals == history.overridden:
            return Plan()
        return _throttle(Plan("put", own), history, now, now)

    def _schedule_expiry(self, id_: ServiceId, history: _History, now: float) -> float:
        """Return the time at which to remove a service that has no container."""
        if history.expires_at is None:
            history.expires_at = now + LINGER_S
        elif now >= history.expires_at:
            # Removal releases the VIP, which a container on this side could then take.
            was_deferred = history.is_deferred
            history.is_deferred = self._peers.may_run_elsewhere(id_)
            if history.is_deferred or was_deferred:  # A host is reachable before its records sync.
                history.expires_at = now + _PARTITION_POLL_S
            elif not history.has_turn:  # Each host that removes it stores tombstones permanently.
                history.has_turn = True
                history.expires_at = now + TAKEOVER_S * (1 + self._peers.count_preceding())
        return history.expires_at


def _merge_ports(definition: Definition, candidates: Sequence[Candidate]) -> Definition:
    """Append the ports that only other containers declare. At the limit, newer ones have priority.

    Unreachable containers rank last but count, so both sides of a partition keep all ports.
    """
    ports: dict[tuple[str, int], ServicePort] = {each[:2]: each for each in definition.ports}
    for candidate in sorted(candidates, key=lambda each: (each.is_reachable, each), reverse=True):
        for port in candidate.definition.ports:
            ports.setdefault(port[:2], port)
    added = list(ports.values())[len(definition.ports) : MAX_PORTS]
    return definition._replace(ports=(*definition.ports, *sorted(added)))


def _throttle(plan: Plan, history: _History, now: float, due_at: float) -> Plan:
    """Return ``plan``, unless ``due_at`` or the backoff since the last write defers it."""
    if history.writes and now - history.written_at < _STABLE_AFTER_S:
        delay_s = compute_backoff_s(history.writes - 1, min_s=_MIN_BACKOFF_S, max_s=_MAX_BACKOFF_S)
        due_at = max(due_at, history.written_at + delay_s)
    else:
        history.writes = 0
    if now < due_at:
        return Plan(due_at=due_at)
    history.writes, history.written_at = history.writes + 1, now
    return plan
