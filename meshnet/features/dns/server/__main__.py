"""The DNS server process: serves inherited socket FDs, and syncs with the node's local API."""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from ipaddress import ip_address
from typing import Any, NoReturn

import uvloop

from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.features.dns import DEFAULT_DOMAIN, PORT, WELL_KNOWN_ADDRESS
from meshnet.features.dns.index import NameIndex
from meshnet.features.dns.server.forwarder import Forwarder
from meshnet.features.dns.server.listener import Listener
from meshnet.features.dns.server.local_clients import LocalClients
from meshnet.features.dns.server.lookups import INTERVAL_S, LookupTracker
from meshnet.features.dns.server.zone import Tally, Zone
from meshnet.hostnames import split_labels
from meshnet.ids import join_host_port
from meshnet.linux.resolv_conf import read_resolver

# On a contended core, frames take priority and queries still get about a quarter of it.
_NICE_INCREMENT = 5
# The node's API opens after its features have started.
_RETRY_S = 0.05


class ServerProcess:
    """The DNS server's main loop, which connects the listener, forwarder and local API."""

    def __init__(self, sockets: list[socket.socket]) -> None:
        self._sockets = sockets
        self._counts: Counter[Tally] = Counter()
        self._index = self._next_index = NameIndex()
        """``_next_index`` is filled during a resync, while ``_index`` keeps serving."""
        self._settings: dict[str, Any] = {}
        self._is_ready = asyncio.Event()
        self._forwarder = Forwarder()
        zone = Zone(self._index, DEFAULT_DOMAIN, 0, self._counts)
        self._lookups = LookupTracker(self._find_client)
        self._listener = Listener(zone, self._forwarder, self._lookups)
        self._local_clients = LocalClients(self._update_acl)

    async def run(self) -> None:
        loop = asyncio.get_running_loop()

        def receive(name: str, value: Any) -> None:
            loop.call_soon_threadsafe(self._receive, name, value)

        threading.Thread(target=_watch_changes, args=(receive,), daemon=True).start()
        await asyncio.gather(self._local_clients.run(), self._serve())

    async def _serve(self) -> None:
        # Queries queue in the kernel until the index is loaded, which avoids a false NXDOMAIN.
        await self._is_ready.wait()
        await asyncio.gather(self._listener.serve(self._sockets), self._report_state())

    def _receive(self, name: str, value: Any) -> None:
        """Apply one event from the node's ``/v1/dns/changes`` stream."""
        if name == "anew":
            self._next_index = NameIndex()
        elif name == "settings":
            self._settings = value
            own = [each.getsockname()[:2] for each in self._sockets]
            own.append((str(WELL_KNOWN_ADDRESS), PORT))
            upstreams = [(address, port) for address, port in value["upstreams"]]
            self._forwarder.configure(upstreams, own, value["allowed"])
            # Containers inherit the host's search domains.
            self._lookups.domains = [*map(split_labels, (value["domain"], *read_resolver().search))]
            self._update_acl()
            self._rebuild_zone()
        elif name == "ready":
            self._index = self._next_index
            self._rebuild_zone()
            self._is_ready.set()
        else:
            self._next_index.apply(name, value)
            self._listener.zone.clear_cache()

    def _find_client(self, source: str) -> str:
        address = source and self._index.find_overlay_address(ip_address(source).packed)
        return str(ip_address(address)) if address else ""

    def _update_acl(self) -> None:
        self._listener.allow([*self._settings.get("allowed", ()), *self._local_clients.networks])

    def _rebuild_zone(self) -> None:
        domain, ttl_s = self._settings["domain"], self._settings["ttl_s"]
        self._listener.zone = Zone(self._index, domain, ttl_s, self._counts)

    async def _report_state(self) -> NoReturn:
        reported = None
        while True:
            state, failures = self._build_state(), self._lookups.collect()
            if failures or state != reported:
                body = state | {"failures": [each._asdict() for each in failures]}
                with contextlib.suppress(ApiError):  # The next round resends the full state.
                    await asyncio.to_thread(Client().call, "POST", "/v1/dns/server", body)
                    reported = state
            await asyncio.sleep(INTERVAL_S)

    def _build_state(self) -> dict[str, object]:
        upstreams = self._forwarder.upstreams
        return {
            "pid": os.getpid(),
            "names": len(self._index),
            "questions": {" ".join(tally): count for tally, count in self._counts.items()},
            "upstreams": [join_host_port(*server) for server in upstreams],
            "troubles": [
                {"id": each.id, "text": each.text, "about": each.about, "advice": each.advice}
                for each in upstreams.troubles(time.monotonic())
            ],
        }


def _watch_changes(receive: Callable[[str, Any], None]) -> NoReturn:
    while True:
        with contextlib.suppress(ApiError):
            for event in Client().follow("/v1/dns/changes"):
                receive(event.name, event.value)
        time.sleep(_RETRY_S)


def main() -> None:
    os.nice(_NICE_INCREMENT)
    # Each upstream query needs a socket, and services start with a soft limit of 1,024 files.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    uvloop.run(ServerProcess([socket.socket(fileno=int(fd)) for fd in sys.argv[1:]]).run())


if __name__ == "__main__":
    main()
