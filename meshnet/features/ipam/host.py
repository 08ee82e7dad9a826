"""Manages the host's own overlay addresses: static ones, and one allocated by IPAM."""

from __future__ import annotations

import asyncio
import contextlib
import shlex
from collections.abc import Iterator, Sequence
from ipaddress import ip_interface
from typing import NoReturn

from meshnet.aio import clock
from meshnet.errors import ConfigError, MeshError
from meshnet.feature import Node
from meshnet.features.ipam import (
    DEFAULT_SUBNET,
    HOST,
    PAIRED_RANGES,
    PORT_ID_PREFIX,
    RANGE,
    STATIC,
    UNDERLAY_PREFIX,
)
from meshnet.features.ipam.addresses import Addresses
from meshnet.features.ipam.allocations import Use
from meshnet.features.ipam.ranges import Twins, exclude_dependency_routes, find_overlap
from meshnet.ids import Address, Interface
from meshnet.linux.addresses import given_to
from meshnet.linux.links import has_ipv6
from meshnet.linux.routing.dependencies import Dependency, Role, list_dependencies
from meshnet.linux.routing.local_networks import LocalNetwork, list_local_networks
from meshnet.settings.core import ADDRESS, STATE_DIR
from meshnet.settings.parsing import AUTO
from meshnet.store.pins import MAX_PINS, add_pin_records
from meshnet.troubles import Trouble

# Hosts win every conflict: they cannot give up a configured address or their containers' gateway.
_HOST_AGE_S = 1e9
# More routes than a container host has. The limit matters because reading routes delays frames.
_MAX_ROUTES = 10_000
# Longer than a mesh takes to initialise its range.
_ALLOCATE_TIMEOUT_S = 5.0
# Longer than the Kubernetes add-on defers the initialisation.
_DEFERRED_TIMEOUT_S = 45.0
_RETRY_DELAY_S = 2.0
# One RPC to the owner of the address.
_RESERVE_TIMEOUT_S = 2.0


