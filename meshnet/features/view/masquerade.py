"""Finds the clients behind the host's own address on its subnet routes, by means of conntrack.

A Docker container reaches a route through its runtime's bridge, and a machine of another site
through the host's LAN. The host masquerades both before their packets are sampled.
"""

from __future__ import annotations

import contextlib
import math

from meshnet.aio import clock
from meshnet.feature import Node
from meshnet.features.endpoints import endpoints_of
from meshnet.features.view.series import STEP_S
lazy from meshnet.linux.firewall.conntrack import Direction, find_entry

# A look-up takes 0.1 ms on the event loop. Further connections count as the host's own.
_MAX_LOOKUPS_PER_STEP = 500


class MasqueradeResolver:
    """Maps a connection to its original client. It forgets after a step, as ports are reused."""

    def __init__(self, node: Node) -> None:
        self._endpoints = node.shared(endpoints_of)
        self._clients: dict[tuple[object, ...], bytes] = {}
        self._containers: dict[bytes, bytes] = {}
        self._expires_at = -math.inf

    def find_client(self, protocol: int, reply: tuple[bytes, int, bytes, int]) -> bytes:
        """Return the client that receives ``reply``, by its overlay address if it has one, or b"".

        ``reply`` has the server's address and port, and then the host's or the client's own.
        """
        if clock.now() >= self._expires_at:
            self._clients, self._containers = {}, self._map_containers()
            self._expires_at = clock.now() + STEP_S
        if container := self._containers.get(reply[2]):
            return container
        key = protocol, reply
        if key not in self._clients and len(self._clients) < _MAX_LOOKUPS_PER_STEP:
            self._clients[key] = b""
            with contextlib.suppress(OSError):  # The flow then counts as the host's own.
                entry = find_entry(protocol, Direction(*reply))
                if entry is not None and entry.flow.reply == reply:
                    client = entry.flow.original.source
                    self._clients[key] = self._containers.get(client, client)
        return self._clients.get(key, b"")

    def _map_containers(self) -> dict[bytes, bytes]:
        """Map the containers' addresses on their runtimes' bridges to their overlay addresses."""
        endpoints = self._endpoints.running
        entries = filter(None, map(endpoints.get, endpoints.ids())) if endpoints else ()
        return {
            local.packed: each.addresses[0].packed
            for each in entries
            if each.addresses
            for local in each.local_addresses
        }
