"""A minimal client for the Docker API (also podman's). It uses HTTP/1.0, so a body ends at EOF."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import os
from collections.abc import AsyncIterator, Iterable, Mapping
from datetime import datetime
from http import HTTPStatus
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from urllib.parse import quote

from meshnet.containers.labels import (
    ContainerDescription,
    describe_container,
    find_user_network,
    map_runtime_addresses,
)
from meshnet.ids import Address
from meshnet.linux.firewall.port_mappings import PortMapping
from meshnet.values import Value

API_ERRORS = (OSError, ValueError, LookupError, TypeError, AttributeError)
"""The exceptions that an unreachable runtime or a malformed response can cause."""

# dockerd responds only after it has started all containers that have a restart policy.
_TIMEOUT_S = 30.0
# Enough for ten thousand containers.
_MAX_BYTES = 32 * 1024 * 1024
_MAX_REASON_CHARACTERS = 400
_WITHOUT_RESULT = (HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED, HTTPStatus.NOT_FOUND)


class NetworkEndpoint(Value):
    """A container's endpoint on one of its runtime's networks. ``id`` is empty while it is down."""

    network: str
    id: str
    addresses: tuple[Address, ...]
    aliases: tuple[str, ...]
    dns_names: tuple[str, ...]
    """All of its names on the network, including the host name. Docker 25 has added them."""
    links: tuple[str, ...]


class Container(Value):
    """The result of an inspect. Unlike ``description``, ``labels`` has all of its labels."""

    id: str
    name: str
    description: ContainerDescription
    labels: Mapping[str, str]
    endpoints: tuple[NetworkEndpoint, ...]
    user_network: str
    networks_by_address: Mapping[Address, str]
    published: tuple[PortMapping, ...]
    is_starting: bool
    is_running: bool
    started_at: float
    """The Unix time of its last start, or infinity if that is unknown."""
    document: Mapping[str, Any]
    """The inspect document, from which `RunStates` parses the fields that only it needs."""


class ContainerEvent(Value):
    """An event of a container. Only Docker's events name the new ``health`` or the ``network``."""

    container: str
    action: str
    health: str
    network: str
    attributes: Mapping[str, str]


class DockerApi(Value):
    """A client for the Docker API on the Unix socket at ``path``."""

    path: str

    @classmethod
    def from_env(cls, variable: str, default_path: str) -> DockerApi:
        """Create a Docker API client for the ``unix://`` URL in ``variable``, or the default."""
        host = os.environ.get(variable, "")
        return cls(host.removeprefix("unix://") if host.startswith("unix://") else default_path)

    def has_socket(self) -> bool:
        """Return True if the socket exists, without activating the runtime."""
        return Path(self.path).exists()

    async def read(self, target: str) -> Any:
        """GET JSON from the Docker API; return None for a 404. Raises OSError or ValueError."""
        return await self._call("GET", target, None, _TIMEOUT_S)

    async def inspect(self, container: str) -> Container | None:
        """Describe the container with this id or name, if any. Raises one of `API_ERRORS`."""
        document = await self.read(f"/containers/{quote(container, safe='')}/json")
        return None if document is None else parse_container(document)

    async def write(
        self, method: str, target: str, body: object = None, *, timeout_s: float = _TIMEOUT_S
    ) -> None:
        """Send a request that changes an object, if that exists. Raises OSError or ValueError."""
        await self._call(method, target, body, timeout_s)

    @contextlib.asynccontextmanager
    async def events(
        self, since: int | None = None, /, **filters: list[str]
    ) -> AsyncIterator[AsyncIterator[Any]]:
        """Stream Docker API events until the daemon exits. Raises OSError or ValueError.

        With the Unix time ``since``, podman lists past events instead.
        """
        target = f"/events?{format_filters(**filters)}"
        target += "" if since is None else f"&since={since}&stream=false"
        async with self._request("GET", target, None, _TIMEOUT_S) as (status, reader):
            if status != HTTPStatus.OK:
                raise ValueError(f"the API has no event stream (HTTP status {status})")
            yield (json.loads(line) async for line in reader)

    async def _call(self, method: str, target: str, body: object, timeout_s: float) -> Any:
        content = bytearray()
        async with (
            self._request(method, target, body, timeout_s) as (status, reader),
            asyncio.timeout(_TIMEOUT_S),
        ):
            while chunk := await reader.read(_MAX_BYTES):
                content += chunk
                if len(content) > _MAX_BYTES:
                    raise ValueError(f"the response exceeds {_MAX_BYTES} bytes")
        if status == HTTPStatus.OK:
            return json.loads(content) if method == "GET" else None
        if status in _WITHOUT_RESULT:
            return None
        reason = f"unexpected HTTP status {status}"
        with contextlib.suppress(*API_ERRORS):
            reason = " ".join(json.loads(content)["message"].split())[:_MAX_REASON_CHARACTERS]
        raise ValueError(reason)

    @contextlib.asynccontextmanager
    async def _request(
        self, method: str, target: str, body: object, timeout_s: float
    ) -> AsyncIterator[tuple[int, asyncio.StreamReader]]:
        content = b"" if body is None else json.dumps(body).encode()
        head = f"{method} {target} HTTP/1.0\r\nHost: docker\r\n"
        if method != "GET":
            head += f"Content-Type: application/json\r\nContent-Length: {len(content)}\r\n"
        reader, writer = await asyncio.open_unix_connection(self.path, limit=_MAX_BYTES)
        with contextlib.closing(writer):
            writer.write(f"{head}\r\n".encode() + content)
            try:
                async with asyncio.timeout(timeout_s):
                    status = int((await reader.readuntil(b"\r\n\r\n")).partition(b" ")[2][:3])
            except EOFError, ValueError, asyncio.LimitOverrunError:
                raise ValueError("the response is not valid HTTP") from None
            yield status, reader


