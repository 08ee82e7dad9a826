"""Tracks and releases the addresses that are allocated on behalf of Docker.

Docker's requests name no container, so a lease has a random id and is looked up by address. It
outlives its port, until Docker releases it or `lease_collector` finds a missed release.
"""

from __future__ import annotations

import asyncio
import os

from meshnet.aio import clock
from meshnet.containers.veth import remove_port
from meshnet.features.attach import Ports
from meshnet.features.ipam import DOCKER_PREFIX, PORT_ID_PREFIX, Addresses
from meshnet.ids import Address

# Longer than a busy dockerd takes from requesting an address to recording the endpoint.
_ENDPOINT_GRACE_S = 30.0


def generate_lease_id() -> str:
    return DOCKER_PREFIX + os.urandom(6).hex()


def find_lease_id(address: Address, addresses: Addresses) -> str | None:
    """Return the id of the Docker lease on ``address``, or None."""
    id_ = addresses.user_of(addresses.twins.original(address))
    return id_ if id_ is not None and id_.startswith(DOCKER_PREFIX) else None


def find_lease_ports(id_: str, ports: Ports) -> list[str]:
    return ports.find_names(id_.removeprefix(PORT_ID_PREFIX))


def is_lease_running(id_: str, ports: Ports) -> bool:
    """Return True if a running container has the lease.

    When a container exits, Docker returns its veth to the host and sets it down.
    """
    return any(ports.attached[name].link.has_carrier for name in find_lease_ports(id_, ports))


def find_stale_leases(ports: Ports, started_at: float) -> set[str]:
    """Return the ids of the leases without a running container that are not newly granted.

    The container of such a lease has exited, or is slow to start. A lease from before
    ``started_at`` is never new, because a request to another process granted it.
    """
    before = max(started_at, clock.now() - _ENDPOINT_GRACE_S)
    old = {use.id for use in ports.service.addresses.uses if use.since < before}
    return {i for i in old if i.startswith(DOCKER_PREFIX) and not is_lease_running(i, ports)}


def is_lease_abandoned(id_: str, ports: Ports, started_at: float) -> bool:
    """Return True if a lease without a running container is not that of a starting one."""
    before = started_at
    if not find_lease_ports(id_, ports):
        before = max(started_at, clock.now() - _ENDPOINT_GRACE_S)
    return any(use.id == id_ and use.since < before for use in ports.service.addresses.uses)


async def release_lease(id_: str, ports: Ports) -> None:
    """Delete a Docker IP lease's veth pairs and release its address. Raises OSError on failure."""
    names = find_lease_ports(id_, ports)
    for name in names:
        await asyncio.to_thread(remove_port, name)
    await ports.sync(names)
    await ports.service.addresses.release(id_)
