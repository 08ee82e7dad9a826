"""Records the settings of this host's Docker networks, which Docker passes only at creation.

Docker's API has them too, but does not respond while dockerd starts containers at boot. A journal
record is the JSON array ``[id, subnets, is_internal, has_multicast_route, mtu]``.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import IPv4Network
from typing import Any, NamedTuple

from meshnet._util.backoff import compute_backoff_s
from meshnet.aio import clock
from meshnet.aio.shield import wait_shielded
from meshnet.containers.address_spec import MULTICAST_OPTION, parse_multicast_option
from meshnet.containers.docker_client import API_ERRORS, DockerApi
from meshnet.errors import ConfigError, StateError
from meshnet.features.docker import DRIVER
from meshnet.features.docker.options import (
    MTU_OPTION,
    format_options,
    iter_unsupported_ipam,
    iter_unsupported_options,
    parse_mtu,
)
from meshnet.features.docker.standby import is_dockerd_running
from meshnet.ports import StatePort
from meshnet.troubles import Trouble

GENERIC_OPTIONS = "com.docker.network.generic"
"""The key of the user's options within the options of a CreateNetwork request."""
JOURNAL = "docker-networks"
"""The journal that has one record for each of the driver's networks."""

# A container's start waits for this request.
_API_TIMEOUT_S = 2.0
# Otherwise every container that dockerd starts at boot would wait for the timeout in turn.
_RETRY_S = 30.0


class DockerNetwork(NamedTuple):
    """The settings of a Docker network that determine its containers' routes and MTU."""

    subnets: tuple[IPv4Network, ...]
    is_internal: bool
    has_multicast_route: bool
    mtu: int | None = None


def create_docker_api() -> DockerApi:
    """Return a client for the API of this host's dockerd."""
    return DockerApi.from_env("DOCKER_HOST", "/run/docker.sock")


def parse_create_request(request: Mapping[str, Any]) -> DockerNetwork:
    """Parse libnetwork's CreateNetwork request. Raises ConfigError for an invalid option."""
    options = request.get("Options") or {}
    generic = options.get(GENERIC_OPTIONS) or {}
    return DockerNetwork(
        _parse_subnets(pool["Pool"] for pool in request.get("IPv4Data") or ()),
        bool(options.get("com.docker.network.internal")),
        parse_multicast_option(generic),
        parse_mtu(generic, has_ipv6=bool(request.get("IPv6Data"))),
    )