class HostAddresses:
    """Allocates the host's overlay IP if it needs one, and replaces it after a lost conflict."""

    def __init__(self, node: Node, addresses: Addresses) -> None:
        self._node = node
        self._addresses = addresses
        self._static = _get_static_addresses(node)
        self._allocated: tuple[Interface, ...] = ()
        self._error = ""
        """The reason why the host has no address, or empty."""
        self._is_misconfigured = False
        self._lacks_ipv6 = False
        self._reconciled = asyncio.Event()
        is_gateway = bool(addresses.lookup(HOST) and addresses.ids(PORT_ID_PREFIX))
        self.needs_address = AUTO in node.settings[ADDRESS] or is_gateway
        """True if `reconcile` should allocate an address to the host."""

    @property
    def all(self) -> tuple[Interface, ...]:
        """The host's current overlay addresses, static and allocated."""
        return self._static + self._allocated

    async def run(self) -> NoReturn:
        while True:
            changed = self._addresses.news
            is_deferred = self._addresses.defers_initialisation and not self._addresses.ranges
            await self.reconcile(_DEFERRED_TIMEOUT_S if is_deferred else _ALLOCATE_TIMEOUT_S)
            await (asyncio.sleep(_RETRY_DELAY_S) if self._error else changed.wait())

    async def reconcile(self, timeout_s: float) -> None:
        """Sync the host's overlay IP addresses with IPAM. A failure raises a health warning."""
        try:
            await self._release_stale()
            self._configure_device()
            has_address = any(each in self._addresses.range for each in self._allocated)
            if self.needs_address and not has_address:
                await self._allocate(timeout_s)
                self._configure_device()
        except (MeshError, OSError) as error:
            self._error = str(error) if timeout_s else ""
            self._is_misconfigured = isinstance(error, ConfigError)
        else:
            self._error, self._is_misconfigured = "", False
        self._reconciled.set()

    async def require_address(self, timeout_s: float) -> None:
        """Allocate an address to the host as `reconcile` does, and keep one from now on."""
        self.needs_address = True
        await self.reconcile(timeout_s)

    async def wait_assigned(self) -> str:
        """Wait until the host has the address it needs. Return "", or why waiting cannot help."""
        while self.needs_address and not self._allocated:
            if self._is_misconfigured:
                return "this host has no overlay address"
            self._reconciled.clear()
            await self._reconciled.wait()
        return ""

    def troubles(self) -> Iterator[Trouble]:
        if self._error:
            yield Trouble("no-host-address", f"cannot allocate a host address: {self._error}")
        if self._lacks_ipv6:
            interface = self._node.mesh.interface
            text = (
                f"this host's containers cannot use {self._addresses.ipv6_range}, "
                f"as IPv6 is disabled on {interface}"
            )
            advice = "Enable it, also in the host's boot configuration, and restart the node."
            sysctls = (f"net/ipv6/conf/{name}/disable_ipv6=0" for name in ("default", interface))
            yield Trouble(
                "ipv6-disabled", text, advice=advice, command=shlex.join(["sysctl", "-w", *sysctls])
            )

    async def _release_stale(self) -> None:
        addresses = self._addresses
        for address in set(addresses.lookup(STATIC)) - {each.ip for each in self._static}:
            await addresses.release(STATIC, address)
        for address in addresses.lookup(HOST):
            is_outside_range = addresses.ranges and addresses.range_with(address) is None
            if not self.needs_address or is_outside_range or addresses.is_stray(address):
                await addresses.release(HOST, address)

    async def _allocate(self, timeout_s: float) -> None:
        range_ = await self._addresses.known_range(timeout_s=timeout_s)
        is_explicit = range_ == self._node.settings[RANGE]
        dependencies = await find_dependencies()
        networks = exclude_dependency_routes(await find_local_networks(self._node), dependencies)
        if not is_explicit and (taken := find_overlap(range_, networks)):
            raise ConfigError(
                f"{taken}, which overlaps the mesh's range {range_}: change the mesh's range, or "
                f"accept the overlap with --ipalloc-range {range_}"
            )
        if not any(each.ip in range_ for each in self._static):
            await self._reserve_dependencies(
                [d for d in dependencies if d.address in range_][:MAX_PINS]
            )
        subnet = self._node.settings[DEFAULT_SUBNET] or range_
        await self._addresses.allocate(HOST, subnet, timeout_s=timeout_s)

    async def _reserve_dependencies(self, inside: Sequence[Dependency]) -> None:
        """Keep IPAM from allocating the addresses in its range that the host uses on the underlay.

        The host has no route into the range yet, so none of them is an overlay endpoint to it. The
        record tells the node to pin a DNS server's route even if an endpoint has that address.
        """
        if resolvers := {each.address: each.role for each in inside if each.role == Role.RESOLVER}:
            add_pin_records(self._node.settings[STATE_DIR], resolvers)
        await asyncio.gather(*(self._reserve(each.address) for each in inside))

    async def _reserve(self, address: Address) -> None:
        # The node reports a pinned address that an endpoint uses, now or later.
        with contextlib.suppress(MeshError, TimeoutError):
            id_ = f"{UNDERLAY_PREFIX}{address}"
            await self._addresses.claim(id_, address, timeout_s=_RESERVE_TIMEOUT_S)

    def _configure_device(self) -> None:
        desired: list[Interface] = []
        for address in self._addresses.lookup(HOST):
            if (range_ := self._addresses.range_with(address)) is not None:
                desired.append(ip_interface((address, range_.prefixlen)))
                paired = [self._addresses.twin_of(address)]
                # Hosts without --ipalloc-ipv6-range reach only the unique local address.
                if range_ in PAIRED_RANGES:
                    paired.append(Twins(self._node.mesh.config.network).of(address))
                if any(paired) and has_ipv6(self._node.mesh.interface):
                    desired += dict.fromkeys(filter(None, paired))
        interface, needs_ipv6 = self._node.mesh.interface, self._addresses.ipv6_range is not None
        self._lacks_ipv6 = needs_ipv6 and bool(interface) and not has_ipv6(interface)
        if tuple(desired) != self._allocated:
            self._node.take_addresses(desired)
            self._allocated = tuple(desired)


def find_host_allocations(node: Node) -> list[Use]:
    """Return the host's static addresses, and those that an earlier run left on its device."""
    since, static = clock.now() - _HOST_AGE_S, _get_static_addresses(node)
    inherited = [each for each in given_to(node.mesh.interface) if each not in static]
    groups = (HOST, inherited), (STATIC, static)
    return [Use(id_, each.ip, since) for id_, group in groups for each in group]


async def find_local_networks(node: Node) -> list[LocalNetwork]:
    """Return the networks that the host reaches outside the mesh. Raises OSError on failure."""
    return await asyncio.to_thread(list_local_networks, _MAX_ROUTES, node.mesh.interface)


async def find_dependencies() -> list[Dependency]:
    """Return the addresses that the host depends on outside the mesh. Raises OSError on failure."""
    return await asyncio.to_thread(list_dependencies, _MAX_ROUTES)


def _get_static_addresses(node: Node) -> tuple[Interface, ...]:
    return tuple(each for each in node.settings[ADDRESS] if each != AUTO)
