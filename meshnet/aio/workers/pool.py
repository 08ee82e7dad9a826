"""Supervises a mesh's worker processes, and syncs their per-worker session keys and MAC tables."""

from __future__ import annotations

import asyncio
import os
import socket
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import islice
from typing import Any

import attrs

from meshnet.aio import clock
from meshnet.aio.net.sockets import listen_udp
from meshnet.aio.process.supervisor import Process as Process
from meshnet.aio.process.supervisor import Supervisor
from meshnet.aio.workers.ipc import MAX_MACS_PER_MESSAGE, WorkerChannel
from meshnet.core.counters import Counters
from meshnet.core.engine.engine import Engine
from meshnet.core.workers.lanes import LaneManager
from meshnet.errors import DropReason
from meshnet.ids import PeerName
from meshnet.report import WorkerReport
from meshnet.troubles import Trouble

# The interval for pushing changes to workers. Until then, the node forwards the affected frames.
SYNC_INTERVAL_S = 0.25
# A shorter delay after a worker reports a change, because frames in flight depend on it.
URGENT_SYNC_S = 0.005
# The largest fraction of time spent on diffing MAC tables.
MAX_DIFF_DUTY_CYCLE = 0.1
# Workers report every second, so one that is silent for this long is hung, as are its flows.
HEARTBEAT_TIMEOUT_S = 3.0

StartWorker = Callable[[int, socket.socket, socket.socket], Process]
"""Launches worker ``number`` with its `WorkerChannel` socket and UDP socket; raises MeshError."""


@attrs.define(eq=False, repr=False)
class _WorkerState:
    number: int
    process: Supervisor
    port: int = 0
    channel: WorkerChannel | None = None
    is_ready: bool = False
    last_seen_at: float = 0.0
    mac_table: dict[bytes, PeerName | None] = attrs.field(factory=dict)
    counters: Counter[str | DropReason] = attrs.field(factory=Counter)


