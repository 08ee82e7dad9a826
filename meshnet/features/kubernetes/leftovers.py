"""Finds the devices, routes, rules and CNI configurations that Flannel or Calico has left."""

from __future__ import annotations

import contextlib
import re
import shlex
import socket
from collections.abc import Iterator, Sequence
from ipaddress import ip_network
from pathlib import Path

from meshnet.errors import TapError
from meshnet.ids import Network
from meshnet.linux import weave
from meshnet.linux.addresses import host_addresses
from meshnet.linux.firewall import iptables, nftables
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.tables import IP_FAMILIES
from meshnet.linux.routing.local_networks import LocalNetwork
from meshnet.linux.routing.routes import MAIN, RTN_BLACKHOLE, Route, list_host_routes
from meshnet.troubles import Trouble, join_names
from meshnet.values import Value

# Twice the Nodes of the largest supported cluster, each of which has one route.
_MAX_ROUTES = 10_000
# The kernel's fallback IPIP device cannot be deleted.
_IPIP_DEVICE = "tunl0"
# linux/rtnetlink.h: RTPROT_BOOT and RTPROT_BIRD. Calico's Felix uses 80.
_PROTO_BOOT, _PROTO_BIRD, _PROTO_FELIX = 3, 12, 80
_ALL_ADDRESSES = (ip_network("0.0.0.0/0"), ip_network("::/0"))
# Longer than a new node takes to get its address. Until then, the command would be incomplete.
_ADDRESS_GRACE_S = 60.0
_FLANNEL = "Flannel"
# Flannel masquerades traffic between pods, unless one of them is in the Node's podCIDR.
_FLANNEL_CHAINS = {"filter": "FLANNEL-FWD", "nat": "FLANNEL-POSTRTG"}
_FLANNEL_TABLES = (TableId("ip", "flannel-ipv4"), TableId("ip6", "flannel-ipv6"))


class _PodNetwork(Value):
    """A pod network's marks on a host. ``devices`` is a pattern for names that only it uses.

    Others use the name ``shared_device`` too, so it counts only with an address in the pod range.
    """

    name: str
    devices: str
    shared_device: str
    route_protocols: tuple[int, ...]


_POD_NETWORKS = (
    _PodNetwork(_FLANNEL, r"flannel(\.\d+|-v6\.\d+|\.ipip|-wg(-v6)?|0)", "cni0", (_PROTO_BOOT,)),
    _PodNetwork(
        "Calico",
        r"vxlan(-v6)?\.calico|wireguard\.cali|wg-v6\.cali|cali[0-9a-f]{11}",
        _IPIP_DEVICE,
        (_PROTO_BIRD, _PROTO_FELIX),
    ),
)


class Leftovers(Value):
    """What the pod network ``name`` has left. ``routes`` outlast the removal of ``devices``.

    ``rule_commands`` remove its firewall rules.
    """

    name: str
    devices: tuple[str, ...]
    routes: tuple[Route, ...]
    files: tuple[Path, ...]
    pod_ranges: tuple[Network, ...]
    rule_commands: tuple[str, ...]

    def build_trouble(self) -> Trouble:
        """Build the trouble that names the leftovers, with the command that removes them."""
        routes = [f"the route to {route.network}" for route in self.routes]
        rules = ["firewall rules"] if self.rule_commands else []
        names = ", ".join(
            filter(None, map(join_names, (self.devices, routes, rules, [*map(str, self.files)])))
        )
        effect = "be unreachable or not start"
        if rules:
            effect = "lose their source addresses, be unreachable or not start"
        text = f"{self.name} has left {names} on this node, so pods may {effect}"
        if self.name == _FLANNEL:
            advice = "If Flannel still runs or has pods, follow docs/guides/flannel-migration.md. "
            advice += "Otherwise run the command on the host."
        else:
            advice = f"If {self.name} still runs, uninstall it. Then run the command on the host, "
            advice += "and drain and reboot the node, which also removes that network's firewall "
            advice += "rules and recreates its pods."
        commands = list(self.rule_commands)
        commands += dict.fromkeys(
            f"ip -{range_.version} route flush root {range_} proto {route.protocol}"
            for route in self.routes
            for range_ in self.pod_ranges
            if range_.overlaps(route.network)
        )
        commands += (
            f"ip address flush dev {name} && ip link set {name} down"
            if name == _IPIP_DEVICE
            else f"ip link delete {name}"
            for name in self.devices
        )
        # Pods start on meshnet as soon as the configuration has gone.
        commands += (shlex.join(["rm", "-f", str(path)]) for path in self.files)
        command, lasts_s = " && ".join(commands), 0.0 if self.pod_ranges else _ADDRESS_GRACE_S
        return Trouble(
            "kubernetes-cni-leftovers",
            text,
            about=self.name,
            advice=advice,
            command=command,
            lasts_s=lasts_s,
        )


