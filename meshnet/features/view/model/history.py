"""Keeps the flows of the live view's window, so that an edge outlasts a pause in its traffic."""

from __future__ import annotations

from meshnet.features.view.codec import RATE_INTERVAL_S
from meshnet.features.view.model.traffic import Activity, Flow, Flows, TrafficModel
from meshnet.features.view.series import STEP_S

WINDOWS_S = (15, 60, 300, 900)
"""The windows that a client can choose. The server encodes one stream for each that is in use."""
# Reading the time series of this many flows takes 0.1 s. Larger meshes read them less often.
_FLOWS_PER_STEP = 5000


class FlowHistory:
    """The `Activity` of each flow that had traffic within the last ``window_s`` seconds."""

    def __init__(self, window_s: float) -> None:
        self.window_s = window_s
        self.activities: dict[Flow, Activity] = {}
        self._reload_at = 0.0

    def invalidate(self) -> None:
        """Note that a host's past rates have arrived."""
        self._reload_at = 0.0

    def update(self, traffic: TrafficModel, current: Flows, now: float) -> None:
        """Add the ``current`` flows, which the hosts' time series include only a step later."""
        known = self.activities
        if now >= self._reload_at:
            self._reload_at = now + STEP_S * (1 + len(current) // _FLOWS_PER_STEP)
            for flow, (mean, last) in traffic.find_recent(self.window_s).items():
                known[flow] = Activity(mean, max(last, known[flow].last) if flow in known else last)
        for flow, rates in current.items():
            estimate = sum(rates) * RATE_INTERVAL_S / max(self.window_s, RATE_INTERVAL_S)
            known[flow] = Activity(known[flow].mean if flow in known else estimate, now)
        # A flow is first seen without its VIP if the client's host reports that later.
        translated = {flow[:4] for flow in known if flow.service}
        self.activities = {
            flow: activity
            for flow, activity in known.items()
            if flow in current
            or (
                activity.last > now - self.window_s and (flow.service or flow[:4] not in translated)
            )
        }
