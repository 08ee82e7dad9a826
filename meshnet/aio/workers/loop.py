"""A worker's event loop: plain epoll over a device queue, a UDP socket and the IPC channel."""

from __future__ import annotations

import select
from collections import Counter
from itertools import islice
from typing import Any

from meshnet.aio import clock
from meshnet.aio.driver.offload_io import OffloadIO
from meshnet.aio.net.udp import UdpSocket
from meshnet.aio.workers.ipc import MAX_MACS_PER_MESSAGE, WorkerChannel
from meshnet.core.workers.worker import Worker
from meshnet.errors import DropReason
from meshnet.ids import PeerName
from meshnet.ports import OffloadPort

# Bursts per iteration, as in the node's driver, so that other work is not starved.
_MAX_BURSTS = 16
# The interval for checking for exhausted lanes, and for reporting counters to the node.
REPORT_INTERVAL_S = 1.0
# This many jumbo frames fit in `MAX_MESSAGE_BYTES`.
_MAX_FRAMES_PER_MESSAGE = 28


def run_worker(
    peer: PeerName, overlay_mtu: int, port: OffloadPort, udp: UdpSocket, channel: WorkerChannel
) -> None:
    """Forward frames for ``peer`` until the node closes the IPC channel. Raises TapError."""
    worker = Worker(peer, overlay_mtu, clock.now())
    frame_io = OffloadIO(worker, port, udp)
    receive = worker.data_path.rx_flows.receive
    poll = select.epoll()
    with poll:
        for source in (port, udp, channel):
            poll.register(source.fileno(), select.EPOLLIN)
        channel.send("ready")
        reported, report_at = _snapshot_counters(worker), clock.now() + REPORT_INTERVAL_S
        while True:
            deadline = min(worker.next_deadline() or report_at, report_at)
            wait_s = 0.0 if udp.buffered else max(0.0, deadline - clock.now())
            ready = {fd for fd, _ in poll.poll(wait_s)}
            if udp.fileno() in ready or udp.buffered:
                for _ in range(_MAX_BURSTS):
                    if (read := udp.receive()) is None:
                        break
                    now = clock.now()
                    if now >= udp.queue.check_at:
                        udp.queue.limit_delay(now)
                    if (frames := receive(read, now)) is not None:
                        frame_io.deliver(frames)
                        continue
                    worker.finish_burst(now)
                    _flush(worker, frame_io, udp)
            if ready & {udp.fileno(), port.fileno()}:
                # The host often replies while a frame is being written to it.
                frame_io.read()
                _flush(worker, frame_io, udp)
            if channel.fileno() in ready:
                try:
                    for call, arguments in channel.read():
                        _dispatch(worker, call, arguments)
                except EOFError:
                    return
            now = clock.now()
            if now >= deadline:
                worker.handle_timer(now)
            _flush(worker, frame_io, udp)
            _notify_node(worker, channel, now)
            if now >= report_at:
                report_at = now + REPORT_INTERVAL_S
                udp.count_overflow(worker.data_path)
                counters = _snapshot_counters(worker)
                # Send even an empty delta, as it doubles as a heartbeat.
                if channel.send("count", counters - reported):
                    reported = counters


def _dispatch(worker: Worker, call: str, arguments: tuple[Any, ...]) -> None:
    if call == "take_lane":
        worker.add_lane(arguments[0], clock.now())
    elif call == "drop_peer":
        worker.drop_peer(arguments[0], clock.now())
    elif call == "go_on":
        worker.resume(arguments[0], clock.now())
    elif call == "settle":
        worker.update_locations(arguments[0], arguments[1], clock.now())


def _flush(worker: Worker, frame_io: OffloadIO, udp: UdpSocket) -> None:
    if datagrams := worker.datagrams_to_send():
        failed = udp.send(datagrams)
        if failed:
            worker.counters.drops[DropReason.UNDERLAY_SEND_FAILED] += failed
    udp.sync(worker.data_path)
    frame_io.deliver(worker.data_path.runs_to_deliver())


def _notify_node(worker: Worker, channel: WorkerChannel, now: float) -> None:
    """Send a worker's slow-path frames and status to the node; a full IPC socket drops frames."""
    for pending, call in (
        (worker.unresponsive, "silent"),
        (worker.lanes_down, "lost"),
        (worker.lanes_up, "won"),
    ):
        if pending and channel.send(call, list(pending)):
            pending.clear()
    frames, worker.punted = iter(worker.punted), []
    while batch := list(islice(frames, _MAX_FRAMES_PER_MESSAGE)):
        if not channel.send("carry", batch):
            worker.counters.drops[DropReason.HOLD_LIMIT] += len(batch)
    # Send this after the frames, because the node must confirm that they have arrived.
    if worker.switching and channel.send("changing", list(worker.switching)):
        worker.switching.clear()
    locations = iter(worker.pop_location_updates(now).items())
    while updates := dict(islice(locations, MAX_MACS_PER_MESSAGE)):
        channel.send("see", updates)


def _snapshot_counters(worker: Worker) -> Counter[str | DropReason]:
    source = worker.counters
    plain = {name: getattr(source, name) for name in source.__match_args__ if name != "drops"}
    counters: Counter[str | DropReason] = Counter(source.drops)
    counters.update(plain)
    return counters
