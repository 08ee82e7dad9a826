"""Decides which host writes a declared service, and when the service ends. Sans-IO.

All hosts rank the declaring containers alike, and only the host of the newest reachable one writes
the definition. Hosts that disagree about reachability cannot overwrite each other in a loop, as a
host overrides a newer, unreachable container only once.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

import attrs

from meshnet.backoff import compute_backoff_s
from meshnet.features.services.model import Definition, Service, ServiceId
from meshnet.ids import Address, PeerName

# Long enough for `docker compose down` and `up`, with a build or a pull in between.
LINGER_S = 600.0
# Concurrent creations leave a service with several VIPs, so other hosts first wait for the newest.
TAKEOVER_S = 2.0
# Spaces the retries, and the rewrites while a newer container's record is still in flight.
_MIN_BACKOFF_S, _MAX_BACKOFF_S = 0.25, 10.0
_STABLE_AFTER_S = 60.0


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
    vacant_since: float | None = None
    absent_since: float | None = None
    vip: Address | None = None
    overridden: tuple[Candidate, Candidate] | None = None
    """The local container whose definition has replaced that of a newer one, and that newer one."""
    writes: int = 0
    written_at: float = 0.0


class Planner:
    """Plans the writes of one host."""

    def __init__(self, host: PeerName) -> None:
        self._host = host
        self._histories: dict[ServiceId, _History] = {}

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
            if history.vacant_since is None:
                history.vacant_since = now
            return _throttle(Plan("remove"), history, now, history.vacant_since + LINGER_S)
        history.vacant_since = None
        own = max(each for each in candidates if each.host == self._host)
        is_leader = own == max(each for each in candidates if each.is_reachable)
        if service is None:
            if history.absent_since is None:
                history.absent_since = now
            due_at = history.absent_since + (0.0 if is_leader else TAKEOVER_S)
            return _throttle(Plan("put", own, history.vip), history, now, due_at)
        rivals = (own, newest) if (newest := max(candidates)) != own and is_leader else None
        if not is_leader or service.definition == own.definition:
            history.overridden = rivals
            return Plan()
        if rivals is not None and rivals == history.overridden:
            return Plan()
        return _throttle(Plan("put", own), history, now, now)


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
