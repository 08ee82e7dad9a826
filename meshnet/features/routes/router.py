"""`Router`: a node's part in the subnet routes, as a gateway and as a client."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_network
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import asdict

from meshnet.aio.tasks import wait_first
from meshnet.errors import MeshError, reason_of
from meshnet.feature import Node
from meshnet.features.endpoints import EndpointTable, get_selectable_nicknames, let_go_of_removed
from meshnet.features.firewall import (
    ACCEPT_ROUTES,
    FORWARD_ROUTES,
    FirewallService,
    provide_firewall,
)
from meshnet.features.ipam import service_of
from meshnet.features.routes import FEATURE, STATE_FILE, RouteStatus
from meshnet.features.routes.client import RouteClient
from meshnet.features.routes.filter_detector import FilterDetector
from meshnet.features.routes.flows import delete_unanswered_flows, delete_withdrawn_flows
from meshnet.features.routes.gateway import OFFERS, OwnPath, publish_offers, read_paths
from meshnet.features.routes.library import Routes
from meshnet.features.routes.model import SubnetRoute, find_overlap
from meshnet.features.routes.rules import RouteRules
from meshnet.features.routes.selection import HOLD_S, Candidate
from meshnet.ids import COMMANDED_SERVICES, SERVICES, Address, Interface, Network, PeerName
from meshnet.linux.firewall import forwarding
from meshnet.linux.firewall.host_firewall import Outcome
from meshnet.linux.firewall.interfaces import Interfaces, Uplinks, read_interfaces
from meshnet.linux.firewall.isolation_rules import ISOLATION, NAT
from meshnet.linux.firewall.tables import IP_FAMILIES, build_table_id
from meshnet.linux.routing.routes import RTN_THROW, covers
from meshnet.linux.routing.subnet_table import list_subnet_routes, remove_subnet_routes
from meshnet.settings.core import ADDRESS, STATE_DIR
from meshnet.store.record_file import parse_record_file, write_record_file
from meshnet.troubles import Trouble, join_names

# Longer than a new route or a restarted node takes to find its gateway.
_TROUBLE_GRACE_S = HOLD_S + 1


class Router:
    """Applies the routes to which this host consents, and reports their state."""

    def __init__(self, node: Node) -> None:
        self._node, self._mesh = node, node.mesh
        self._path = node.settings[STATE_DIR] / STATE_FILE
        self._stored = read_state(self._path)
        self._paths = dict.fromkeys(self._stored.served, OwnPath())
        self._translated = set(self._paths)
        """The prefixes for which conntrack may have clients' connections."""
        self._active: set[Network] = set()
        """The prefixes that go to a gateway, and whose unanswered flows this host has deleted."""
        self._filters: FilterDetector | None = None
        self._addresses: Sequence[Interface] = ()
        self._rules: RouteRules | None = None
        self._error = ""
        self._lock = asyncio.Lock()
        self.routes = Routes(node.mesh, self.list_overlay_networks)
        self.client = RouteClient(
            node.mesh,
            self.routes,
            self._stored.gateways,
            sites=self._stored.sites,
            get_ranges=self.list_overlay_networks,
        )

    async def run(self) -> None:
        """Follow the routes, the gateways and the host's network, until cancelled."""
        self._mesh.troubles.follow(FEATURE.name, self._find_troubles)
        if (port := self._mesh.port) is not None:  # An earlier run may have had another interface.
            await asyncio.to_thread(remove_subnet_routes, {port.name} - {self._mesh.interface})
        offers = self._mesh.channel(OFFERS, EndpointTable)
        await wait_first(self.client.run(self.reconcile), let_go_of_removed(self._mesh, offers))

    def list_overlay_networks(self) -> list[Network]:
        """Return the networks of the host's overlay addresses, and IPAM's ranges."""
        networks = [each.network for each in self._addresses]
        if (ipam := self._node.shared(service_of).running) is not None:
            networks += *ipam.addresses.ranges, ipam.addresses.twins.network
        return networks

    def list_candidates(self, routes: Sequence[SubnetRoute]) -> Iterator[list[Candidate]]:
        """Yield the gateways of each route, as this host's client judges them."""
        on_link = [each.network for each in self._addresses]
        return self.client.list_candidates(routes, on_link or self.list_overlay_networks())

    async def reconcile(self) -> None:
        """Put the current routes in force, and publish this host's offers."""
        async with self._lock:
            if self._mesh.interface:
                try:
                    await self._reconcile()
                except (OSError, MeshError) as error:  # The next poll retries.
                    self._error = reason_of(error)
                else:
                    self._error = ""

    async def _reconcile(self) -> None:
        mesh, settings = self._mesh, self._node.settings
        arguments = mesh.interface, "", Uplinks(), settings[ADDRESS]
        host = await asyncio.to_thread(read_interfaces, *arguments)
        self._addresses = host.addresses if host is not None else ()
        overlay = [each.network for each in self._addresses]
        served = list(filter(self._may_forward, self._list_assigned()))
        ranges = [n for n in self.list_overlay_networks() if host and host.list_networks(n.version)]
        prefixes = [each.prefix for each in served]
        paths = await asyncio.to_thread(read_paths, prefixes, ranges) if served else {}
        # Without masquerade, the network's return route decides, and the operator has set that.
        for route in (each for each in served if each.masquerade and paths[each.prefix].note):
            paths[route.prefix] = self._yield_to_standby(route, paths[route.prefix])
        lost = {prefix for prefix, each in paths.items() if each.error}
        # A host that has lost its state keeps rejecting packets until it knows the routes again.
        channel = COMMANDED_SERVICES if mesh.is_locked else SERVICES
        if mesh.has_synced or mesh.has_channel(*channel) or not settings[ACCEPT_ROUTES]:
            forwards = {prefix: prefix not in lost for prefix in paths}
            await self.client.update(settings[ACCEPT_ROUTES], overlay, forwards)
            routed = self.client.routed
        else:
            earlier = await asyncio.to_thread(list_subnet_routes, mesh.interface)
            routed = list({each.network: None for each in earlier if each.kind != RTN_THROW})
        rules = RouteRules(routed, [r for r in served if not find_overlap(r.prefix, ranges)], lost)
        firewall = await self._node.shared(provide_firewall).start()
        if rules != self._rules or (rules.served and firewall.outcome is None):
            self._rules = rules
            firewall.declare(FEATURE.name, rules.build_ruleset)
            await firewall.apply()
        self._paths = paths = await self._check_paths(served, paths, host, firewall)
        self._translated.update(paths)
        # Until the firewall has started, an earlier run's rules and offers remain in force.
        if firewall.outcome is not None:
            await publish_offers(mesh, paths, self._addresses)
            await self._delete_stale_flows(ranges)
        await self._store_state()

    async def _check_paths(
        self,
        served: Sequence[SubnetRoute],
        paths: dict[Network, OwnPath],
        host: Interfaces | None,
        firewall: FirewallService,
    ) -> dict[Network, OwnPath]:
        """Return ``paths`` with the faults of this host's firewall and sysctls."""
        outcome, port = firewall.outcome, self._mesh.port
        if not paths or host is None or outcome is None or port is None:
            return paths
        self._filters = self._filters or FilterDetector(firewall.read_revision, port.write_frames)
        usable = [prefix for prefix, each in paths.items() if not each.error]
        await asyncio.to_thread(self._filters.update, host, usable)
        checked = {p: self._check_forwarding(p, each, outcome) for p, each in paths.items()}
        for route in served:
            if rule := self._filters.dropping_rules.get(route.prefix):
                note = f"drops new connections to {route.prefix} by {rule}"
                path = checked[route.prefix]._replace(note=note)
                checked[route.prefix] = self._yield_to_standby(route, path)
        return checked

    def _yield_to_standby(self, route: SubnetRoute, path: OwnPath) -> OwnPath:
        """Turn a doubt into an error, unless the route would be left without a sound gateway."""
        [candidates] = self.list_candidates([route])
        if any(each.next_hop and not (each.error or each.note) for each in candidates):
            return path._replace(error=path.error or path.note, note="")
        return path

    async def _delete_stale_flows(self, ranges: Sequence[Network]) -> None:
        if withdrawn := self._translated - self._paths.keys():
            arguments = self._mesh.interface, withdrawn, self._paths, ranges
            await asyncio.to_thread(delete_withdrawn_flows, *arguments)
            self._translated -= withdrawn
        active = {prefix for prefix, each in self.client.statuses.items() if each.state == "active"}
        if new := active - self._active:
            await asyncio.to_thread(delete_unanswered_flows, new, ranges)
        self._active = active

    async def _store_state(self) -> None:
        selectors = self.client.selectors
        gateways = {prefix: each.peer for prefix, each in selectors.items() if each.peer}
        state = StoredState(gateways, frozenset(self._paths), dict(self.client.sites))
        if state != self._stored:
            await asyncio.to_thread(write_state, self._path, state)
            self._stored = state

    def _list_assigned(self) -> list[SubnetRoute]:
        """Return the routes that name this host as a gateway."""
        nickname = get_selectable_nicknames(self._mesh)[self._mesh.name].lower()
        return [each for each in self.routes.list_routes() if nickname in map(str.lower, each.via)]

    def _may_forward(self, route: SubnetRoute) -> bool:
        return any(covers(each, route.prefix) for each in self._node.settings[FORWARD_ROUTES])

    def _check_forwarding(self, prefix: Network, path: OwnPath, outcome: Outcome) -> OwnPath:
        """Return ``path``, with an error if the firewall or a sysctl prevents forwarding."""
        family, interface, error = IP_FAMILIES[prefix.version], self._mesh.interface, ""
        if any(
            build_table_id(family, k, interface) in outcome.table_errors for k in (ISOLATION, NAT)
        ):
            error = "cannot write its nftables rules: see its `meshnet status`"
        elif family == "ip" and (names := forwarding.find_disabled((interface, *path.devices))):
            error = f"does not forward IPv4: set its sysctl net.ipv4.conf.{names[0]}.forwarding=1"
        return path._replace(error=path.error or error)

    def get_status(self, prefix: Network) -> RouteStatus:
        """Return how this host treats the route to ``prefix``."""
        status, path = self.client.statuses.get(prefix), self._paths.get(prefix)
        if path is not None and not path.error:
            return RouteStatus(str(prefix), "gateway", "forwarded by this host")
        if path is not None and (status is None or status.state == "local"):
            return RouteStatus(str(prefix), "unavailable", f"unavailable: this host {path.error}")
        accepted = join_names(list(map(str, self._node.settings[ACCEPT_ROUTES])) or ["empty"])
        detail = f"not within --accept-routes, which is {accepted}"
        return status or RouteStatus(str(prefix), "not-accepted", detail)

    def list_statuses(self) -> list[RouteStatus]:
        """Return the state of each route to which this host consents."""
        statuses = (self.get_status(each.prefix) for each in self.routes.list_routes())
        return [each for each in statuses if each.state != "not-accepted"]

    def list_usable(self) -> list[Network]:
        """Return the prefixes that this host forwards, or reaches through a gateway."""
        return [*self._active, *(prefix for prefix, each in self._paths.items() if not each.error)]

    def look_up(self, address: Address) -> RouteStatus | None:
        """Return the state of the route that decides about ``address``, or None if none has it."""
        # The order of the routes puts the longest matching prefix last.
        found = [
            self.get_status(r.prefix) for r in self.routes.list_routes() if address in r.prefix
        ]
        found = [each for each in found if each.state != "not-accepted"] or found
        if (
            found
            and found[-1].state != "gateway"
            and any(address in n for n in self.client.excluded)
        ):
            return RouteStatus(found[-1].prefix, "local", "reached without the mesh")
        return found[-1] if found else None

    def report(self) -> list[dict[str, object]]:
        """Return `list_statuses` for the node's report."""
        return list(map(asdict, self.list_statuses()))

    def _find_troubles(self) -> Iterator[Trouble]:
        if self._error:
            text = f"cannot apply or store the subnet routes: {self._error}"
            yield Trouble("route-unavailable", text, lasts_s=_TROUBLE_GRACE_S)
        for prefix, reason in self.client.failovers.items():
            text = f"the route to {prefix} has failed over to {reason}"
            advice = "Repair the preferred gateway."
            command = "meshnet route ls"
            yield Trouble("route-failover", text, about=str(prefix), advice=advice, command=command)
        for prefix, shadow in self.client.shadows.items():
            text = f"the route to {prefix} is shadowed: {shadow}"
            advice = "Give that network another subnet; for Docker, set default-address-pools."
            yield Trouble("route-shadowed", text, about=str(prefix), advice=advice)
        for prefix, status in self.client.statuses.items():
            # A bridge that covers the whole prefix has the trouble above.
            if status.state == "unavailable" and prefix not in self.client.excluded:
                text = f"the route to {status.prefix} is {status.detail}"
                yield Trouble(
                    "route-unavailable",
                    text,
                    about=status.prefix,
                    advice="Repair one of its gateways, or remove the route.",
                    command="meshnet route ls",
                    lasts_s=_TROUBLE_GRACE_S,
                )
        for prefix in (r.prefix for r in self._list_assigned() if not self._may_forward(r)):
            text = f"the route to {prefix} names this host as a gateway, but it has not consented"
            advice = f"Add --forward-routes {prefix} to this node's options, "
            advice += "or add the route again without this gateway."
            yield Trouble(
                "gateway-unusable", text, about=str(prefix), advice=advice, lasts_s=_TROUBLE_GRACE_S
            )
        for prefix, path in self._paths.items():
            if self._filters and self._filters.dropping_rules.get(prefix):
                advice = f"Let the firewall forward from {self._mesh.interface} to {prefix}."
            elif path.error:
                advice = "Repair that, or add the route again without this gateway."
            else:
                continue
            text = f"this gateway of {prefix} {path.error or path.note}"
            yield Trouble(
                "gateway-unusable", text, about=str(prefix), advice=advice, lasts_s=_TROUBLE_GRACE_S
            )