def find_leftovers(
    overlay: str, configurations: Sequence[Path] = (), default_ranges: tuple[Network, ...] = ()
) -> Iterator[Leftovers]:
    """Yield the leftovers of each pod network that has any in the kernel. Raises OSError.

    ``overlay`` is the node's device, whose networks are the pod ranges. ``default_ranges`` stand
    in for them while it has no address.
    """
    names, addresses = dict(socket.if_nameindex()), host_addresses()
    own = (each.network for each in addresses if each.interface == overlay and each.is_usable)
    pod_ranges = tuple(own) or default_ranges

    def is_in_pod_range(network: Network) -> bool:
        return any(network[0] in range_ and network[-1] in range_ for range_ in pod_ranges)

    addressed = {each.interface for each in addresses if is_in_pod_range(each.network)} - {overlay}
    candidates = []
    with contextlib.suppress(OSError):  # A router's table is too large.
        candidates = [each for each in list_host_routes(_MAX_ROUTES) if each.table == MAIN]
    for network in _POD_NETWORKS:
        devices = [name for name in names.values() if re.fullmatch(network.devices, name)]
        devices += addressed & {network.shared_device}
        routes = [
            route
            for route in candidates
            if route.protocol in network.route_protocols and is_in_pod_range(route.network)
            if not any(names.get(index) in (overlay, *devices) for index in route.devices)
        ]
        files = [path for path in configurations if network.name.lower() in path.name]
        # Operators add routes too. Calico without encapsulation has only its block's blackhole.
        has_block = any(r.kind == RTN_BLACKHOLE and r.protocol != _PROTO_BOOT for r in routes)
        is_found = bool(devices or has_block or (routes and files))
        rules = _find_flannel_rules(with_legacy=is_found) if network.name == _FLANNEL else ()
        if is_found or rules:
            own_routes = tuple(routes) if is_found else ()
            yield Leftovers(
                network.name, tuple(devices), own_routes, tuple(files), pod_ranges, rules
            )


def _find_flannel_rules(*, with_legacy: bool) -> tuple[str, ...]:
    """Return a command for each of Flannel's chains and tables, which removes its rules.

    Reading iptables-legacy costs a process and a copy of a whole table, so it is optional. An empty
    chain is harmless, and deleting one would require the exact rule that jumps to it.
    """
    found: list[tuple[str, str]] = []
    tables: list[TableId] = []
    for version, program in iptables.PROGRAMS.items():
        with contextlib.suppress(OSError):  # The kernel may have no nftables.
            for table, chain in _FLANNEL_CHAINS.items():
                if nftables.read_rules(TableId(IP_FAMILIES[version], table), chain):
                    found.append((f"{program}-nft", table))
        if with_legacy and iptables.is_legacy_in_use(version):
            # Without the first chain, this fails before it lists, and thereby loads, the table nat.
            with contextlib.suppress(TapError, OSError):
                for table, chain in _FLANNEL_CHAINS.items():
                    if "\n-A " in iptables.Backend(version, "legacy").run(f"-t {table} -S {chain}"):
                        found.append((f"{program}-legacy", table))
    with contextlib.suppress(OSError):
        tables = [table for table in nftables.list_tables() if table in _FLANNEL_TABLES]
    flushes = (
        f"{program} -t {table} -F {_FLANNEL_CHAINS[table]}".replace(" -t filter", "")
        for program, table in found
    )
    return (*flushes, *(f"nft delete table {table.family} {table.name}" for table in tables))


def exclude_leftovers(networks: Sequence[LocalNetwork], overlay: str) -> list[Network]:
    """Omit the networks of leftovers, whose remedy is not another pod range. Raises OSError."""
    # While the pod range is unknown, omitting too much only delays a report until the next poll.
    leftovers = list(find_leftovers(overlay, default_ranges=_ALL_ADDRESSES if overlay else ()))
    devices = {weave.BRIDGE, *(name for each in leftovers for name in each.devices)}
    routed = {route.network for each in leftovers for route in each.routes}
    return [n.network for n in networks if n.device not in devices and n.network not in routed]
