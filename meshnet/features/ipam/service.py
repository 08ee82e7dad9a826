"""The node's IPAM service: `Addresses` combined with settings and existing host addresses."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import NoReturn

from meshnet._util.ticks import compute_poll_delay
from meshnet.aio import clock
from meshnet.errors import ConfigError, MeshError
from meshnet.feature import Node
from meshnet.features.ipam import (
    BOOK,
    DEFAULT_RANGES,
    DEFAULT_SUBNET,
    HOST,
    IPV6_RANGE,
    OBSERVED_PREFIX,
    PAIRED_RANGES,
    RANGE,
    STATIC,
    to_record_id,
)
from meshnet.features.ipam.addresses import Addresses
from meshnet.features.ipam.allocations import Use
from meshnet.features.ipam.host import (
    HostAddresses,
    find_dependencies,
    find_host_allocations,
    find_local_networks,
)
from meshnet.features.ipam.persistence import JOURNAL
from meshnet.features.ipam.ranges import choose_range, find_overlap
from meshnet.ids import Address, Network
from meshnet.linux.address_probe import probe_address
from meshnet.linux.attachments import PORT_PREFIX, find_attachments, list_bridge_attachments
from meshnet.linux.bridge import list_foreign_ports
from meshnet.linux.fastpath import fdb
from meshnet.linux.links import Link, list_links
from meshnet.linux.mounts import is_ephemeral
from meshnet.settings.core import STATE_DIR
from meshnet.settings.parsing import AUTO
from meshnet.settings.pod import POD_DIR
from meshnet.store.damage import list_damaged
from meshnet.troubles import Trouble

_log = logging.getLogger("meshnet")
# Between polls, allocating an observed address is unlikely, because the range is large.
_POLL_INTERVAL_S = 2.0
# Prevents a workload that spoofs addresses behind one port from exhausting the range.
MAX_OBSERVED_PER_PORT = 256


class IpamService:
    """A node's IPAM service: its allocator (``addresses``) and host address manager (``host``)."""

    def __init__(self, node: Node, addresses: Addresses) -> None:
        self._node = node
        self.addresses = addresses
        self.host = HostAddresses(node, addresses)
        self._observed = ObservedAddresses(addresses)
        addresses.find_holder = self._observed.find_holder

    @property
    def subnet(self) -> Network | None:
        """The default subnet for IP allocations, or None for the mesh's whole IP range."""
        return self._node.settings[DEFAULT_SUBNET]

    def doubt_of(self, address: Address) -> str:
        """Return a warning if ``address`` is outside the mesh's range, or an empty string."""
        addresses = self.addresses
        if addresses.range_with(addresses.twins.original(address)) is not None:
            return ""
        return f"{address} is outside the range {addresses.range}: another host may also use it"

    async def work(self) -> None:
        """Maintain the host's addresses and claim the observed ones, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.host.run())
            tasks.create_task(self._observed.run())

    def troubles(self) -> Iterator[Trouble]:
        """Yield the health warnings of IPAM on this host."""
        yield from self.addresses.troubles()
        yield from self.host.troubles()
        configured, used = self._node.settings[RANGE], self.addresses.range
        # In its pod, the Kubernetes add-on sets the range, and reports a difference itself.
        if configured not in (AUTO, used) and self._node.settings[POD_DIR] is None:
            text = (
                f"this host is configured with the range {configured}, but uses the mesh's, {used}"
            )
            advice = f"Set --ipalloc-range to {used}, or remove it."
            yield Trouble("range-differs", text, advice=advice)
        elif (
            self.subnet and self.addresses.ranges and not self.addresses.range_with(self.subnet[0])
        ):
            text = f"--ipalloc-default-subnet {self.subnet} is not within the mesh's range, {used}"
            yield Trouble("range-differs", text, advice="Specify a subnet of that range, or none.")


@contextlib.asynccontextmanager
async def open_service(node: Node) -> AsyncIterator[IpamService]:
    """Start the IPAM service of ``node``. Raises MeshError or OSError on failure."""
    found, subnets = await asyncio.to_thread(_find_existing_allocations, node)
    range_ = await _choose_initial_range(node, found)
    if is_ephemeral(state_dir := node.settings[STATE_DIR]):
        reason = (
            "it is in memory or in a container's own layer; put --state-dir on a disk or volume"
        )
        _log.warning("the state may not last", extra={"text": str(state_dir), "reason": reason})
    if node.mesh.state is not None:  # Opening a journal detects its damage.
        await asyncio.to_thread(node.mesh.state.journal_of, JOURNAL)
    damaged = list_damaged(state_dir)
    async with Addresses(
        node.mesh,
        range_,
        found=found,
        may_have_lost_owners=not {"journal", "snapshot"}.isdisjoint(damaged),
        may_have_lost_uses=any(name.startswith(f"{JOURNAL}/") for name in damaged),
        # The add-on's pod starts without peers, and learns from the cluster whether a mesh exists.
        defers_initialisation=node.settings[POD_DIR] is not None,
        ipv6_range=node.settings[IPV6_RANGE],
        # The add-on sets the option even if the cluster has no pod range.
        is_range_configured=node.settings[RANGE] != AUTO and node.settings[POD_DIR] is None,
    ) as addresses:
        for subnet in filter(None, (*subnets, node.settings[DEFAULT_SUBNET])):
            addresses.request_share(subnet)
        yield IpamService(node, addresses)


async def _choose_initial_range(node: Node, found: Sequence[Use]) -> Network:
    """Return the IP range to initialise the mesh with. Raises ConfigError if none is usable.

    ``found`` lists the addresses in use here, which keep their range if all state is lost.
    """
    configured = node.settings[RANGE]
    if configured is None:
        raise ConfigError("IPAM is disabled on this node: start it without --ipalloc-range=''")
    if configured != AUTO:
        return configured
    if node.mesh.has_channel(*BOOK):
        return DEFAULT_RANGES[0]
    taken = await find_local_networks(node)
    for range_ in PAIRED_RANGES:
        is_used = any(use.address in range_ and use.id != STATIC for use in found)
        if is_used and find_overlap(range_, taken) is None:
            return range_
    choice = choose_range(taken, await find_dependencies())
    if choice.range is None:
        ranges = ", ".join(map(str, DEFAULT_RANGES))
        raise ConfigError(f"this host has routes to all of {ranges}: specify --ipalloc-range")
    return choice.range


def _find_existing_allocations(node: Node) -> tuple[list[Use], set[Network]]:
    """Return the addresses that the host and its containers have, and the containers' subnets."""
    subnets: set[Network] = set()
    epoch_s = time.time() - clock.now()
    found = {use.address: use for use in find_host_allocations(node)}
    for attachment in list_bridge_attachments(node.mesh.interface).values():
        subnets.update(address.network for address in attachment.addresses)
        uses: list[tuple[str, Address]] = [
            (to_record_id(attachment.id), address.ip) for address in attachment.addresses
        ]
        uses += [(HOST, each) for each in (attachment.gateway, attachment.name_server) if each]
        for id_, address in uses:
            found.setdefault(address, Use(id_, address, attachment.since - epoch_s))
    return list(found.values()), subnets


