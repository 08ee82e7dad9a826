"""Tells the service manager when the node is ready, and what it lacks if it cannot wait longer."""

from __future__ import annotations

import asyncio
import logging
from typing import NoReturn

from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.node.feature_supervisor import FeatureSupervisor
from meshnet.node.sd_notify import READY, build_status_message, notify

_CONNECT_TIME_S = 2.0
_MAX_TARGETS_SHOWN = 3
_POLL_INTERVAL_S = 5.0

_log = logging.getLogger("meshnet")


async def announce_readiness(mesh: Mesh, features: FeatureSupervisor) -> NoReturn:
    """Send ``READY=1`` once the features are ready or have timed out, with the causes of a delay.

    The causes stay in the service's status line until the node has a link and no trouble.
    """
    started_at = clock.now()
    unready = await features.wait_ready()
    # A node that did not have to wait, as after a restart, has had no time to connect.
    isolated = _explain_isolation(mesh) if clock.now() - started_at > _CONNECT_TIME_S else ""
    texts = _list_possible_causes(mesh) if unready else []
    if reason := "; ".join(filter(None, [unready, *texts, isolated])):
        _log.warning("node started with problems", extra={"reason": reason})
        notify(build_status_message(reason))
    notify(READY)
    if reason:
        while _explain_isolation(mesh) or (unready and _list_possible_causes(mesh)):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL_S)
        notify(build_status_message(""))
    await asyncio.Event().wait()
    raise AssertionError("the event is never set")


def _list_possible_causes(mesh: Mesh) -> list[str]:
    """Return the troubles' texts, except for missing kernel features, which delay nothing."""
    return [each.text for each in mesh.troubles.current() if each.id != "kernel-feature-missing"]


def _explain_isolation(mesh: Mesh) -> str:
    """Return why the node has no link to its configured peers, or "" if it has any link."""
    rows = mesh.targets()
    if any(row["state"] == "established" for row in rows):
        return ""
    causes = [
        f"{row['address']}: {row['reason'] or 'no response yet'}"
        for row in rows
        if row["given"] and row["state"] != "ourselves" and not row.get("has_left")
    ]
    return f"no peer is reachable ({'; '.join(causes[:_MAX_TARGETS_SHOWN])})" if causes else ""
