"""Troubles: the health warnings shown by `status`, `explain`, metrics, events and the live view.

Each source reports its complete current set, and `TroubleTable` derives the changes. A flapping
trouble is damped, so that it does not flood subscribers.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Container, Iterable, Sequence

from meshnet._util.backoff import compute_backoff_s
from meshnet.values import Mutable, Value

# The limit per source: more than fit on a screen, at under a kilobyte each.
MAX_OF_SOURCE = 64
# Limits on the memory for unread changes, and for the history of cleared troubles.
_MAX_CHANGES = _MAX_ENDED = 1024
# Flap damping: a trouble that returns within BACK_WITHIN_S of clearing must then stay absent for a
# hold-down time before it clears again. That time doubles with each return.
BACK_WITHIN_S = 300.0
FIRST_STAY_AWAY_S = 10.0
"""The hold-down time of a trouble that has returned once."""
LONGEST_STAY_AWAY_S = 300.0
"""The maximum hold-down time of a flapping trouble."""

MORE = "more-troubles"
"""The id of the trouble that summarises those beyond `MAX_OF_SOURCE`."""


_Key = tuple[str, str]
"""A trouble's identity within its source: (id, about)."""


class Trouble(Value):
    """A health warning that needs an operator's attention, unlike a peer's graceful shutdown.

    - ``id``: the stable identifier of its kind, documented in docs/reference/troubles.md.
    - ``text``: one sentence that describes the problem.
    - ``about``: the affected peer names or addresses, space-separated; empty for this host.
    - ``advice``: the remedy. ``command``: a command that can be run verbatim.
    - ``lasts_s``: how long the condition must persist before it is reported.

    A source has at most one trouble per ``id`` and ``about``; its ``text`` may change.
    """

    id: str
    text: str
    about: str = ""
    advice: str = ""
    command: str = ""
    lasts_s: float = 0.0

    def concerns(self, who: str) -> bool:
        """Return True if this health warning is about ``who``, a peer name or an address."""
        return who in self.about.split()


# Not an attrs class, because attrs would cost the DNS server process 1 MiB.
class KnownTrouble(Mutable):
    """The tracking state of one health warning. ``returns`` counts its consecutive flaps."""

    trouble: Trouble
    since: float
    has_begun: bool = False
    returns: int = 0
    away_at: float | None = None
    """When the source stopped reporting the trouble, or None while it still does."""

    @property
    def stay_away_s(self) -> float:
        """The hold-down time for which a health warning must be absent before it clears."""
        if not self.returns:
            return 0.0
        retries = self.returns - 1
        return compute_backoff_s(retries, min_s=FIRST_STAY_AWAY_S, max_s=LONGEST_STAY_AWAY_S)


class TroubleTable:
    """Tracks all sources' health warnings and queues their transitions. Callers pass the time."""

    def __init__(self) -> None:
        self._sources: dict[str, dict[_Key, KnownTrouble]] = {}
        self._ended: dict[tuple[str, _Key], tuple[float, int]] = {}
        """The time at which each trouble last cleared, and its flap count; oldest first."""
        self._changes: deque[tuple[Trouble, bool]] = deque(maxlen=_MAX_CHANGES)

    def tell(self, source: str, troubles: Iterable[Trouble], now: float) -> None:
        """Replace the set of health warnings that ``source`` reports."""
        known = self._sources.setdefault(source, {})
        reported = _limit_troubles(troubles, known)
        for key, trouble in reported.items():
            entry = known.get(key)
            if entry is None:
                known[key] = KnownTrouble(trouble, now)
            else:
                entry.trouble, entry.away_at = trouble, None
        for key, entry in known.items():
            if key not in reported and entry.away_at is None:
                entry.away_at = now
        self.follow(now)

    def follow(self, now: float) -> None:
        """Raise health warnings that persisted long enough; clear those past their hold-down."""
        for source, known in list(self._sources.items()):
            for key, entry in list(known.items()):
                if entry.away_at is None:
                    if not entry.has_begun and now - entry.since >= entry.trouble.lasts_s:
                        self._begin(source, key, entry, now)
                elif not entry.has_begun:
                    del known[key]
                elif now - entry.away_at >= entry.stay_away_s:
                    del known[key]
                    self._end(source, key, entry, now)
            if not known:
                del self._sources[source]

    def _begin(self, source: str, key: _Key, entry: KnownTrouble, now: float) -> None:
        ended_at, returns = self._ended.pop((source, key), (-BACK_WITHIN_S, 0))
        entry.returns = returns + 1 if now - ended_at < BACK_WITHIN_S else 0
        entry.has_begun = True
        self._changes.append((entry.trouble, True))

    def _end(self, source: str, key: _Key, entry: KnownTrouble, now: float) -> None:
        if len(self._ended) >= _MAX_ENDED:
            del self._ended[next(iter(self._ended))]
        self._ended[source, key] = now, entry.returns
        self._changes.append((entry.trouble, False))

    def current(self) -> list[KnownTrouble]:
        """Return the active health warnings, oldest first."""
        found = [entry for known in self._sources.values() for entry in known.values()]
        return sorted((entry for entry in found if entry.has_begun), key=lambda entry: entry.since)

    def next_news(self) -> tuple[Trouble, bool] | None:
        """Pop the next (health warning, True if raised or False if cleared), or return None."""
        return self._changes.popleft() if self._changes else None


def _limit_troubles(troubles: Iterable[Trouble], known: Container[_Key]) -> dict[_Key, Trouble]:
    """Cap one source's health warnings, keeping some of each kind and preferring known ones."""
    reported = {(trouble.id, trouble.about): trouble for trouble in troubles}
    if len(reported) <= MAX_OF_SOURCE:
        return reported
    numbers: Counter[str] = Counter()
    ranks = {}
    for key in sorted(reported, key=lambda key: key not in known):
        numbers[key[0]] += 1
        ranks[key] = numbers[key[0]]
    first = sorted(reported, key=lambda key: ranks[key])[: MAX_OF_SOURCE - 1]
    listed = {key: reported[key] for key in first}
    text = f"{len(reported) - len(listed)} more troubles of these kinds are not listed"
    lasts_s = max(trouble.lasts_s for trouble in reported.values())
    return listed | {(MORE, ""): Trouble(MORE, text, lasts_s=lasts_s)}


def format_removal(hosts: object, *, is_locked: bool) -> str:
    """Return the command that removes dead hosts. `rmpeer` would leave them in a roster."""
    return f"meshnet {'evict' if is_locked else 'rmpeer'} {hosts}"


def join_names(names: Sequence[str], limit: int = 4) -> str:
    """Join the first ``limit`` names for a message, and count the others."""
    more = f" and {len(names) - limit} more" if len(names) > limit else ""
    return ", ".join(names[:limit]) + more
