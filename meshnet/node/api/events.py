"""`GET /v1/events`: publishes `Mesh.events` as a stream of server-sent events."""

from __future__ import annotations

import asyncio
import contextlib
import re

from meshnet.aio.mesh import Mesh
from meshnet.errors import LocalProtocolError
from meshnet.events import MeshEvent, TroubleBegan, TroubleEnded
from meshnet.http.messages import Request
from meshnet.http.streams import Feed
from meshnet.ids import ChannelId, PeerName
from meshnet.values import Value

# After this long without a subscriber, no client is expected to reconnect, so unsubscribe.
_IDLE_TIMEOUT_S = 60.0
# Omitted fields. The format of a change depends on the channel, so clients read the channel.
_OMITTED_FIELDS = ("changes", "lasts_s")


class EventPublisher:
    """Relays mesh events to API clients, and unsubscribes from the mesh when it has been idle."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._feed = Feed()
        self._task: asyncio.Task[None] | None = None

    async def subscribe(self, request: Request) -> object:
        if self._task is None or self._task.done():
            self._feed = Feed()
            self._task = asyncio.create_task(self._publish(self._feed))
        return self._feed.follow(request.last_event_id)

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _publish(self, feed: Feed) -> None:
        try:
            # If this task falls behind, the feed closes; clients then reconnect and resync.
            with contextlib.suppress(LocalProtocolError):
                async for event in self._mesh.events():
                    if feed.left_alone_s > _IDLE_TIMEOUT_S:
                        break
                    feed.tell(get_event_name(event), serialise_event(event))
        finally:
            feed.end()


def get_event_name(event: MeshEvent) -> str:
    """Return a mesh event's name in the API event stream, such as ``peer_reachable``."""
    return re.sub(r"(?<!^)(?=[A-Z])", "_", type(event).__name__).lower()


def serialise_event(event: MeshEvent) -> object:
    """Convert a mesh event, or the health warning that it carries, to JSON-compatible values."""
    return _as_json(event.trouble if isinstance(event, TroubleBegan | TroubleEnded) else event)


def _as_json(value: object) -> object:
    if isinstance(value, PeerName):
        return str(value)
    if isinstance(value, ChannelId):
        return value.name
    if isinstance(value, tuple):
        return list(map(_as_json, value))
    if isinstance(value, Value):
        names = [name for name in value.__struct_fields__ if name not in _OMITTED_FIELDS]
        return {name: _as_json(getattr(value, name)) for name in names}
    return value
