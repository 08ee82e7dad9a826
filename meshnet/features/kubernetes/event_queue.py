"""Decides which Kubernetes Events to record for the node's troubles, and when (sans-IO)."""

from __future__ import annotations

import hashlib
import math
import re
from collections import Counter, deque
from collections.abc import Collection, Sequence
from typing import Literal, NamedTuple

import attrs

from meshnet.troubles import Trouble

# A trouble is recorded only if it lasts for a hold-down time. A rolling update interrupts the
# connections between peers, and the peer of a deleted Node is removed after 40 s, so their
# troubles wait longer.
HOLD_DOWN_S = 2.0
CONNECTIVITY_HOLD_DOWN_S = 60.0
_CONNECTIVITY_TROUBLES = frozenset(
    (
        "cut-off",
        "link-refused",
        "no-answer",
        "no-frames",
        "packets-lost",
        "peer-lost",
        "relayed",
        "tcp-fallback",
    )
)
# A restarted node detects a trouble again within this time, plus the trouble's own delay.
REDETECTION_S = 30.0
# The API server deletes an Event an hour after its last update.
REFRESH_INTERVAL_S = 1800.0
# A sliding-window rate limit, with the burst of client-go's spam filter.
MAX_EVENTS_PER_WINDOW = 25
WINDOW_S = 300.0
# Refreshing this many troubles takes less than the rate limit allows.
MAX_TRACKED = 128
# The limits of Event validation in the API server. A name has at most 253 characters.
_MAX_MESSAGE_BYTES = 1024
_MAX_REASON_CHARACTERS = 100
_MAX_NAME_PREFIX_CHARACTERS = 200

_Key = tuple[str, str]
EventType = Literal["Warning", "Normal"]


class NodeEvent(NamedTuple):
    """An Event about the Node. Occurrences with the same ``name`` are one object in the API."""

    key: _Key
    name: str
    type: EventType
    reason: str
    message: str
    occurrences: int


@attrs.define
class _Tracked:
    trouble: Trouble
    warn_at: float
    """When the next Warning is due."""
    resolve_at: float = -math.inf
    """The earliest time for the Normal Event."""
    is_active: bool = True
    is_warned: bool = False
    """True if the latest recorded Event is a Warning."""
    is_owed: bool = False
    """True if the trouble outlasted its hold-down time, but ended before it was recorded."""
    occurrences: Counter[EventType] = attrs.field(factory=Counter)

    @property
    def next_type(self) -> EventType:
        return "Warning" if self.is_active or self.is_owed else "Normal"

    @property
    def due_at(self) -> float:
        if self.is_owed:
            return -math.inf
        if self.is_active:
            return self.warn_at
        return self.resolve_at if self.is_warned else math.inf


