"""Reads the labels and host-local addresses of a container while Docker is still starting it.

Docker blocks an inspect of the container until its process runs. It answers queries for networks
and for the container list meanwhile, and these reveal everything except the container's aliases.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
from collections.abc import Mapping
from ipaddress import ip_interface
from typing import Any
from urllib.parse import quote

from meshnet._util.backoff import compute_backoff_s
from meshnet.containers.docker_client import API_ERRORS, DockerApi, format_filters, merge_bindings
from meshnet.containers.labels import (
    SHORT_ID_CHARACTERS,
    find_project,
    is_publishable,
    select_labels,
)
from meshnet.features.attach import AttachHooks, Ports, Preview
from meshnet.features.endpoints import Entry
from meshnet.ids import Address
from meshnet.linux import links
from meshnet.linux.firewall.port_mappings import PortMapping
from meshnet.linux.firewall.tables import GATEWAY_BRIDGE

# A starting dockerd answers only after it has started all containers that have a restart policy.
_FIRST_POLL_TIMEOUT_S = 2.0
# Docker connects a container to the gateway bridge within milliseconds of the driver's Join.
_MIN_BACKOFF_S, _MAX_BACKOFF_S = 0.01, 0.1
_TIMEOUT_S = 10.0
_BRIDGE_NAME_OPTION = "com.docker.network.bridge.name"
_DEFAULT_BRIDGE_NAMES = re.compile(r"docker0|br-[0-9a-f]{12}")
_PORT_MAP_OPTION = "com.docker.network.portmap"
_PROTOCOLS = {6: "tcp", 17: "udp", 132: "sctp"}


class ContainerPreviewer:
    """Copies what Docker reveals about one starting container into its endpoint record."""

    def __init__(
        self,
        ports: Ports,
        hooks: AttachHooks,
        api: DockerApi,
        network_id: str,
        port: str,
        endpoint_id: str,
    ) -> None:
        self._ports = ports
        self._hooks = hooks
        self._api = api
        self._network_id = network_id
        self._port = port
        self._endpoint_id = endpoint_id
        self._container: Mapping[str, Any] | None = None
        self._network_name = ""
        self._awaited: dict[str, str] = {}
        """The networks on which the container has no address yet, each with its bridge."""
        self._addresses: tuple[Address, ...] = ()

    async def poll_before_start(self) -> None:
        """Poll once. If Docker is too slow, assume that the container may be on any bridge."""
        try:
            async with asyncio.timeout(_FIRST_POLL_TIMEOUT_S):
                await self._poll()
        except TimeoutError:
            names = (link.name for link in await asyncio.to_thread(links.list_links))
            if (entry := self._get_undescribed()) is not None:
                bridges = tuple(filter(_DEFAULT_BRIDGE_NAMES.fullmatch, names))
                self._ports.set_preview(entry.id, Preview(bridges=bridges))
        except API_ERRORS:
            pass  # The container stays undescribed, and `docker-unread` gives the reason.

    async def poll_until_admitted(self, request_slots: asyncio.Semaphore) -> None:
        """Let the container pass the firewall before its process sends a packet."""
        with contextlib.suppress(*API_ERRORS):  # Its description admits it too.
            async with asyncio.timeout(_TIMEOUT_S):
                for retries in itertools.count():
                    await asyncio.sleep(
                        compute_backoff_s(retries, min_s=_MIN_BACKOFF_S, max_s=_MAX_BACKOFF_S)
                    )
                    async with request_slots:
                        if await self._poll():
                            return

    async def _poll(self) -> bool:
        """Update the record; return True if no address is left to wait for.

        Raises one of `API_ERRORS`.
        """
        if self._get_undescribed() is None:
            return True
        if (container := self._container or await self._find_container()) is None:
            return False
        for network in list(self._awaited):
            members = (await self._read_network(network)).get("Containers") or {}
            if addresses := list_member_addresses(members.get(container["Id"]) or {}):
                self._addresses += addresses
                del self._awaited[network]
        if (entry := self._get_undescribed()) is None:
            return True
        labels = container.get("Labels") or {}
        await self._ports.update_record(
            entry.replaced(
                labels=select_labels(labels, self._hooks.label_keys),
                project=find_project(labels),
                network=self._network_name if is_publishable(self._network_name) else "",
                local_addresses=self._addresses,
            )
        )
        self._ports.set_preview(entry.id, Preview(True, tuple(self._awaited.values())))
        return not self._awaited

    def _get_undescribed(self) -> Entry | None:
        port = self._ports.find_port(self._port)
        if port is None or not self._ports.is_undescribed(port.attachment.id):
            return None
        return self._ports.get_entry(port.attachment.id)

    async def _find_container(self) -> Mapping[str, Any] | None:
        """Identify the container by its endpoint's name, and note the bridges that it will join."""
        own = await self._read_network(self._network_id)
        members = (own.get("Containers") or {}).values()
        name = next((m["Name"] for m in members if m["EndpointID"] == self._endpoint_id), "")
        query = format_filters(name=[f"^/{name}$"])
        listed: list[Mapping[str, Any]] = []
        if name:
            listed = await self._api.read(f"/containers/json?all=1&{query}") or []
        container = next((each for each in listed if f"/{name}" in each["Names"]), None)
        if container is None:
            return None
        names = ((container.get("NetworkSettings") or {}).get("Networks") or {}).keys()
        others = [await self._read_network(each) for each in names - {own["Name"]}]
        bridged = [each for each in others if each.get("Driver") == "bridge"]
        self._awaited = {each["Id"]: _get_bridge_name(each) for each in bridged}
        # Docker takes the container off the gateway bridge again once another network provides a
        # gateway, and may then give that address to the next container.
        has_gateway = not all(each.get("Internal") for each in bridged)
        if not has_gateway and not all(each.get("Internal") for each in (own, *others)):
            self._awaited[GATEWAY_BRIDGE] = GATEWAY_BRIDGE
        self._container, self._network_name = container, own["Name"]
        return self._container

    async def _read_network(self, network: str) -> Mapping[str, Any]:
        return await self._api.read(f"/networks/{quote(network, safe='')}") or {}


def list_requested_ports(options: Mapping[str, Any]) -> tuple[PortMapping, ...]:
    """Return the published ports in the options of a Join, except those that Docker chooses."""
    return merge_bindings(
        (_PROTOCOLS[each["Proto"]], each.get("HostIP") or "", each["HostPort"], each["Port"])
        for each in options.get(_PORT_MAP_OPTION) or ()
        if each["HostPort"] and each.get("HostPortEnd") in (None, 0, each["HostPort"])
    )


def list_member_addresses(member: Mapping[str, Any]) -> tuple[Address, ...]:
    """Return the addresses of a container in a Docker network's inspect document."""
    texts = (member.get(key) for key in ("IPv4Address", "IPv6Address"))
    return tuple(ip_interface(text).ip for text in texts if text)


def _get_bridge_name(network: Mapping[str, Any]) -> str:
    options = network.get("Options") or {}
    return options.get(_BRIDGE_NAME_OPTION) or f"br-{network['Id'][:SHORT_ID_CHARACTERS]}"