class ObservedAddresses:
    """Reserves the addresses that IPAM has not allocated, behind the bridge's foreign ports.

    An address is claimed when local ARP or ND shows it, for the id `OBSERVED_PREFIX` and a device's
    name. The claim lasts as long as the bridge port, or as long as the host itself has the address.
    An idle holder sends nothing, so a probe precedes each allocation on such a bridge.
    """

    def __init__(self, addresses: Addresses) -> None:
        self._addresses = addresses
        self._claimants = set(addresses.ids(OBSERVED_PREFIX))

    async def run(self) -> NoReturn:
        """Periodically claim the addresses seen on the local bridge, until cancelled."""
        while True:
            await asyncio.sleep(compute_poll_delay(_POLL_INTERVAL_S))
            with contextlib.suppress(OSError):  # The next poll retries.
                await self._sync_claims()

    async def find_holder(self, address: Address) -> str:
        """Return the id for the host that answers for ``address``, or "" if none does."""
        interface = self._addresses.mesh.interface
        if not interface:
            return ""
        try:
            id_ = await asyncio.to_thread(_probe, interface, address)
        except OSError:  # The bridge is down, or the kernel has no packet sockets.
            return self._get_observer(address)
        if len(self._addresses.lookup(id_)) >= MAX_OBSERVED_PER_PORT:
            id_ = OBSERVED_PREFIX + interface  # The next poll releases it, to be allocated last.
        self._claimants.update(filter(None, [id_]))
        return id_

    def _get_observer(self, address: Address) -> str:
        id_ = self._addresses.user_of(address) or ""
        return id_ if id_.startswith(OBSERVED_PREFIX) else ""

    async def _sync_claims(self) -> None:
        addresses = self._addresses
        seen, interface = addresses.mesh.local_addresses(), addresses.mesh.interface
        unknown = [a for a in seen if not addresses.user_of(a) and addresses.range_with(a)]
        if not unknown and not self._claimants:
            return
        existing, ids = await asyncio.to_thread(_scan_devices, interface)
        for id_ in self._claimants - existing:
            await addresses.release(id_)
            self._claimants.remove(id_)
        for address in set(addresses.lookup(OBSERVED_PREFIX + interface)) - seen.keys():
            await addresses.release(OBSERVED_PREFIX + interface, address)
        for address in unknown:
            if seen[address] in ids:
                await self._claim(ids[seen[address]], address)

    async def _claim(self, id_: str, address: Address) -> None:
        self._claimants.add(id_)
        if len(self._addresses.lookup(id_)) < MAX_OBSERVED_PER_PORT:
            # An address in use elsewhere may be a floating one (VRRP), or the switch reports it.
            with contextlib.suppress(MeshError, TimeoutError):
                await self._addresses.claim(id_, address, timeout_s=_POLL_INTERVAL_S)


