"""Prepares the host for the balancer's table: br_netfilter, forwarding, and hairpin mode."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Iterator
from typing import NamedTuple

from meshnet.features.attach import Port, Ports
from meshnet.features.firewall import FirewallService
from meshnet.features.ipam import IpamService, to_attachment_id
from meshnet.ids import Interface
from meshnet.linux import kernel, links
from meshnet.linux.firewall import forwarding
from meshnet.linux.firewall.interfaces import Interfaces
from meshnet.linux.firewall.service_rules import BalancerNeeds, build_balancer_ruleset
from meshnet.linux.firewall.tables import SERVICES, Ruleset, is_quotable


class Obstacle(NamedTuple):
    """Why a host cannot balance, and the remedy."""

    reason: str
    advice: str
    command: str = ""


class BalancerHost:
    """The host's firewall service and bridge ports, as far as the balancer depends on them."""

    def __init__(self, firewall: FirewallService, ports: Ports, ipam: IpamService) -> None:
        self.firewall = firewall
        self.ports = ports
        self._ipam = ipam
        self._declared: BalancerNeeds | None = None
        self._built: BalancerNeeds | None = None
        """The declaration that the firewall has last built its rules from."""
        self._hairpin: frozenset[str] = frozenset()
        """The ports whose hairpin mode the balancer has enabled, and so must disable."""
        self._checked: set[tuple[str, int, int]] = set()
        """The name, index and bridge of each port that is known to be in hairpin mode."""

    @property
    def addresses(self) -> tuple[Interface, ...]:
        """The host's addresses on its bridge; empty if it has no bridge."""
        host = self.firewall.interfaces
        return host.addresses if host is not None and host.overlay.kind == "bridge" else ()

    def list_local_addresses(self) -> Collection[bytes]:
        """Return all of the host's addresses, packed."""
        return self.firewall.interfaces.local if self.firewall.interfaces is not None else ()

    def resume(self, hairpin_ports: frozenset[str], *, has_published_ports: bool) -> None:
        """Keep what an earlier run's table needs, until `prepare` or `release` is called."""
        self._hairpin = hairpin_ports
        self._declare(self._build_needs(hairpin_ports, has_published_ports=has_published_ports))

    async def prepare(self, backends: Collection[str], *, has_published_ports: bool) -> bool:
        """Prepare the host for services with these local backends' record ids.

        Returns False while the firewall of a starting node defers its rules.
        """
        ports = {port.link.name: port.link for port in self._iter_ports(backends)}
        checked = {(name, link.index, link.master) for name, link in ports.items()}
        names = [name for name, _, _ in checked - self._checked]
        missing = await asyncio.to_thread(_list_without_hairpin, names) if names else []
        if unneeded := self._hairpin - ports.keys():
            await asyncio.to_thread(_set_hairpin, unneeded, is_enabled=False)
        self._hairpin = (self._hairpin - unneeded).union(missing)
        needs = self._build_needs(self._hairpin, has_published_ports=has_published_ports)
        if needs != self._declared:
            self._declare(needs)
            await self.firewall.apply()
        if self._built != needs:
            return False
        if missing:  # The rule that keeps a port from receiving its own broadcasts is in force.
            await asyncio.to_thread(_set_hairpin, missing, is_enabled=True)
        self._checked = checked
        if not self.addresses and self._has_bridge():
            before = self._ipam.host.all
            await self.ports.ensure_host_address()
            if self._ipam.host.all != before:
                await self.firewall.apply()
        return True

    async def release(self) -> None:
        """Undo `prepare` and `resume`."""
        if self._declared is not None:
            await asyncio.to_thread(_set_hairpin, self._hairpin, is_enabled=False)
            self._hairpin, self._checked = frozenset(), set()
            self._declare(None)
            await self.firewall.apply()

    def list_via_host(self, backends: Collection[str]) -> set[bytes]:
        """Return the packed IPv4 addresses of the local backends whose gateway is this host."""
        attachments = (port.attachment for port in self._iter_ports(backends))
        addresses = (address for each in attachments if each.gateway for address in each.addresses)
        return {each.ip.packed for each in addresses if each.version == 4}

    def find_obstacle(self, table_error: str) -> Obstacle | None:
        """Return what keeps the host from balancing, given the result of writing the table."""
        outcome, interface = self.firewall.outcome, self._ipam.addresses.mesh.interface
        if not self._has_bridge():
            advice = "Start the node with --address auto or with --bridge meshbr0."
            return Obstacle("it has no bridge", advice)
        if not self.addresses:
            advice = "Resolve the trouble no-host-address, or start the node with --address."
            return Obstacle("it has no overlay address", advice)
        if table_error:
            reason = f"it cannot write its nftables rules ({table_error})"
            return Obstacle(reason, *kernel.find_remedy(table_error))
        if reason := self.firewall.br_netfilter_error:
            return Obstacle(reason, *kernel.BR_NETFILTER.remedy)
        if outcome is not None and interface in outcome.not_forwarding:
            advice = "Enable it, and correct the network configuration that has disabled it."
            command = f"sysctl -w net/ipv4/conf/{interface}/forwarding=1"
            return Obstacle(f"IPv4 forwarding is off on {interface}", advice, command)
        if outcome is not None and outcome.error and forwarding.find_disabled([interface]):
            return Obstacle("it cannot enable IPv4 forwarding", "Resolve the trouble no-way-out.")
        return None

    def _has_bridge(self) -> bool:
        host = self.firewall.interfaces
        return host is not None and host.overlay.kind == "bridge"

    def _iter_ports(self, backends: Collection[str]) -> Iterator[Port]:
        for id_ in backends:
            for port in self.ports.list_ports(to_attachment_id(id_)):
                if is_quotable(port.link.name):
                    yield port

    def _build_needs(self, hairpin: frozenset[str], *, has_published_ports: bool) -> BalancerNeeds:
        addresses = self._ipam.addresses
        ranges = (*addresses.ranges, addresses.twins.network)
        return BalancerNeeds(ranges, hairpin, has_published_ports)

    def _declare(self, needs: BalancerNeeds | None) -> None:
        def build(host: Interfaces, _policy: object) -> Ruleset:
            self._built = needs
            return build_balancer_ruleset(host, needs) if needs is not None else Ruleset()

        self._declared = needs
        self.firewall.declare(SERVICES, build)


def _list_without_hairpin(names: Collection[str]) -> list[str]:
    return [link.name for link in map(links.find_link, names) if link and not link.is_hairpin]


def _set_hairpin(names: Collection[str], *, is_enabled: bool) -> None:
    for name in names:
        with contextlib.suppress(OSError):  # The port has left the bridge.
            if (link := links.find_link(name)) is not None:
                (links.enable_hairpin if is_enabled else links.disable_hairpin)(link.index)
