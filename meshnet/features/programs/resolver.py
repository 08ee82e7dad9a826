"""Resolves the mesh's names for a program, by call or over DNS."""

from __future__ import annotations

import contextlib
import socket
from collections import Counter
from collections.abc import Sequence
from ipaddress import ip_address
from typing import TYPE_CHECKING

from meshnet.aio.tasks import Tasks
from meshnet.features.dns import TTL
from meshnet.features.dns.hostnames import is_loopback_name
from meshnet.features.dns.names import Names
from meshnet.ids import Address

if TYPE_CHECKING:
    from meshnet.features.dns.server.zone import Zone


class Resolver(Names):
    """The names of a program's mesh, and the node's DNS server on top of them."""

    _zone: Zone | None = None

    def resolve(self, name: str) -> list[Address]:
        """Return the addresses of a name, or none if it is unknown or invalid."""
        if is_loopback_name(name):
            return [ip_address("127.0.0.1"), ip_address("::1")]
        with contextlib.suppress(ValueError):
            return self.lookup(name)
        return []

    def serve(self, sockets: Sequence[socket.socket]) -> None:
        """Start to answer DNS queries on loopback sockets. The host's servers get other names."""
        from meshnet.features.dns.server.forwarder import Forwarder
        from meshnet.features.dns.server.listener import Listener
        from meshnet.features.dns.server.lookups import LookupTracker
        from meshnet.features.dns.server.zone import Zone

        self._zone = Zone(self._index, self._domain, TTL.default, Counter())
        listener, tasks = Listener(self._zone, Forwarder(), LookupTracker()), Tasks("dns")
        listener.allow(["0.0.0.0/0"])
        self._stack.push_async_callback(tasks.cancel_all)
        tasks.spawn(listener.serve(sockets))

    async def _catch_up(self) -> None:
        await super()._catch_up()
        if self._zone is not None:
            self._zone.clear_cache()
