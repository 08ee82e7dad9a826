"""Subscribes to the node's telemetry while a live view is open, and sends deltas to browsers."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable

from meshnet.client import Client, StreamEvent
from meshnet.errors import ApiError
from meshnet.features.view.codec import RATE_INTERVAL_S
from meshnet.features.view.model.cluster_state import ClusterState
from meshnet.features.view.model.deltas import DEFAULT_WINDOW_S, DeltaEncoder
from meshnet.features.view.model.entities import Item, MeshState
from meshnet.features.view.model.timeline import build_timeline
from meshnet.features.view.series import RETENTION_S, STEP_S
from meshnet.http.streams import Feed

IDLE_TIMEOUT_S = 60.0
"""How long the subscription outlives the last page, so that a page can resume its stream."""
# About one minute of deltas for a busy mesh.
_REPLAY_BUFFER_BYTES = 2 * 1024 * 1024
# The node sends its own rates every 2 s, so this much silence means that it is unresponsive.
_NODE_TIMEOUT_S = 7.0
_MAX_CLOCK_STEP_S = 2.0
# Backpressure: the node blocks while the model is being built, which bounds memory use.
_MAX_QUEUED_EVENTS = 4096
# The first snapshot waits briefly for other hosts, and later changes are batched.
_INITIAL_DELAY_S = 0.25
_BATCH_DELAY_S = 0.03
# In a large mesh, deltas take at most half of the CPU time, and the timeline a tenth.
_TIMELINE_DELAY_FACTOR = 10


class WindowStream:
    """The snapshot and the deltas for the pages that have chosen one window."""

    def __init__(self, window_s: int, build: str) -> None:
        self.encoder = DeltaEncoder(window_s)
        self.feed = Feed(
            kept_bytes=_REPLAY_BUFFER_BYTES,
            anew=lambda: ("snapshot", self.encoder.snapshot() | {"build": build}),
        )
        self.used_at = time.monotonic()

    @property
    def is_idle(self) -> bool:
        return min(self.feed.left_alone_s, time.monotonic() - self.used_at) >= IDLE_TIMEOUT_S

    def publish(self, state: MeshState, history: Item | None, *, with_rates: bool) -> None:
        delta = self.encoder.update(state, with_rates=with_rates, history=history)
        if with_rates or delta.keys() - {"seq", "at", "rates"}:
            self.feed.tell("delta", delta)


class NodeWatcher:
    """The live view's telemetry subscription, which ends once it is idle or the node is lost."""

    def __init__(self, client: Client, build: str = "") -> None:
        """Subscribe to the node. ``build`` identifies the page's files in each snapshot."""
        self.cluster = ClusterState()
        self.has_ended = False
        self._build = build
        self._streams: dict[int, WindowStream] = {}
        self._timeline: Item | None = None
        self._client = client
        self._error = ApiError(f"the node at {client.path} does not respond", "no_answer")
        self._is_ready = asyncio.Event()
        self._changed = asyncio.Event()
        self._received_at = self._used_at = time.monotonic()
        self._wall_clock_offset_s = time.time() - time.monotonic()
        self._queue_slots = threading.Semaphore(_MAX_QUEUED_EVENTS)
        self._timeline_due_at = 0.0
        self._has_backfill = True
        self._task = asyncio.create_task(self._run())

    async def ready(self) -> None:
        """Wait for the first live view snapshot. Raises ApiError if the subscription has ended."""
        self._used_at = time.monotonic()
        await self._is_ready.wait()
        if self.has_ended:
            raise self._error

    def open_stream(self, window_s: int | None = None) -> WindowStream:
        """Return the stream for a window, or for any if that is None. The watcher must be ready."""
        window_s = window_s or next(iter(self._streams), DEFAULT_WINDOW_S)
        if (stream := self._streams.get(window_s)) is None:
            stream = self._streams[window_s] = WindowStream(window_s, self._build)
            stream.publish(MeshState(self.cluster, time.time()), self._timeline, with_rates=True)
        stream.used_at = time.monotonic()
        return stream

    async def stop(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()

        def receive(event: StreamEvent | ApiError) -> None:
            with contextlib.suppress(RuntimeError):  # The event loop has closed.
                loop.call_soon_threadsafe(self._receive, event, time.time())

        threading.Thread(target=self._read_events, args=(receive,), daemon=True).start()
        try:
            await self._publish_loop()
        finally:
            self.has_ended = True
            self._is_ready.set()
            for stream in self._streams.values():
                stream.feed.end()

    def _read_events(self, receive: Callable[[StreamEvent | ApiError], None]) -> None:
        """Read the node's event stream. This runs in a thread, because the client blocks."""
        try:
            for event in self._client.follow("/v1/view/records"):
                self._queue_slots.acquire()
                if self.has_ended:
                    return
                receive(event)
        except ApiError as error:
            receive(error)

    def _receive(self, event: StreamEvent | ApiError, now: float) -> None:
        self._queue_slots.release()
        self._received_at = time.monotonic()
        if isinstance(event, ApiError):
            self._error = event
            self._task.cancel()
        elif event.name == "silent":
            self.cluster.end_stream(event.value[0], event.value[1], now)
            self._changed.set()
        elif event.name == "said":
            kind = self.cluster.receive(event.value[0], event.value[1], now)
            self._has_backfill |= kind == "series"
            if kind in ("ready", "changes", "failures"):
                self._changed.set()

    async def _publish_loop(self) -> None:
        while not self.cluster.is_ready:
            self._changed.clear()
            if not await self._wait_for_change(_NODE_TIMEOUT_S):
                return
        await asyncio.sleep(_INITIAL_DELAY_S)
        rates_at = 0.0
        while self._should_continue():
            started_at = time.monotonic()
            with_rates = started_at >= rates_at
            if with_rates:
                rates_at = started_at + RATE_INTERVAL_S
            self._publish_delta(with_rates=with_rates)
            self._is_ready.set()
            await asyncio.sleep(time.monotonic() - started_at)
            wait_s = rates_at - time.monotonic()
            timeout_s = min(wait_s, _INITIAL_DELAY_S) if self._has_backfill else wait_s
            if await self._wait_for_change(timeout_s):
                await asyncio.sleep(_BATCH_DELAY_S)

    def _should_continue(self) -> bool:
        now = time.monotonic()
        self._streams = {key: each for key, each in self._streams.items() if not each.is_idle}
        is_in_use = bool(self._streams) or now - self._used_at < IDLE_TIMEOUT_S
        # All stored timestamps are wall-clock time, so a clock step forces a resync.
        has_clock_stepped = abs(time.time() - now - self._wall_clock_offset_s) > _MAX_CLOCK_STEP_S
        is_node_alive = now - self._received_at < _NODE_TIMEOUT_S
        return is_in_use and is_node_alive and not has_clock_stepped

    async def _wait_for_change(self, timeout_s: float) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                return await self._changed.wait()
        return False

    def _publish_delta(self, *, with_rates: bool) -> None:
        self._changed.clear()
        now = time.time()
        self.cluster.expire_before(now - RETENTION_S)
        had_backfill = self._has_backfill
        self._timeline = self._build_timeline_if_due(now) or self._timeline
        for stream in self._streams.values():
            if had_backfill and not self._has_backfill:
                stream.encoder.history.invalidate()
            # Building a graph modifies the state, so the streams cannot share one.
            stream.publish(MeshState(self.cluster, now), self._timeline, with_rates=with_rates)

    def _build_timeline_if_due(self, now: float) -> Item | None:
        """Rebuild the traffic timeline when due or backfilled, but not for the first snapshot."""
        started_at = time.monotonic()
        delay_s = 0.0 if self._has_backfill else STEP_S
        if not self._is_ready.is_set() or started_at < self._timeline_due_at + delay_s:
            return None
        history, self._has_backfill = build_timeline(MeshState(self.cluster, now)), False
        elapsed_s = time.monotonic() - started_at
        self._timeline_due_at = started_at + _TIMELINE_DELAY_FACTOR * elapsed_s
        return history