class EventQueue:
    """A deduplicating, rate-limited and bounded queue of Events.

    An Event stays queued until it is acknowledged, so an outage of the API server is recorded
    afterwards.
    """

    def __init__(self, node_name: str) -> None:
        self._node_name = node_name
        self._tracked: dict[_Key, _Tracked] = {}
        self._recorded_at = deque([-math.inf] * MAX_EVENTS_PER_WINDOW, MAX_EVENTS_PER_WINDOW)

    def restore(self, warned: Sequence[Trouble], now: float) -> None:
        """Resolve the Warnings of an earlier process, unless their troubles begin again soon."""
        for trouble in warned[:MAX_TRACKED]:
            resolve_at = now + trouble.lasts_s + REDETECTION_S
            tracked = _Tracked(trouble, now, resolve_at, is_active=False, is_warned=True)
            self._tracked[trouble.id, trouble.about] = tracked

    def list_warned(self) -> list[Trouble]:
        """Return the troubles whose latest recorded Event is a Warning."""
        return [tracked.trouble for tracked in self._tracked.values() if tracked.is_warned]

    def handle_begin(self, trouble: Trouble, now: float) -> None:
        """Schedule the Warning for a trouble, unless that trouble is already active."""
        key = trouble.id, trouble.about
        warn_at = now + (CONNECTIVITY_HOLD_DOWN_S if _is_connectivity(trouble) else HOLD_DOWN_S)
        if (tracked := self._tracked.get(key)) is None:
            self._tracked[key] = _Tracked(trouble, warn_at)
            if len(self._tracked) > MAX_TRACKED:
                self._evict()
        elif not tracked.is_active:
            tracked.trouble, tracked.warn_at, tracked.is_active = trouble, warn_at, True

    def handle_end(self, trouble: Trouble, now: float) -> None:
        """Schedule the Normal Event for a trouble, unless it ended within its hold-down time."""
        tracked = self._tracked.get((trouble.id, trouble.about))
        if tracked is not None and tracked.is_active:
            tracked.is_active = False
            tracked.is_owed |= not tracked.is_warned and now >= tracked.warn_at

    def resync(self, active: Collection[Trouble], now: float) -> None:
        """Catch up with the troubles that are ``active``, after notifications were missed."""
        for key in self._tracked.keys() - {(each.id, each.about) for each in active}:
            self.handle_end(self._tracked[key].trouble, now)
        for trouble in active:
            self.handle_begin(trouble, now)

    def update_texts(self, active: Collection[Trouble]) -> None:
        """Adopt the current wording of the ``active`` troubles, which changes without notice."""
        for trouble in active:
            if (tracked := self._tracked.get((trouble.id, trouble.about))) is not None:
                tracked.trouble = trouble

    def compute_delay_s(self, now: float) -> float | None:
        """Return the time until the next Event is due, or None if none is scheduled."""
        due_at = min((each.due_at for each in self._tracked.values()), default=math.inf)
        allowed_at = self._recorded_at[0] + WINDOW_S
        return None if due_at == math.inf else max(due_at, allowed_at, now) - now

    def peek(self, now: float) -> NodeEvent | None:
        """Return the next Event that is due, or None. Troubles of this host itself come first."""
        if self.compute_delay_s(now) != 0:
            return None
        due = (each for each in self._tracked.values() if each.due_at <= now)
        tracked = min(due, key=lambda each: (_is_connectivity(each.trouble), each.due_at))
        type_ = tracked.next_type
        return build_event(self._node_name, tracked.trouble, type_, tracked.occurrences[type_] + 1)

    def acknowledge(self, event: NodeEvent, now: float) -> None:
        """Note that the API server has recorded an Event from `peek`."""
        self._recorded_at.append(now)
        if (tracked := self._tracked.get(event.key)) is not None:
            tracked.occurrences[event.type] += 1
            tracked.is_warned = event.type == "Warning"
            if tracked.is_warned:
                tracked.is_owed, tracked.warn_at = False, now + REFRESH_INTERVAL_S

    def _evict(self) -> None:
        """Forget a trouble with no Event pending, or else the newest of the most numerous kind."""
        counts = Counter(id_ for id_, _ in self._tracked)

        def rank(key: _Key) -> tuple[bool, int]:
            return self._tracked[key].due_at == math.inf, counts[key[0]]

        del self._tracked[max(reversed(self._tracked), key=rank)]


def build_event(
    node_name: str, trouble: Trouble, type_: EventType = "Warning", occurrences: int = 1
) -> NodeEvent:
    """Build the Event for a trouble. Its name is the same in every process of the Node."""
    key, prefix = (trouble.id, trouble.about), node_name[:_MAX_NAME_PREFIX_CHARACTERS].rstrip(".-")
    digest = hashlib.blake2b(ascii((key, type_)).encode(), digest_size=8).hexdigest()
    reason, message = _describe(trouble, type_)
    return NodeEvent(key, f"{prefix}.meshnet-{digest}", type_, reason, message, occurrences)


def _is_connectivity(trouble: Trouble) -> bool:
    return trouble.id in _CONNECTIVITY_TROUBLES


def _describe(trouble: Trouble, type_: EventType) -> tuple[str, str]:
    """Return an Event's reason, such as ``MeshnetPeerLost``, and its message."""
    words = re.findall(r"[A-Za-z0-9]+", trouble.id.removeprefix("kubernetes-"))
    reason = "".join(["Meshnet", *map(str.capitalize, words)])[:_MAX_REASON_CHARACTERS]
    message = f"{trouble.text} ({trouble.id})"
    if type_ == "Normal":
        reason, message = f"{reason}Resolved", f"Resolved: {message}"
    else:
        command = trouble.command and f"Command: {trouble.command}"
        message = " ".join(filter(None, (f"{message}.", trouble.advice, command)))
    return reason, message.encode(errors="replace")[:_MAX_MESSAGE_BYTES].decode(errors="ignore")