class StoredState(NamedTuple):
    """Each route's last gateway, the routes that this host serves, and `RouteClient.sites`.

    `STATE_FILE` keeps them across restarts (docs/internals/state.md).
    """

    gateways: Mapping[Network, PeerName]
    served: frozenset[Network]
    sites: Mapping[Network, Network]


def read_state(path: Path) -> StoredState:
    """Return the stored state, which is empty if the file is missing or damaged."""
    try:
        fields = json.loads(parse_record_file(path.read_bytes()))
        return StoredState(
            {ip_network(key): PeerName.parse(each) for key, each in fields["gateways"].items()},
            frozenset(map(ip_network, fields["specific"])),
            {ip_network(key): ip_network(lan) for key, lan in fields.get("sites", {}).items()},
        )
    except OSError, ValueError:
        return StoredState({}, frozenset(), {})


def write_state(path: Path, state: StoredState) -> None:
    """Store the state, or delete the file if it is empty. Raises OSError."""
    fields = {
        "gateways": {str(prefix): str(peer) for prefix, peer in state.gateways.items()},
        # The format has an object here, of which readers use only the keys.
        "specific": dict.fromkeys(sorted(map(str, state.served)), 0),
        "sites": {str(prefix): str(lan) for prefix, lan in state.sites.items()},
    }
    if any(fields.values()):
        write_record_file(path, json.dumps(fields).encode())
    else:
        path.unlink(missing_ok=True)
