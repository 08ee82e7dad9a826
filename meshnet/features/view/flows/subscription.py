"""Follows the records of all hosts through the local node."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.features.view.model.cluster_state import ClusterState
from meshnet.features.view.model.entities import MeshState
from meshnet.features.view.series import RETENTION_S

_SYNC_TIMEOUT_S = 10.0
_INTERVAL_S = 1.0


def follow_mesh(client: Client, on_lost: Callable[[ApiError], None]) -> Iterator[MeshState]:
    """Yield the mesh's state, also across restarts of the node. Raises ApiError at the start."""
    has_connected = is_connected = False
    while True:
        try:
            for state in _follow_stream(client):
                has_connected = is_connected = True
                yield state
        except ApiError as error:
            if not has_connected:
                raise
            if is_connected:
                on_lost(error)
        is_connected = False
        time.sleep(_INTERVAL_S)


def _follow_stream(client: Client) -> Iterator[MeshState]:
    """Yield the mesh's state once all hosts have sent their history, and then as it changes.

    A host that has not sent it in time is marked as ``blind``. Raises ApiError.
    """
    cluster = ClusterState()
    # A host's history precedes the first rates that it measures for this subscription.
    synced: set[str] = set()
    deadline, due_at, is_waiting = time.monotonic() + _SYNC_TIMEOUT_S, 0.0, True
    for event in client.follow("/v1/view/records"):
        if event.name == "silent":
            cluster.end_stream(event.value[0], event.value[1], time.time())
        elif event.name == "said":
            peer, text = event.value
            if cluster.receive(peer, text, time.time()) == "rates" and peer in cluster.replicas:
                synced.add(peer)
        if not (cluster.is_ready and synced and time.monotonic() >= due_at):
            continue
        started_at = time.monotonic()
        cluster.expire_before(time.time() - RETENTION_S)
        state = MeshState(cluster, time.time())
        # A program is up, but neither streams a record nor counts as silent.
        hosts = (e for e in state.hosts.values() if e["id"] in state.facts or "silent" in e)
        missing = [each for each in hosts if each["id"] not in synced and "blind" not in each]
        is_waiting = is_waiting and bool(missing) and started_at < deadline
        if not is_waiting:
            for host in missing:
                host["blind"] = "It has not sent its record yet."
            yield state
        # In a large mesh, building the state takes at most half of the time.
        elapsed_s = time.monotonic() - started_at
        due_at = time.monotonic() + max(elapsed_s, 0.0 if is_waiting else _INTERVAL_S)
