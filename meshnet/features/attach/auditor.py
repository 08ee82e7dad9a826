"""Compares the addresses that containers use with those that they were assigned.

A container with CAP_NET_ADMIN can reconfigure its interface, and the kernel does not notify the
node of that. The auditor therefore reads a few interfaces per poll in round-robin order, and those
that sent an unexpected ARP or ND broadcast at the next poll. The broadcasts also reveal a container
that claims an address without configuring it, for which CAP_NET_RAW suffices.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple, NoReturn

from meshnet._util.ticks import compute_poll_delay
from meshnet.aio import clock
from meshnet.aio.tasks import iter_cooperatively
from meshnet.errors import MeshError
from meshnet.features.attach.ports import Ports
from meshnet.features.endpoints import Entry, decode_header
from meshnet.features.ipam import to_record_id
from meshnet.ids import Address, PeerName
from meshnet.linux import links
from meshnet.linux.attachments import pack_alias
from meshnet.linux.containers.interfaces import (
    ContainerInterface,
    find_port_name,
    read_container_interface,
)
from meshnet.troubles import Trouble

POLL_INTERVAL_S = 2.0
# Reading an interface takes about 0.15 ms, so an idle node spends about 0.1 % of a core on it.
PORTS_PER_POLL = 16
# A claim to an address that is not configured is spoofing only if it recurs within this time,
# because the container may just have released the address. The trouble ends after the same time.
CLAIM_TTL_S = 20.0
# Limits the length of a trouble's text.
_MAX_NAMED = 3


class _Claim(NamedTuple):
    """A port's latest claim to another endpoint's address that is not on its interface."""

    at: float
    is_repeated: bool


class AddressAuditor:
    """Reports containers that use another endpoint's IP address, and republishes changed MACs."""

    def __init__(self, ports: Ports) -> None:
        self._ports = ports
        self._unvisited: deque[str] = deque()
        self._configured: dict[str, set[Address]] = {}
        """Other endpoints' addresses on each port's container interface."""
        self._claimed: dict[tuple[str, Address], _Claim] = {}

    async def run(self) -> NoReturn:
        self._ports.mesh.troubles.follow("attach.addresses", self._troubles)
        polled_at = clock.now()
        while True:
            await asyncio.sleep(compute_poll_delay(POLL_INTERVAL_S))
            since, polled_at = polled_at, clock.now()
            with contextlib.suppress(OSError):  # The next poll retries.
                await self._poll(since, polled_at)

    async def _poll(self, since: float, now: float) -> None:
        self._claimed = {k: c for k, c in self._claimed.items() if now - c.at < CLAIM_TTL_S}
        claims = await self._find_unexpected_claims(now - since)
        attached = self._ports.attached
        if not self._unvisited:
            self._unvisited.extend(attached)
        due = [self._unvisited.popleft() for _ in range(min(PORTS_PER_POLL, len(self._unvisited)))]
        holders = self._find_holders({address for _, address in claims})
        names = {*due, *self._configured, *holders.values(), *(name for name, _ in claims)}
        indexes = {name: attached[name].link.index for name in names if name in attached}
        interfaces = await asyncio.to_thread(_read_interfaces, indexes) if indexes else {}
        previous, configured = self._configured, {}
        for name, interface in interfaces.items():
            if taken := {each for each in interface.addresses if self._find_owner(name, each)}:
                configured[name] = taken
        self._configured = configured
        netns_ids = {name: interface.netns_id for name, interface in interfaces.items()}
        for name, address in claims:
            # A container with two interfaces uses its IPv4 addresses on both (ARP flux).
            if name in netns_ids and netns_ids[name] == netns_ids.get(holders.get(address, "")):
                continue
            if address in configured.get(name, ()) or address in previous.get(name, ()):
                self._claimed.pop((name, address), None)
            elif self._find_owner(name, address):
                self._claimed[name, address] = _Claim(now, (name, address) in self._claimed)
        for name, interface in interfaces.items():
            await self._update_mac(name, interface)

    async def _find_unexpected_claims(self, within_s: float) -> set[tuple[str, Address]]:
        """Return (port, address) of recent claims to an endpoint's address from another MAC."""
        ports, claims = self._ports, []
        if ports.bridge is None or not ports.attached:
            return set()
        bridge = ports.bridge.index
        async for address, mac in iter_cooperatively(ports.mesh.list_local_claims(within_s)):
            users = ports.endpoints.find_users(address)
            if users and all(entry.mac != mac for _, entry in users):
                claims.append((address, mac))
        if not claims:
            return set()
        names = await asyncio.to_thread(_find_port_names, bridge, {mac for _, mac in claims})
        return {(names[mac], address) for address, mac in claims}

    def _find_holders(self, addresses: Collection[Address]) -> dict[Address, str]:
        """Return the local port to which each address is assigned, if there is one."""
        ports = self._ports.attached.items() if addresses else ()
        return {
            each.ip: name
            for name, port in ports
            for each in port.attachment.addresses
            if each.ip in addresses
        }

    def _find_owner(self, name: str, address: Address) -> tuple[PeerName, Entry] | None:
        """Return the endpoint that has ``address``, unless the port is down or may use it too."""
        port = self._ports.attached.get(name)
        if port is None or not port.link.is_up:
            return None
        if any(each.ip == address for each in port.attachment.addresses):
            return None
        own = self._ports.mesh.name, to_record_id(port.attachment.id)
        users = self._ports.endpoints.find_users(address)
        return next(((host, entry) for host, entry in users if (host, entry.id) != own), None)

    async def _update_mac(self, name: str, interface: ContainerInterface) -> None:
        """Record a changed MAC address in the port's alias, from which the node publishes it."""
        port = self._ports.attached.get(name)
        if port is None or port.attachment.mac == interface.mac:
            return
        # A runtime for virtual machines may have moved the MAC and IP addresses to its guest.
        if interface.addresses.isdisjoint(each.ip for each in port.attachment.addresses):
            return
        # A guard lets a port use the MAC address in its alias.
        if port.is_guarded and self._is_mac_listed(interface.mac):
            return
        with contextlib.suppress(MeshError):  # The container is being attached or has exited.
            async with self._ports.updating(name, port.attachment) as current:
                if current.mac == port.attachment.mac:
                    alias = pack_alias(current.replaced(mac=interface.mac))
                    await asyncio.to_thread(links.set_link, port.link.index, alias=alias)

    def _is_mac_listed(self, mac: bytes) -> bool:
        """Return True if the record of a reachable endpoint has this MAC address."""
        mesh, table = self._ports.mesh, self._ports.endpoints.table
        hosts = mesh.name, *mesh.connected_peers()
        slots = (slot for host in hosts for slot in table.slots_of(host).values())
        candidates = (slot for slot in slots if mac in slot)  # Decoding all would delay frames.
        return any(each.mac == mac for each in filter(None, map(decode_header, candidates)))

    def _troubles(self) -> Iterator[Trouble]:
        used = {name: set(addresses) for name, addresses in self._configured.items()}
        for (name, address), claim in self._claimed.items():
            if claim.is_repeated:
                used.setdefault(name, set()).add(address)
        for name, addresses in used.items():
            owners = [
                f"{address}, the address of {self._ports.endpoints.describe(*owner)}"
                for address in sorted(addresses, key=int)[:_MAX_NAMED]
                if (owner := self._find_owner(name, address)) is not None
            ]
            if owners:
                port = self._ports.attached[name]
                label = self._ports.get_display_name(port.attachment.id)
                text = f"container {label} uses {', and '.join(owners)}"
                if len(addresses) > _MAX_NAMED:
                    text += f", and {len(addresses) - _MAX_NAMED} more"
                advice = "" if port.is_guarded else "It can intercept that traffic. "
                advice += "Remove the address from it, or stop it. "
                advice += "Drop its capabilities NET_ADMIN and NET_RAW unless it needs them."
                yield Trouble("address-spoofed", text, about=name, advice=advice)


def _find_port_names(bridge: int, macs: Collection[bytes]) -> dict[bytes, str]:
    return {mac: find_port_name(bridge, mac) for mac in macs}


def _read_interfaces(indexes: Mapping[str, int]) -> dict[str, ContainerInterface]:
    """Read the container end of each port, except of those that vanish or cannot be read."""
    interfaces = {}
    for name, index in indexes.items():
        with contextlib.suppress(OSError):
            if (interface := read_container_interface(index)) is not None:
                interfaces[name] = interface
    return interfaces