class NetworkStore:
    """A persistent map from network id to settings, checked once against Docker's API."""

    def __init__(self, state: StatePort | None) -> None:
        self._state = state
        self._networks: dict[str, DockerNetwork] | None = None
        self._has_queried_api = False
        self._retry_at = 0.0
        self._lock = asyncio.Lock()
        self._listed: list[Mapping[str, Any]] = []
        """Docker's description of the networks, as of the last query."""
        self.changed = asyncio.Event()
        """Set when a network has been added or removed."""

    async def has_networks(self) -> bool:
        async with self._lock:
            return bool(await self._load())

    async def list_subnets(self) -> list[IPv4Network]:
        """Return the subnets of all recorded networks."""
        async with self._lock:
            return [subnet for each in (await self._load()).values() for subnet in each.subnets]

    async def sync_once(self) -> None:
        """Wait until dockerd runs and responds, and adopt its list of networks."""
        for retries in itertools.count():
            with contextlib.suppress(*API_ERRORS):
                if await asyncio.to_thread(is_dockerd_running):
                    # A starting dockerd responds only after its Join calls, which need the lock.
                    before = self._networks
                    listed = await create_docker_api().read("/networks")
                    async with self._lock:
                        if self._networks is before:
                            await self._adopt(listed)
                            return
            await asyncio.sleep(compute_backoff_s(retries, min_s=0.5, max_s=_RETRY_S))

    def iter_troubles(self, overlay_mtu: int) -> Iterator[Trouble]:
        """Report the existing networks that were created with an option that has no effect."""
        for network in (each for each in self._listed if each["Id"] in (self._networks or ())):
            if ignored := format_options(_iter_ignored_options(network, overlay_mtu)):
                text = f"Docker network {network['Name']} has options without effect: {ignored}"
                advice = "Recreate the network without them."
                yield Trouble("docker-option-ignored", text, about=network["Name"], advice=advice)
            if network.get("Internal"):
                text = (
                    f"Docker network {network['Name']} is not isolated by --internal: other "
                    "networks reach its containers, and their DNS queries are forwarded upstream"
                )
                advice = "Restrict them with a network policy, and recreate it without --internal."
                yield Trouble(
                    "docker-option-ignored",
                    text,
                    about=f"{network['Name']}/internal",
                    advice=advice,
                )

    async def put(self, id_: str, network: DockerNetwork | None) -> None:
        """Record a network, or delete its record if ``network`` is None."""
        async with self._lock:
            others = {key: each for key, each in (await self._load()).items() if key != id_}
            await self._save(others | ({id_: network} if network else {}))

    async def read(self, needed: str) -> Mapping[str, DockerNetwork]:
        """Return the networks by id. ``needed`` is missing only if Docker's API fails too.

        The API supplies the networks that were created before the journal, or lost with it.
        """
        async with self._lock:
            is_due = needed not in await self._load() and clock.now() >= self._retry_at
            if is_due or not self._has_queried_api:
                self._has_queried_api = True
                self._retry_at = clock.now() + _RETRY_S
                with contextlib.suppress(*API_ERRORS):
                    async with asyncio.timeout(_API_TIMEOUT_S):
                        listed = await create_docker_api().read("/networks")
                    await self._adopt(listed)
            return await self._load()

    async def _adopt(self, listed: Iterable[Mapping[str, Any]]) -> None:
        ours = [each for each in listed if each["Driver"] == DRIVER]
        await self._save({each["Id"]: _parse_listed(each) for each in ours})
        self._listed, self._has_queried_api, self._retry_at = ours, True, 0.0

    async def _load(self) -> dict[str, DockerNetwork]:
        if self._networks is None:
            self._networks = await asyncio.to_thread(self._read_journal)
        return self._networks

    async def _save(self, networks: dict[str, DockerNetwork]) -> None:
        if networks != self._networks:
            self._networks = networks
            self.changed.set()
            write = asyncio.to_thread(self._write_journal, networks)
            await wait_shielded(asyncio.create_task(write))

    def _read_journal(self) -> dict[str, DockerNetwork]:
        with contextlib.suppress(StateError, ValueError):  # Docker's API replaces a lost journal.
            records = self._state.journal_of(JOURNAL).records() if self._state else ()
            return {
                id_: DockerNetwork(_parse_subnets(subnets), is_internal, has_route, *later[:1])
                for id_, subnets, is_internal, has_route, *later in map(json.loads, records)
            }
        return {}

    def _write_journal(self, networks: Mapping[str, DockerNetwork]) -> None:
        records = [json.dumps([id_, *each], default=str).encode() for id_, each in networks.items()]
        with contextlib.suppress(StateError):
            if self._state is not None:
                self._state.journal_of(JOURNAL).compact(records)


def _parse_listed(network: Mapping[str, Any]) -> DockerNetwork:
    has_route, mtu, options = True, None, network.get("Options") or {}
    with contextlib.suppress(ConfigError):  # Earlier releases accepted any option.
        has_route = parse_multicast_option(options)
    with contextlib.suppress(ConfigError):
        mtu = parse_mtu(options, has_ipv6=bool(network.get("EnableIPv6")))
    subnets = _parse_subnets(pool["Subnet"] for pool in network["IPAM"]["Config"] or ())
    return DockerNetwork(subnets, bool(network.get("Internal")), has_route, mtu)


def _iter_ignored_options(network: Mapping[str, Any], overlay_mtu: int) -> Iterator[str]:
    options, ipam, mtu = network.get("Options") or {}, network["IPAM"], _parse_listed(network).mtu
    yield from iter_unsupported_options(options, is_28="EnableIPv4" in network)
    if MTU_OPTION in options and (mtu is None or mtu > overlay_mtu):
        yield f"--opt {MTU_OPTION}"
    try:
        parse_multicast_option(options)
    except ConfigError:
        yield f"--opt {MULTICAST_OPTION}"
    for pool in ipam["Config"] or ():
        is_paired = ":" in pool["Subnet"] and bool(_parse_listed(network).subnets)
        yield from iter_unsupported_ipam(
            pool["Subnet"],
            subpool=pool.get("IPRange", "") if is_paired else "",
            gateway=pool.get("Gateway", ""),
            options=ipam.get("Options") or (),
        )


def _parse_subnets(texts: Iterable[str]) -> tuple[IPv4Network, ...]:
    return tuple(IPv4Network(text, strict=False) for text in texts if ":" not in text)
