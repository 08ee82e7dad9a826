"""Adds the failed attempts that packet samples reveal to the live view's record."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Container
from ipaddress import ip_address

from meshnet.aio import clock
from meshnet.aio.tasks import iter_cooperatively
from meshnet.feature import Node
from meshnet.features.endpoints import endpoints_of
from meshnet.features.view.failure_log import UNANSWERED, Failure, FailureLog
from meshnet.features.view.flow_meter import OUTSIDE
from meshnet.features.view.packets.detector import Attempt
from meshnet.features.view.packets.segment import Segment
from meshnet.ids import Address

# Limits the cost of a port scan, whose every attempt is a different failure.
_MAX_PER_CLIENT = 8
_LOCAL_ADDRESSES_TTL_S = 1.0


class AttemptReporter:
    """Selects the failed attempts that this host can judge and that concern an application."""

    def __init__(self, node: Node, log: FailureLog) -> None:
        self._node = node
        self._log = log
        self._local: Container[Address] = ()
        self._local_at = -math.inf

    async def report(self, failures: Counter[tuple[str, Attempt]], segment: Segment) -> None:
        """Add a batch of failures, but only the most frequent ones of each client."""
        per_client: Counter[bytes] = Counter()
        async for (outcome, attempt), count in iter_cooperatively(failures.most_common()):
            per_client[attempt.client] += 1
            if per_client[attempt.client] > _MAX_PER_CLIENT:
                continue
            if client := self._name_client(outcome, attempt, segment):
                server = str(ip_address(attempt.server))
                failure = Failure(outcome, attempt.protocol, client, server, attempt.port)
                self._log.add(failure, count, clock.now())

    def is_same_server(self, one: bytes, other: bytes) -> bool:
        """Return True if two addresses belong to one endpoint, or to backends of one service."""
        return not self._identify(one).isdisjoint(self._identify(other))

    def _identify(self, address: bytes) -> set[object]:
        endpoints = self._node.shared(endpoints_of).running
        found: set[object] = set()
        for host, entry in endpoints.find_users(ip_address(address)) if endpoints else ():
            found |= {(host, entry.id), *(each.service for each in entry.memberships)}
        return found

    def _name_client(self, outcome: str, attempt: Attempt, segment: Segment) -> str:
        """Return the client of a failed attempt, or "" if the attempt is not to be reported."""
        client, server = ip_address(attempt.client), ip_address(attempt.server)
        if attempt.client in segment.own_addresses:
            # Health checks go to local containers, and the route pinner solicits unused addresses.
            is_remote = attempt.port or self._node.mesh.is_used_elsewhere(server)
            return str(client) if is_remote and not self._is_local(server) else ""
        if attempt.client_mac == segment.own_mac and not segment.is_on_link(attempt.client):
            return OUTSIDE
        # Another host's request may have been flooded here, unlike its response.
        return "" if outcome == UNANSWERED and not self._is_local(client) else str(client)

    def _is_local(self, address: Address) -> bool:
        mesh, now = self._node.mesh, clock.now()
        if now - self._local_at > _LOCAL_ADDRESSES_TTL_S:
            self._local, self._local_at = mesh.local_addresses(), now
        if address in self._local:
            return True
        # After a restart of the node, its containers may send no ARP or ND broadcast for long.
        endpoints = self._node.shared(endpoints_of).running
        return endpoints is not None and any(
            host == mesh.name for host, _ in endpoints.find_users(address)
        )