class WorkerPool:
    """Runs the worker processes of one mesh. ``drain`` performs the engine's pending I/O."""

    def __init__(
        self,
        engine: Engine,
        listen: tuple[str, int],
        count: int,
        start: StartWorker,
        drain: Callable[[], None],
        ping: Callable[[PeerName], Awaitable[object]],
        send_punted: Callable[[list[bytes], float], None],
    ) -> None:
        self._engine = engine
        self._listen = listen
        self._start = start
        self._drain = drain
        self._ping = ping
        self._send_punted = send_punted
        self._loop = asyncio.get_running_loop()
        self._workers = [self._create_worker(number) for number in range(1, count)]
        self._lanes = engine.data_path.receiver.lanes = LaneManager(
            engine.name, engine.data_path, engine.config.ciphers, os.urandom, engine.config.key_life
        )
        self._timer: asyncio.TimerHandle | None = None
        self._version = -1
        self._next_diff_at = self._synced_at = clock.now()
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self) -> None:
        """Launch all workers. Raises MeshError if one cannot be launched."""
        for worker in self._workers:
            worker.process.start()
        self.sync()

    async def stop(self) -> None:
        """Stop all workers, and wait for them to exit."""
        if self._timer is not None:
            self._timer.cancel()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*map(self._stop_worker, self._workers))

    def troubles(self) -> list[Trouble]:
        """Return a health warning for each worker process that is crash-looping."""
        return [trouble for worker in self._workers for trouble in worker.process.troubles()]

    def report(self) -> list[WorkerReport]:
        """Return the status and counters of each worker."""
        return [
            {
                "number": worker.number,
                "pid": worker.process.pid,
                "port": worker.port,
                "ready": worker.is_ready,
                "starts": worker.process.starts,
                "lanes": self._lanes.count(worker.number),
                "counters": {
                    name: count
                    for name, count in sorted(worker.counters.items(), key=str)
                    if not isinstance(name, DropReason)
                },
            }
            for worker in self._workers
        ]

    def _create_worker(self, number: int) -> _WorkerState:
        worker = _WorkerState(number, Supervisor(f"worker {number}", lambda: self._launch(worker)))
        return worker

    def _launch(self, worker: _WorkerState) -> Process:
        self._mark_down(worker)  # The previous process's EOF may not have been read yet.
        host, port = self._listen
        # Each worker needs its own port. SO_REUSEPORT distributes by address, which is the same for
        # all datagrams between two peers.
        with listen_udp(host, port + worker.number) as udp:
            ours, theirs = WorkerChannel.pair()
            with theirs:
                try:
                    process = self._start(worker.number, theirs, udp)
                except BaseException:
                    ours.close()
                    raise
            worker.port = udp.getsockname()[1]
        worker.channel = WorkerChannel(ours)
        worker.last_seen_at = clock.now()
        worker.mac_table = {}
        self._loop.add_reader(ours.fileno(), self._readable, worker)
        return process

    async def _stop_worker(self, worker: _WorkerState) -> None:
        if not worker.is_ready:
            worker.process.kill()  # It would notice the closed channel only after starting up.
        # A worker exits when its channel is closed.
        await worker.process.stop(partial(self._close_channel, worker))

    def _close_channel(self, worker: _WorkerState) -> None:
        if worker.channel is not None:
            self._loop.remove_reader(worker.channel.fileno())
            worker.channel.close()
            worker.channel = None
        worker.is_ready = False

    def _mark_down(self, worker: _WorkerState) -> None:
        self._close_channel(worker)
        self._lanes.worker_down(worker.number, clock.now())

    def _readable(self, worker: _WorkerState) -> None:
        assert worker.channel is not None, "a closed channel is not watched"
        try:
            for call, arguments in worker.channel.read():
                self._dispatch(worker, call, arguments)
        except EOFError:
            self._mark_down(worker)
        self._drain()
        if self._engine.data_path.switch.version != self._version:
            self._schedule_sync(URGENT_SYNC_S)

    def _dispatch(self, worker: _WorkerState, call: str, arguments: tuple[Any, ...]) -> None:
        """Handle one IPC call from a worker; see `meshnet.aio.workers.loop`."""
        engine, now = self._engine, clock.now()
        worker.last_seen_at = now
        if call == "carry":
            self._send_punted(arguments[0], now)
        elif call == "see":
            engine.data_path.switch.learn_locations(arguments[0], now)
        elif call == "silent":
            for peer, since in arguments[0]:
                engine.data_path.transmitter.expect_response_since(peer, since)
        elif call == "won":
            for peer in arguments[0]:
                self._lanes.lane_up(worker.number, peer)
        elif call == "lost":
            for peer in arguments[0]:
                self._lanes.lane_down(worker.number, peer, now)
        elif call == "changing":
            for peer in arguments[0]:
                task = self._loop.create_task(self._resume_after_barrier(worker, peer))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
        elif call == "count":
            worker.counters.update(arguments[0])
            _add_counters(engine.counters, arguments[0])
        elif call == "ready":
            worker.is_ready = True
            self._lanes.worker_up(worker.number, worker.port)
            self.sync()

    async def _resume_after_barrier(self, worker: _WorkerState, peer: PeerName) -> None:
        """Let a worker resume sending to ``peer`` once its frames sent via the node have arrived.

        The node pings the peer after those frames, so the reply acts as a barrier.
        """
        await self._ping(peer)
        self._call(worker, "go_on", peer)

    def sync(self) -> None:
        """Push session keys and MAC table changes to workers; negotiate their keys with peers."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._schedule_sync(SYNC_INTERVAL_S)
        now = clock.now()
        self._kill_hung(now)
        self._lanes.poll(now)
        by_number = {worker.number: worker for worker in self._workers if worker.is_ready}
        agreed, self._lanes.agreed = self._lanes.agreed, []
        ended, self._lanes.closed = self._lanes.closed, []
        for number, peer in ended:
            if number in by_number:
                self._call(by_number[number], "drop_peer", peer)
        for number, keys in agreed:
            if number in by_number:
                self._call(by_number[number], "take_lane", keys)
        switch = self._engine.data_path.switch
        has_changed = switch.version != self._version
        has_empty_table = any(not worker.mac_table for worker in by_number.values())
        if now >= self._next_diff_at and (has_changed or has_empty_table):
            self._version = switch.version
            locations = switch.locations(now)
            for worker in by_number.values():
                self._sync_mac_table(worker, locations)
            took_s = clock.now() - now
            self._next_diff_at = now + took_s / MAX_DIFF_DUTY_CYCLE
        self._drain()

    def _kill_hung(self, now: float) -> None:
        """Kill hung workers so that they restart, unless the node's own loop was stalled."""
        was_stalled, self._synced_at = now - self._synced_at > HEARTBEAT_TIMEOUT_S / 2, now
        for worker in self._workers:
            is_starting = worker.channel is not None and not worker.is_ready
            if was_stalled:
                worker.last_seen_at = now
            elif not is_starting and now - worker.last_seen_at > HEARTBEAT_TIMEOUT_S:
                worker.process.kill()

    def _schedule_sync(self, delay_s: float) -> None:
        until_diff_s = min(SYNC_INTERVAL_S, self._next_diff_at - clock.now())
        at = self._loop.time() + max(delay_s, until_diff_s)
        if self._timer is not None and self._timer.when() > at:
            self._timer.cancel()
            self._timer = None
        if self._timer is None:
            self._timer = self._loop.call_at(at, self.sync)

    def _sync_mac_table(
        self, worker: _WorkerState, locations: dict[bytes, PeerName | None]
    ) -> None:
        known = worker.mac_table
        removed = tuple(known.keys() - locations.keys())
        changed = {mac: at for mac, at in locations.items() if mac not in known or known[mac] != at}
        entries = iter(changed.items())
        while (batch := dict(islice(entries, MAX_MACS_PER_MESSAGE))) or removed:
            self._call(worker, "settle", batch, removed[:MAX_MACS_PER_MESSAGE])
            removed = removed[MAX_MACS_PER_MESSAGE:]
        worker.mac_table = locations

    def _call(self, worker: _WorkerState, call: str, *arguments: Any) -> None:
        if worker.channel is not None and not worker.channel.send(call, *arguments):
            # The worker is not reading, and would continue with stale state.
            worker.process.kill()


def _add_counters(to: Counters, more: Counter[str | DropReason]) -> None:
    for name, count in more.items():
        if isinstance(name, DropReason):
            to.drops[name] += count
        else:
            setattr(to, name, getattr(to, name) + count)
