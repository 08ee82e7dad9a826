"""Releases the addresses and veth pairs whose release by Docker did not reach the node."""

from __future__ import annotations

import asyncio
import contextlib
from ipaddress import ip_interface
from typing import NoReturn

from meshnet.aio import clock
from meshnet.backoff import compute_backoff_s
from meshnet.containers.docker_client import API_ERRORS
from meshnet.errors import StateError
from meshnet.features.attach import Ports
from meshnet.features.docker import DRIVER
from meshnet.features.docker.leases import find_lease_id, find_stale_leases, release_lease
from meshnet.features.docker.networks import create_docker_api

_POLL_INTERVAL_S = 3.0
_MAX_BACKOFF_S = 300.0


class LeaseCollector:
    """Compares the leases that have no running container with dockerd's endpoints."""

    def __init__(self, ports: Ports, docker_running: asyncio.Event, started_at: float) -> None:
        """``started_at`` is the time at which the node began to serve the plugin socket."""
        self._ports = ports
        self._docker_running = docker_running
        self._started_at = started_at
        self._api = create_docker_api()

    async def run(self) -> NoReturn:
        stale: set[str] = set()
        checks, check_at = 0, 0.0
        while True:
            # A lease is briefly stale whenever a container stops. If that is because dockerd is
            # shutting down, a request would activate dockerd again (docker.socket).
            previous, stale = stale, find_stale_leases(self._ports, self._started_at)
            if stale != previous:
                checks, check_at = 0, 0.0
            # Docker may keep an endpoint without a carrier for good, so the checks back off.
            if self._docker_running.is_set() and stale & previous and clock.now() >= check_at:
                with contextlib.suppress(*API_ERRORS, StateError):  # The next poll retries.
                    await self._collect(stale & previous)
                    backoff_s = compute_backoff_s(
                        checks, min_s=_POLL_INTERVAL_S, max_s=_MAX_BACKOFF_S
                    )
                    checks, check_at = checks + 1, clock.now() + backoff_s
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _collect(self, stale: set[str]) -> None:
        # Unlike the list of containers, a network shows a container that is still starting.
        for listed in await self._api.read("/networks"):
            if listed["IPAM"]["Driver"] != DRIVER:
                continue
            network = await self._api.read(f"/networks/{listed['Id']}") or {}
            for endpoint in (network.get("Containers") or {}).values():
                for text in filter(None, (endpoint["IPv4Address"], endpoint["IPv6Address"])):
                    id_ = find_lease_id(ip_interface(text).ip, self._ports.service.addresses)
                    stale.discard(id_ or "")
        for id_ in stale & find_stale_leases(self._ports, self._started_at):
            await release_lease(id_, self._ports)
