"""Records the launcher's troubles as Events on the Node, while the pod has no node to do that."""

from __future__ import annotations

import logging
import time
from typing import Any
lazy import asyncio

from meshnet.errors import MeshError
from meshnet.features.kubernetes import API_SERVER, CREDENTIALS, NODE_NAME
from meshnet.features.kubernetes.event_queue import REFRESH_INTERVAL_S, build_event
from meshnet.settings.setting import Settings
from meshnet.troubles import Trouble
lazy from meshnet.features.kubernetes.api.client import KubernetesApi
lazy from meshnet.features.kubernetes.node_status import record_event

# A request blocks the launcher, so it has a short timeout and is retried rarely.
_REQUEST_TIMEOUT_S = 3.0
_RETRY_INTERVAL_S = 30.0

_log = logging.getLogger("meshnet")


class EventRecorder:
    """A best-effort recorder of Warning Events."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._due_at: dict[str, float] = {}

    def report(self, trouble: Trouble) -> None:
        """Record or refresh the trouble's Event if that is due. Call this while it lasts."""
        if time.monotonic() < self._due_at.get(trouble.id, 0.0):
            return
        delay_s = REFRESH_INTERVAL_S
        try:
            self._record(trouble)
        except MeshError as error:
            _log.warning("event not recorded", extra={"reason": str(error)})
            delay_s = _RETRY_INTERVAL_S
        self._due_at[trouble.id] = time.monotonic() + delay_s

    def _record(self, trouble: Trouble) -> None:
        server, credentials = self._settings[API_SERVER], self._settings[CREDENTIALS]
        with KubernetesApi(server, credentials, timeout_s=_REQUEST_TIMEOUT_S) as api:

            async def request(method: str, path: str, body: object) -> Any:
                return api.request(method, path, body)  # No other task runs, so it may block.

            node = self._settings[NODE_NAME]
            asyncio.run(record_event(request, node, build_event(node, trouble)))
