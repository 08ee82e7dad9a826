"""Confines plaintext for a trusted address to the devices by which the address was first reached.

When a private link goes down, the kernel routes its subnet by the default route. The engine then
switches to encryption, but only after a notification, and never while the node is stopped. An
nftables rule drops the plaintext until then.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from ipaddress import ip_address
from typing import NoReturn

from meshnet.errors import FastPathError
from meshnet.ids import Address, Network, PeerName
from meshnet.linux import kernel
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.incremental.writer import GenerationDetector, ModelWriter
from meshnet.linux.firewall.nftables import ElementChange, TableId
from meshnet.linux.firewall.tables import (
    IP_FAMILIES,
    Set,
    Table,
    build_removal_script,
    is_quotable,
    pack_ifname,
)
from meshnet.linux.links import find_link_by_index
from meshnet.linux.monitor import Changes
from meshnet.linux.routing.routes import lookup_devices
from meshnet.linux.watcher import ChangeWatcher
from meshnet.troubles import Trouble
from meshnet.wire.datagram import DatagramType

# The UDP payload starts at bit 64: with the type of a session's datagram and three zero bytes, or
# with the flags of VXLAN, whose VNI is at bit 96 (RFC 7348 section 5). The packet of an encrypted
# tunnel passes this hook before ESP. Destination NAT repeats the route lookup, hence `postrouting`.
# An ICMP error quotes a received datagram. `leak_filter` drops those about VXLAN.
_RULES = """
set dropped {{ typeof {ip} daddr; flags dynamic; size 65535; }}
chain refuse {{
  add @dropped {{ {ip} daddr }}
  counter drop
}}
chain plaintext {{
  meta l4proto udp @th,64,32 {clear_data:#x} goto refuse
  meta l4proto udp @th,64,8 8 @th,96,24 {vni} rt ipsec missing goto refuse
  {quoted_payload} {clear_data:#x} drop
}}
chain postrouting {{
  type filter hook postrouting priority srcnat + 100;
  meta l4proto != tcp {ip} daddr . oifname != @pins {ip} daddr @hosts jump plaintext
}}
"""
_QUOTED_PAYLOADS = {4: "meta l4proto icmp @th,288,32", 6: "meta l4proto ipv6-icmp @th,448,32"}
_IFNAME_BYTES = len(pack_ifname(""))
# Drops are normal for this long after a change of the routes. For example, tunnel packets get their
# fwmark only once the fast path has seen a route that makes it necessary.
_SETTLE_S = 2.0


class DropHistory:
    """Tells lasting drops of plaintext from those that a change of the routes causes briefly."""

    def __init__(self) -> None:
        self._polled_at = self._changed_at = -math.inf
        self._dropping_since: dict[Address, float] = {}

    def find_lasting(self, dropped: set[Address], *, has_changed: bool, now: float) -> set[Address]:
        """Record one poll's drops, and return the addresses whose drops no change explains."""
        if has_changed:
            self._changed_at = now
        # A poll cannot tell at which time since the previous one a packet was dropped.
        settled_before, self._polled_at = self._polled_at - _SETTLE_S, now
        since = {each: self._dropping_since.get(each, now) for each in dropped}
        self._dropping_since = since
        if self._changed_at <= settled_before:
            return dropped
        return {each for each, at in since.items() if at <= settled_before}


class NftablesGuard:
    """Implements `meshnet.ports.PlaintextGuard`, starting with the pins that a predecessor left.

    Devices are pinned by name, because a VPN's device gets a new index whenever the VPN restarts.
    """

    def __init__(self, peer: PeerName, *, vni: int, mark: int) -> None:
        self._peer = peer
        self._vni = vni
        self._mark = mark
        self._subnets: tuple[Network, ...] = ()
        self._pins = _read_pins(peer)
        """The devices by which plaintext may leave, per remote address."""
        self._sources: dict[Address, Address | None] = {}
        """The local address of the latest session with each remote address."""
        self._diverted: set[Address] = set()
        """The remote addresses whose route uses another device than the pinned ones."""
        self._checked: set[Address] = set()
        """The diverted addresses after the last check, to which `pin` may have added since."""
        self._misrouted: set[Address] = set()
        """The remote addresses whose packets take another device than a route lookup returns."""
        self._indexes: set[int] = set()
        """The devices that any lookup has returned."""
        self._is_outdated = False
        self._error = ""
        """Why the rules are missing. While it is set, only the thread of `run` writes them."""
        self._writer = ModelWriter(generations=GenerationDetector())

    def list_pins(self) -> dict[str, list[str]]:
        return {str(host): sorted(names) for host, names in self._pins.items()}

    def restore_pins(self, pins: Mapping[str, Iterable[str]]) -> None:
        self._pins = {ip_address(host): frozenset(each) for host, each in pins.items()} | self._pins

    def set_subnets(self, subnets: Iterable[Network]) -> None:
        self._subnets = tuple(subnets)
        self._pins = {host: names for host, names in self._pins.items() if self._is_trusted(host)}
        self._sources = {k: v for k, v in self._sources.items() if self._is_trusted(k)}
        self._diverted &= self._sources.keys()
        self._misrouted &= self._sources.keys()
        self._write()

    def permits(self, host: str) -> bool:
        return ip_address(host) not in self._diverted

    def pin(self, host: str, source: str) -> bool:
        if "%" in host:
            return True  # The zone selects the device.
        address = ip_address(host)
        self._sources[address] = ip_address(source) if source else None
        devices = self._find_permitted_devices(address)
        if not devices:
            self._diverted.add(address)
        elif address not in self._pins:
            self._pins[address] = devices
            self._write()
        return bool(devices)

    async def run(
        self, list_hosts: Callable[[], Collection[str]], on_change: Callable[[], object]
    ) -> NoReturn:
        history = DropHistory()
        with ChangeWatcher(self._record_changes) as watcher:
            while True:
                await watcher.wait()
                is_outdated = self._is_outdated or not watcher.is_subscribed
                self._is_outdated = False
                dropped = self._take_dropped()
                # A VRF, a port's rule or a firewall's fwmark can select another route.
                suspects = history.find_lasting(
                    dropped - self._diverted, has_changed=is_outdated, now=time.monotonic()
                )
                self._misrouted.update(filter(self._find_permitted_devices, suspects))
                in_use = map(ip_address, list_hosts() if is_outdated else ())
                if self._check_routes({*in_use, *dropped}):
                    on_change()
                await self._restore_rules()

    def find_troubles(self) -> list[Trouble]:
        if not self._error:
            return []
        text = f"a change of the routes could leak plaintext for trusted subnets: {self._error}"
        advice, command = kernel.find_remedy(self._error)
        advice += " Alternatively, unset --trusted-subnets."
        return [
            Trouble("rules-rejected", text, about="trusted-subnets", advice=advice, command=command)
        ]

    def close(self) -> None:
        # Otherwise a peer without a state that restarts during an outage would pin the device of
        # the default route.
        if all(map(self._find_permitted_devices, self._pins.keys() - self._misrouted)):
            remove_plaintext_rules(self._peer)

    def _is_trusted(self, address: Address) -> bool:
        return any(address in subnet for subnet in self._subnets)

    def _record_changes(self, changes: Changes) -> bool:
        # The kernel does not report the IPv4 routes that vanish with their device or gateway.
        has_device = not self._indexes.isdisjoint(changes.indexes | changes.route_devices)
        has_route = any(route.overlaps(each) for route in changes.routes for each in self._subnets)
        self._is_outdated |= has_device or has_route or changes.rules or changes.missed
        return self._is_outdated

    def _take_dropped(self) -> set[Address]:
        """Return the addresses for which the kernel has dropped plaintext since the last call."""
        dropped: set[Address] = set()
        for version in {each.version for each in self._pins}:
            table = _get_table_id(self._peer, version)
            with contextlib.suppress(OSError):  # `_restore_rules` handles a missing table.
                if keys := list(nftables.read_elements(table, "dropped")):
                    nftables.change_elements([ElementChange(table, "dropped", {}, keys)])
                dropped.update(map(ip_address, keys))
        return dropped

    def _check_routes(self, hosts: set[Address]) -> bool:
        """Look up the routes to ``hosts`` and the diverted ones; return True if those differ."""
        addresses = self._diverted | (self._sources.keys() & hosts)
        diverted = {each for each in addresses if not self._find_permitted_devices(each)}
        has_changed = diverted != self._diverted or diverted != self._checked
        self._diverted, self._checked = diverted, set(diverted)
        return has_changed

    def _find_permitted_devices(self, address: Address) -> frozenset[str]:
        """Return the devices of the route to ``address``, or none if plaintext must not take it."""
        if address in self._misrouted:
            return frozenset()
        try:
            indexes = lookup_devices(address, self._sources.get(address), self._mark)
            links = [find_link_by_index(index) for index in indexes]
        except OSError:
            return frozenset()
        self._indexes |= indexes
        names = frozenset(link.name if link else "" for link in links)
        is_permitted = all(map(is_quotable, names)) and names <= self._pins.get(address, names)
        return names if is_permitted else frozenset()

    async def _restore_rules(self) -> None:
        if self._error:
            # A rejected write runs nft repeatedly, which would stall the event loop.
            self._error = await asyncio.to_thread(self._write_tables, self._build_tables())
            self._write()  # Sessions may have added pins meanwhile.
            return
        with contextlib.suppress(OSError):  # The next poll checks again.
            if self._pins and self._writer.check():
                self._write()

    def _write(self) -> None:
        if not self._error:
            self._error = self._write_tables(self._build_tables())

    def _write_tables(self, tables: list[Table]) -> str:
        """Write ``tables``, and return why that has failed, or ""."""
        self._writer.write_tables(tables)
        return next(iter(self._writer.errors.values()), "")

    def _build_tables(self) -> list[Table]:
        return [self._build_table(version) for version in IP_FAMILIES]

    def _build_table(self, version: int) -> Table:
        id_ = _get_table_id(self._peer, version)
        pins = {host.packed: names for host, names in self._pins.items() if host.version == version}
        if not pins:
            return Table(id_, "")
        rules = _RULES.format(
            ip=id_.family,
            vni=self._vni,
            clear_data=DatagramType.CLEAR_DATA << 24,
            quoted_payload=_QUOTED_PAYLOADS[version],
        )
        devices = (host + pack_ifname(name) for host, names in pins.items() for name in names)
        host_type = f"ipv{version}_addr"
        sets = (
            Set("hosts", (host_type,), dict.fromkeys(pins, b"")),
            Set("pins", (host_type, "ifname"), dict.fromkeys(devices, b"")),
        )
        return Table(id_, rules, sets)


def remove_plaintext_rules(peer: PeerName) -> None:
    """Remove the tables of this peer's plaintext guard, if they exist."""
    own = {_get_table_id(peer, version) for version in IP_FAMILIES}
    with contextlib.suppress(FastPathError, OSError):
        if tables := own.intersection(nftables.list_tables()):
            nftables.load(build_removal_script(tables))


def _read_pins(peer: PeerName) -> dict[Address, frozenset[str]]:
    pins: dict[Address, frozenset[str]] = {}
    for version in IP_FAMILIES:
        with contextlib.suppress(OSError):  # The table does not exist.
            for key in nftables.read_elements(_get_table_id(peer, version), "pins"):
                host = ip_address(key[:-_IFNAME_BYTES])
                name = key[-_IFNAME_BYTES:].rstrip(b"\0").decode()
                pins[host] = pins.get(host, frozenset()) | {name}
    return pins


def _get_table_id(peer: PeerName, version: int) -> TableId:
    return TableId(IP_FAMILIES[version], f"{nftables.get_table_name(peer)}-plaintext")