def _probe(interface: str, address: Address) -> str:
    """Return the id of the device behind which a host answers, or "". Raises OSError."""
    links = list_links()
    for bridge in (link for link in links if link.name == interface):
        # A container's port has no attachment yet while its address is allocated.
        ports = [p for p in _list_unmanaged(bridge, links) if not p.name.startswith(PORT_PREFIX)]
        if ports and (mac := probe_address(bridge, address)):
            return _map_macs(bridge, ports).get(mac, OBSERVED_PREFIX + interface)
    return ""


def _scan_devices(interface: str) -> tuple[set[str], dict[bytes, str]]:
    """Return the ids of all devices, and those of unmanaged bridge ports by MAC address."""
    links = list_links()
    ids: dict[bytes, str] = {}
    for bridge in (link for link in links if link.name == interface):
        ids = _map_macs(bridge, _list_unmanaged(bridge, links))
        ids[bridge.mac] = OBSERVED_PREFIX + interface
    return {OBSERVED_PREFIX + link.name for link in links}, ids


def _list_unmanaged(bridge: Link, links: Sequence[Link]) -> list[Link]:
    managed = {port.name for port in find_attachments(links)}
    unmanaged = set(list_foreign_ports(bridge, links)) - managed
    return [link for link in links if link.name in unmanaged]


def _map_macs(bridge: Link, ports: Sequence[Link]) -> dict[bytes, str]:
    """Return the id of the port behind which the bridge has learned each MAC address."""
    ids = {port.index: OBSERVED_PREFIX + port.name for port in ports}
    learned = fdb.list_active_entries(bridge.index, math.inf) if ports else []
    return {mac: ids[port] for mac, port in learned if port in ids}
