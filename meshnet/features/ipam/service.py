"""The node's IPAM service: `Addresses` combined with settings and existing host addresses."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Iterator, Sequence

from meshnet.aio import clock
from meshnet.errors import ConfigError
from meshnet.feature import Node
from meshnet.features.ipam import (
    BOOK,
    DEFAULT_RANGES,
    DEFAULT_SUBNET,
    HOST,
    IPV6_RANGE,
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
from meshnet.features.ipam.observed import ObservedAddresses
from meshnet.features.ipam.persistence import JOURNAL
from meshnet.features.ipam.ranges import choose_range, find_overlap
from meshnet.ids import Address, Network
from meshnet.linux.attachments import list_bridge_attachments
from meshnet.linux.mounts import is_ephemeral
from meshnet.settings.core import STATE_DIR
from meshnet.settings.parsing import AUTO
from meshnet.settings.pod import POD_DIR
from meshnet.store.damage import list_damaged
from meshnet.troubles import Trouble

_log = logging.getLogger("meshnet")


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
