"""The implementation of `Mesh.events`. It does no work while there are no subscribers."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any
from weakref import WeakKeyDictionary

from meshnet.aio import clock
from meshnet.aio.loop_check import Loop
from meshnet.aio.stream import Stream
from meshnet.core.engine.engine import Engine
from meshnet.core.engine.peer_status import PeerStatusTracker
from meshnet.core.topology.records import TOPOLOGY
from meshnet.events import (
    ChannelChanged,
    Event,
    MembersChanged,
    MeshEvent,
    PeerRemoved,
    TroubleBegan,
)
from meshnet.troubles import Trouble


class EventStreams:
    """Translates engine events into public events, and fans them out to subscribers."""

    def __init__(self, engine: Engine, loop: Loop | None = None) -> None:
        self._loop = loop
        self._engine = engine
        self._peers: PeerStatusTracker | None = None
        self._timer: asyncio.TimerHandle | None = None
        # Weak keys, so that an abandoned stream unsubscribes itself.
        self._streams: WeakKeyDictionary[Stream[Any], tuple[type[MeshEvent], ...]]
        self._streams = WeakKeyDictionary()

    def open(self, kinds: tuple[type[Any], ...], troubles: Iterable[Trouble]) -> Stream[Any]:
        """Subscribe to mesh events of ``kinds``, or to all, starting with the current state."""
        if self._peers is None:
            self._peers = PeerStatusTracker(self._engine.parts)
            self._schedule_timer()
        stream = Stream[Any]("call `events` again, which starts with the current state", self._loop)
        self._streams[stream] = kinds
        initial = [*self._peers.current(), *map(TroubleBegan, troubles)]
        stream.add(event for event in initial if not kinds or isinstance(event, kinds))
        return stream

    def receive(self, event: Event) -> None:
        """Publish the public events that result from an engine event."""
        if self._peers is None:
            return
        if not self._streams:
            self._stop_tracking()
        elif isinstance(event, ChannelChanged | MembersChanged):
            self.publish(event)
        elif isinstance(event, PeerRemoved):
            # Publish once per peer: its other channels are removed with or before its record.
            if event.channel == TOPOLOGY:
                self.publish(event)
        else:
            for status_event in self._peers.handle_event(event, clock.now()):
                self.publish(status_event)
            self._schedule_timer()

    def publish(self, event: MeshEvent) -> None:
        for stream, kinds in list(self._streams.items()):
            if not kinds or isinstance(event, kinds):
                stream.add((event,))

    def close(self) -> None:
        """End the mesh event stream of every subscriber."""
        self._stop_tracking()
        for stream in list(self._streams):
            stream.end()

    def _stop_tracking(self) -> None:
        self._peers = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _schedule_timer(self) -> None:
        if self._timer is None and self._peers is not None:
            deadline = self._peers.next_deadline()
            if deadline is not None:
                wait_s = max(0.0, deadline - clock.now())
                loop = self._loop or asyncio.get_running_loop()
                self._timer = loop.call_later(wait_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self._peers is not None:
            for status_event in self._peers.handle_timer(clock.now()):
                self.publish(status_event)
            self._schedule_timer()
