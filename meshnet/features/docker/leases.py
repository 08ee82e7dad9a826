"""Tracks and releases the addresses that are allocated on behalf of Docker.

Docker's requests name no container, so a lease has a random id and is looked up by address. It
outlives its port, until Docker releases it or `LeaseCollector` finds a missed release.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from ipaddress import ip_interface
from typing import NoReturn

from meshnet._util.backoff import compute_backoff_s
from meshnet.aio import clock
from meshnet.containers.docker_client import API_ERRORS
from meshnet.containers.veth import remove_port
from meshnet.features.attach import Ports
from meshnet.features.docker import DRIVER
from meshnet.features.docker.networks import create_docker_api
from meshnet.features.ipam import (
    DOCKER_PREFIX,
    Addresses,
    RecordId,
    to_attachment_id,
)
from meshnet.ids import Address

# Longer than a busy dockerd takes from requesting an address to recording the endpoint.
_ENDPOINT_GRACE_S = 30.0
_POLL_INTERVAL_S = 3.0
_MAX_BACKOFF_S = 300.0


def generate_lease_id() -> RecordId:
    return RecordId(DOCKER_PREFIX + os.urandom(6).hex())


def find_lease_id(address: Address, addresses: Addresses) -> RecordId | None:
    """Return the id of the Docker lease on ``address``, or None."""
    id_ = addresses.user_of(addresses.twins.original(address))
    if id_ is None or not id_.startswith(DOCKER_PREFIX):
        return None
    return RecordId(id_)


def find_lease_ports(id_: RecordId, ports: Ports) -> list[str]:
    return ports.find_names(to_attachment_id(id_))


def is_lease_running(id_: RecordId, ports: Ports) -> bool:
    """Return True if a running container has the lease.

    When a container exits, Docker returns its veth to the host and sets it down.
    """
    return any(port.link.has_carrier for port in ports.list_ports(to_attachment_id(id_)))


def find_stale_leases(ports: Ports, addresses: Addresses, started_at: float) -> set[RecordId]:
    """Return the ids of the leases without a running container that are not newly granted.

    The container of such a lease has exited, or is slow to start. A lease from before
    ``started_at`` is never new, because a request to another process granted it.
    """
    before = max(started_at, clock.now() - _ENDPOINT_GRACE_S)
    old = {RecordId(use.id) for use in addresses.uses if use.since < before}
    return {i for i in old if i.startswith(DOCKER_PREFIX) and not is_lease_running(i, ports)}


def is_lease_abandoned(
    id_: RecordId, ports: Ports, addresses: Addresses, started_at: float
) -> bool:
    """Return True if a lease without a running container is not that of a starting one."""
    before = started_at
    if not find_lease_ports(id_, ports):
        before = max(started_at, clock.now() - _ENDPOINT_GRACE_S)
    return any(use.id == id_ and use.since < before for use in addresses.uses)


async def release_lease(id_: RecordId, ports: Ports, addresses: Addresses) -> None:
    """Delete a Docker IP lease's veth pairs and release its address. Raises OSError on failure."""
    names = find_lease_ports(id_, ports)
    for name in names:
        await asyncio.to_thread(remove_port, name)
    await ports.sync(names)
    await addresses.release(id_)


class LeaseCollector:
    """Compares the leases that have no running container with dockerd's endpoints."""

    def __init__(
        self, ports: Ports, addresses: Addresses, docker_running: asyncio.Event, started_at: float
    ) -> None:
        """``started_at`` is the time at which the node began to serve the plugin socket."""
        self._ports = ports
        self._addresses = addresses
        self._docker_running = docker_running
        self._started_at = started_at
        self._api = create_docker_api()

    async def run(self) -> NoReturn:
        stale: set[RecordId] = set()
        checks, check_at = 0, 0.0
        while True:
            # A lease is briefly stale whenever a container stops. If that is because dockerd is
            # shutting down, a request would activate dockerd again (docker.socket).
            previous, stale = (
                stale,
                find_stale_leases(self._ports, self._addresses, self._started_at),
            )
            if stale != previous:
                checks, check_at = 0, 0.0
            # Docker may keep an endpoint without a carrier for good, so the checks back off.
            if self._docker_running.is_set() and stale & previous and clock.now() >= check_at:
                with contextlib.suppress(*API_ERRORS):  # The next poll retries.
                    await self._collect(stale & previous)
                    backoff_s = compute_backoff_s(
                        checks, min_s=_POLL_INTERVAL_S, max_s=_MAX_BACKOFF_S
                    )
                    checks, check_at = checks + 1, clock.now() + backoff_s
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _collect(self, stale: set[RecordId]) -> None:
        # Unlike the list of containers, a network shows a container that is still starting.
        for listed in await self._api.read("/networks"):
            if listed["IPAM"]["Driver"] != DRIVER:
                continue
            network = await self._api.read(f"/networks/{listed['Id']}") or {}
            for endpoint in (network.get("Containers") or {}).values():
                for text in filter(None, (endpoint["IPv4Address"], endpoint["IPv6Address"])):
                    id_ = find_lease_id(ip_interface(text).ip, self._addresses)
                    if id_ is not None:
                        stale.discard(id_)
        for id_ in stale & find_stale_leases(self._ports, self._addresses, self._started_at):
            await release_lease(id_, self._ports, self._addresses)
