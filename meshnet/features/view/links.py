"""Converts a node's peer connections to live view facts, suppressing minor metric changes."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

import attrs

from meshnet.features.view.facts import LinkFact
from meshnet.ids import PeerName
lazy from meshnet.report import ConnectionReport, Explanation

DIRECT_PATHS = ("direct", "fastpath")
# The page highlights a connection above this loss (docs/guides/live-view.md).
_LOSS_THRESHOLD = 0.02
# Smaller changes are noise. The interval keeps metric updates from flooding the change log: at this
# rate, 40 links fill half of it.
_MIN_CHANGE, _MIN_RTT_CHANGE_MS, _MIN_LOSS_CHANGE = 0.2, 0.2, 0.005
_METRICS_INTERVAL_S = 30.0
# One Mesh.explain() call costs as much as the rest of a refresh.
_MAX_EXPLAINS_PER_UPDATE = 4
_EXPLAIN_INTERVAL_S = 10.0


@attrs.define(eq=False, repr=False)
class _TrackedLink:
    link: LinkFact
    measured_at: float
    explained_at: float = -math.inf


class LinkTracker:
    """Tracks each peer connection's state for the live view, and diagnoses unhealthy ones."""

    def __init__(self, explain: Callable[[PeerName], Explanation]) -> None:
        self._explain = explain
        self._tracked: dict[str, _TrackedLink] = {}

    def update(self, rows: Iterable[ConnectionReport], now: float) -> dict[str, LinkFact]:
        """Update the live view's link states from connection reports; return all by peer name."""
        self._tracked = {
            row["peer"]: _apply_report(self._tracked.get(row["peer"]), row, now)
            for row in rows
            if row["peer"] and row["state"] != "ourselves"
        }
        due = [
            tracked
            for tracked in self._tracked.values()
            if not _is_healthy(tracked.link) and now - tracked.explained_at >= _EXPLAIN_INTERVAL_S
        ]
        due.sort(key=lambda tracked: tracked.explained_at)
        for tracked in due[:_MAX_EXPLAINS_PER_UPDATE]:
            tracked.link, tracked.explained_at = self._add_explanation(tracked.link), now
        return {peer: tracked.link for peer, tracked in self._tracked.items()}

    def _add_explanation(self, link: LinkFact) -> LinkFact:
        explanation = self._explain(PeerName.parse(link.peer))
        causes = [each for each in explanation["causes"] if each["cause"] != "direct"]
        causes = causes or explanation["causes"]
        via = explanation["route"]["via"] if explanation["route"] and link.path == "relay" else ""
        reason = "; ".join(each["text"] for each in causes)
        return link.replaced(cause=str(causes[0]["cause"]), reason=reason, via=via)


def _apply_report(tracked: _TrackedLink | None, row: ConnectionReport, now: float) -> _TrackedLink:
    if tracked is None or (tracked.link.state, tracked.link.path) != (row["state"], row["path"]):
        return _TrackedLink(_build_link_fact(row, now), now)
    link = tracked.link
    properties = link.cipher, link.mtu, link.rtt_ms is None, is_lossy(link.loss)
    if properties != (row["cipher"], row["mtu"], row["rtt_ms"] is None, is_lossy(row["loss"])):
        return _TrackedLink(_build_link_fact(row, link.since), now)
    # The first estimate of a new loss is too low, and the headline states it.
    has_doubled = is_lossy(link.loss) and (row["loss"] or 0.0) >= 2 * (link.loss or 0.0)
    if (has_doubled or now - tracked.measured_at >= _METRICS_INTERVAL_S) and (
        _differs_significantly(link.rtt_ms, row["rtt_ms"], _MIN_RTT_CHANGE_MS)
        or _differs_significantly(link.loss, row["loss"], _MIN_LOSS_CHANGE)
    ):
        tracked.link = link.replaced(rtt_ms=row["rtt_ms"], loss=row["loss"])
        tracked.measured_at = now
    return tracked


def _build_link_fact(row: ConnectionReport, since: float) -> LinkFact:
    return LinkFact(
        row["peer"],
        since,
        row["state"],
        row["path"],
        cause=row["path"],
        cipher=row["cipher"],
        encrypted=row["encrypted"],
        rtt_ms=row["rtt_ms"],
        loss=row["loss"],
        mtu=row["mtu"],
    )


def is_lossy(loss: float | None) -> bool:
    return loss is not None and loss > _LOSS_THRESHOLD


def _is_healthy(link: LinkFact) -> bool:
    return link.path in DIRECT_PATHS and not is_lossy(link.loss)


def _differs_significantly(reported: float | None, value: float | None, min_change: float) -> bool:
    if reported is None or value is None:
        return reported is not value
    return abs(value - reported) > max(_MIN_CHANGE * reported, min_change)