def parse_container(document: Mapping[str, Any]) -> Container:
    """Parse a container's inspect document. Raises one of `API_ERRORS` if it is malformed."""
    state, started_at = document.get("State") or {}, math.inf
    with contextlib.suppress(ValueError):
        started_at = datetime.fromisoformat(state.get("StartedAt") or "").timestamp()
    return Container(
        document["Id"],
        document["Name"].lstrip("/"),
        describe_container(document),
        document["Config"].get("Labels") or {},
        parse_endpoints(document),
        find_user_network(document),
        map_runtime_addresses(document),
        _list_published_ports(document),
        state.get("Status") in ("created", "initialized"),
        bool(state.get("Running")),
        started_at,
        document,
    )


def parse_endpoints(document: Mapping[str, Any]) -> tuple[NetworkEndpoint, ...]:
    """Return the endpoints in a container's inspect document, or in its row of a listing."""
    return tuple(
        NetworkEndpoint(
            network,
            each.get("EndpointID") or "",
            tuple(ip_address(each[k]) for k in ("IPAddress", "GlobalIPv6Address") if each.get(k)),
            *(tuple(each.get(key) or ()) for key in ("Aliases", "DNSNames", "Links")),
        )
        for network, each in ((document.get("NetworkSettings") or {}).get("Networks") or {}).items()
    )


def parse_event(event: Mapping[str, Any]) -> ContainerEvent:
    """Parse an item of the event stream. Raises one of `API_ERRORS` if it is malformed."""
    attributes = event["Actor"].get("Attributes") or {}
    action, _, health = event.get("Action", "").partition(": ")
    # The actor of Docker's network events is the network, and that of podman's the container.
    # A container's own events have its labels among their attributes.
    if event.get("Type") != "container" and "container" in attributes:
        network = attributes.get("name", "")
        return ContainerEvent(attributes["container"], action, health, network, attributes)
    return ContainerEvent(event["Actor"]["ID"], action, health, "", attributes)


def _list_published_ports(inspected: Mapping[str, Any]) -> tuple[PortMapping, ...]:
    """Return the published ports in a container's inspect document, merged into ranges."""
    return merge_bindings(
        (protocol, each.get("HostIp") or "", int(each["HostPort"]), int(port))
        for key, own in ((inspected.get("NetworkSettings") or {}).get("Ports") or {}).items()
        for port, _, protocol in [key.partition("/")]
        for each in own or ()
        if each["HostPort"]
    )


def merge_bindings(bindings: Iterable[tuple[Any, str, int, int]]) -> tuple[PortMapping, ...]:
    """Merge bindings of a protocol, a host address, a host port and a port into ranges."""
    merged: list[PortMapping] = []
    for protocol, address, host_port, port in sorted(bindings):
        count = merged[-1].count if merged else 0
        extended = PortMapping(protocol, address, host_port - count, port - count, count)
        if merged and merged[-1] == extended:
            merged[-1] = extended.replaced(count=count + 1)
        else:
            merged.append(PortMapping(protocol, address, host_port, port))
    return tuple(merged)


def format_filters(**filters: list[str]) -> str:
    """Return the query parameter that restricts a Docker API listing to ``filters``."""
    return f"filters={quote(json.dumps(filters))}"
