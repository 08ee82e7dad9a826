"""Lists and removes the Docker networks that use the driver, for `meshnet uninstall`."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any, NamedTuple

from meshnet.containers.docker_client import API_ERRORS, format_filters
from meshnet.errors import ApiError
from meshnet.features.docker import DRIVER
from meshnet.features.docker.network_driver import get_port_name
from meshnet.features.docker.networks import create_docker_api


class MeshNetwork(NamedTuple):
    """A Docker network that uses the driver, and its running containers' names by bridge port."""

    id: str
    name: str
    containers: dict[str, str]


def list_networks() -> list[MeshNetwork]:
    """Return the networks that use the network driver or the IPAM driver. Raises ApiError."""
    return _run(_list_networks(), "list Docker's networks")


def remove_network(network: MeshNetwork) -> None:
    """Disconnect a network's containers, which keep running, and remove it. Raises ApiError."""
    _run(_remove_network(network), f"remove Docker network {network.name}")


def _run[T](calls: Coroutine[Any, Any, T], operation: str) -> T:
    try:
        return asyncio.run(calls)
    except API_ERRORS as error:
        reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
        raise ApiError(f"cannot {operation}: {reason}") from None


async def _list_networks() -> list[MeshNetwork]:
    api, found = create_docker_api(), []
    for listed in await api.read("/networks"):
        if DRIVER in (listed["Driver"], listed["IPAM"]["Driver"]):
            network = await api.read(f"/networks/{listed['Id']}") or {}
            endpoints = (network.get("Containers") or {}).values()
            names = {get_port_name(each["EndpointID"]): each["Name"] for each in endpoints}
            found.append(MeshNetwork(listed["Id"], listed["Name"], names))
    return found


async def _remove_network(network: MeshNetwork) -> None:
    api = create_docker_api()
    # A stopped container is disconnected too, or it would refer to the removed network's id.
    query = format_filters(network=[network.id, network.name])
    for container in await api.read(f"/containers/json?all=1&{query}"):
        body = {"Container": container["Id"], "Force": True}
        # If this matters, the removal fails too, and names the cause.
        with contextlib.suppress(ValueError):
            await api.write("POST", f"/networks/{network.id}/disconnect", body)
    await api.write("DELETE", f"/networks/{network.id}")
