"""The enforcer's main loop, which serves the node at a socket until the node closes it."""

from __future__ import annotations

import contextlib
import selectors
import signal
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path

from meshnet.features.policy import Fact
from meshnet.features.policy.enforcer.enforcer import MAINTENANCE_INTERVAL_S, Enforcer
from meshnet.features.policy.enforcer.refusals import RefusalLog
from meshnet.features.policy.enforcer.secondary_ports import POLL_INTERVAL_S, SecondaryPortFinder
from meshnet.features.policy.engine.engine import PolicyEngine
from meshnet.features.policy.messages import (
    CODEC,
    HostExposed,
    Method,
    Request,
    Reset,
    Response,
    SettingsFact,
    Started,
)
from meshnet.linux.firewall.incremental.snapshot import TableSnapshots

_RECEIVE_BYTES = 256 * 1024
# A crash loses the refused flows of this period. The file can have a few megabytes.
_SAVE_INTERVAL_S = 30.0


class Server:
    """Applies the node's facts in whole batches, each of which ends with a request."""

    def __init__(self, node: socket.socket, refusals_path: Path | None) -> None:
        self._node = node
        self._selector = selectors.DefaultSelector()
        self._partial_line = b""
        self._refusals = RefusalLog(refusals_path)
        self._finder = SecondaryPortFinder()
        self._enforcer: Enforcer | None = None
        self._loading: PolicyEngine | None = None
        """The engine that receives the facts after a reset. The previous one stays in force."""
        self._inherited: TableSnapshots | None = None
        """An earlier run's tables, until the first engine is in force."""
        self._had_policies = False
        self._batch: list[Fact] = []
        self._requests: list[Request] = []
        self._sent_status = b""

    def run(self) -> None:
        """Serve the node, and restore the tables whenever another process changes them."""
        self._selector.register(self._node, selectors.EVENT_READ)
        self._selector.register(self._finder, selectors.EVENT_READ)
        self._node.sendall(CODEC.pack(Started()))
        maintain_at = save_at = time.monotonic()
        while True:
            timeout_s = POLL_INTERVAL_S if self._finder.is_polling else MAINTENANCE_INTERVAL_S
            if self._enforcer is not None:
                timeout_s = min(timeout_s, maintain_at - time.monotonic())
            ready = self._selector.select(timeout_s)
            self._finder.read_changes()
            if self._enforcer is not None:
                self._enforcer.restore()
            elif self._inherited is not None:
                self._inherited.restore()
            if any(key.fileobj is self._node for key, _ in ready) and not self._receive():
                return
            if self._enforcer is None:
                continue
            self._respond(self._enforcer)
            if time.monotonic() >= maintain_at:
                self._enforcer.maintain()
                maintain_at = time.monotonic() + MAINTENANCE_INTERVAL_S
            if denials := self._refusals.denials.take():
                self._node.sendall(b"".join(map(CODEC.pack, denials)))
            if time.monotonic() >= save_at:
                self._refusals.save()
                save_at = time.monotonic() + _SAVE_INTERVAL_S

    def save_refusals(self) -> None:
        """Save the refused flows, including those that only the kernel has."""
        if self._enforcer is not None:
            self._refusals.collect(self._enforcer.engine, self._enforcer.writer)
        self._refusals.save()

    def _receive(self) -> bool:
        """Handle the messages that have arrived. Return False if the node has closed the socket."""
        data = self._node.recv(_RECEIVE_BYTES)
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        for line in filter(None, lines):
            match CODEC.parse(line):
                case Reset(peer, settings, had_policies):
                    self._had_policies = had_policies
                    self._loading, self._batch = PolicyEngine(peer, SettingsFact(*settings)), []
                    if self._enforcer is None and self._inherited is None:
                        self._inherit_tables(self._loading)
                case Fact() as fact if self._loading is not None:
                    self._loading.handle_fact(*fact)
                case Fact() as fact:
                    self._batch.append(fact)
                case Request() as request:
                    self._end_batch(request)
        return bool(data)

    def _inherit_tables(self, engine: PolicyEngine) -> None:
        with contextlib.suppress(OSError):  # The first commit reports why nftables is unusable.
            self._inherited = TableSnapshots(each.id for each in engine.compiler.tables)
            self._selector.register(self._inherited, selectors.EVENT_READ)

    def _end_batch(self, request: Request) -> None:
        has_lapsed = self._inherited is not None and self._inherited.has_restored
        if self._inherited is not None:
            self._selector.unregister(self._inherited)
            self._inherited.close()
            self._inherited = None
        if self._loading is not None:
            if self._enforcer is not None:
                self._refusals.collect(self._enforcer.engine, self._enforcer.writer)
                self._selector.unregister(self._enforcer.writer)
                self._enforcer.writer.close()
            self._enforcer = Enforcer(self._loading, self._refusals, self._finder)
            is_table_lost = self._had_policies and not self._enforcer.has_policies
            self._enforcer.has_lapsed = has_lapsed or is_table_lost
            self._loading = None
            self._selector.register(self._enforcer.writer, selectors.EVENT_READ)
        if self._enforcer is not None:  # Otherwise the batch was meant for an earlier process.
            for fact in self._batch:
                self._enforcer.engine.handle_fact(*fact)
            self._requests.append(request)
        self._batch = []

    def _respond(self, enforcer: Enforcer) -> None:
        """Commit once for all the requests that have arrived, and respond to them."""
        methods: dict[Method, Callable[..., object]] = {
            "commit": lambda: enforcer.status,
            "judge": enforcer.judge,
            "list_refusals": enforcer.list_refusals,
            "list_subjects": enforcer.engine.list_subjects,
        }
        if self._requests:
            enforcer.commit()
        status = CODEC.pack(HostExposed()) * enforcer.is_host_exposed + CODEC.pack(enforcer.status)
        if status != self._sent_status:
            self._sent_status = status
            self._node.sendall(status)
        requests, self._requests = self._requests, []
        for id_, method, arguments in requests:
            self._node.sendall(CODEC.pack(Response(id_, methods[method](*arguments))))


def main(fd: str, path: str = "") -> None:
    """Serve the node until it closes the socket or sends SIGTERM."""
    server = Server(socket.socket(fileno=int(fd)), Path(path) if path else None)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        server.run()
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        server.save_refusals()
