"""Keeps the node's own packets off the overlay, regardless of the host's routes.

An overlay route can cover a peer's underlay address: the overlay prefix may equal the hosts' own,
or the default route may point at a peer. Links and sessions would then run through the mesh that
depends on them. Packets with the node's fwmark therefore consult a bypass table first. It holds the
underlay next hop for each network routed via the overlay, and a throw route wherever the main table
has a more specific route. Unmarked packets never use it.

Underlay next hops come from the main table, so a VPN that captures all traffic with its own policy
rules is not used for networks routed via the overlay.

All nodes on a host share the rule and the table. Each uses its TAP device's index as the route
metric, so that it can identify its own routes and remove those of dead nodes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from meshnet.ids import Network
from meshnet.linux.routing.route_sync import describe_error, is_same_route, send_batch
from meshnet.linux.routing.routes import (
    MAIN,
    PROTO_MESHNET,
    RTN_THROW,
    RTN_UNICAST,
    RTN_UNREACHABLE,
    Route,
    build_delete_request,
    build_replace_request,
    covers,
    sort_by_preference,
)
from meshnet.linux.routing.rules import FAMILIES, NODE_TABLES, TABLE, reconcile_rule


def compute_bypass_routes(over: Sequence[Route], under: Sequence[Route]) -> list[Route]:
    """Compute the bypass table from the overlay routes and the main table's underlay routes.

    The overlay's own subnet may lack an underlay route, and needs none: no peer advertises an
    address in it.
    """
    bypass: dict[Network, Route] = {}
    best = sort_by_preference(under)
    for route in over:
        network = route.network
        underlay = next((other for other in best if covers(other.network, network)), None)
        if underlay is not None and underlay.kind != RTN_THROW:
            bypass[network] = _build_route(network, underlay.kind, underlay)
        elif route.has_gateway:
            bypass[network] = _build_route(network, RTN_UNREACHABLE)
    for other in under:
        if other.network not in bypass and any(covers(outer, other.network) for outer in bypass):
            bypass[other.network] = _build_route(other.network, RTN_THROW)
    return list(bypass.values())


def _build_route(network: Network, kind: int, underlay: Route | None = None) -> Route:
    if underlay is None:
        return Route(network, kind, TABLE, protocol=PROTO_MESHNET)
    return Route(
        network, kind, TABLE, underlay.devices, 0, underlay.next_hop, underlay.scope, PROTO_MESHNET
    )


def find_replaced_routes(
    over: Iterable[Route], under: Iterable[Route], before: Iterable[Route]
) -> list[Route]:
    """Return the former underlay routes (``before``) that an overlay route has replaced.

    `ip route replace default via PEER` removes the route to the peers, although it would still
    work. A route whose device merely became an overlay device, as a bridge does when the TAP device
    joins it, does not count as replaced.
    """
    overlay_routes = {route.network: route for route in over}
    remaining = {route.network for route in under}
    return [
        route
        for route in before
        if route.network not in remaining
        and (other := overlay_routes.get(route.network)) is not None
        and set(other.devices).isdisjoint(route.devices)
    ]


def recover_default_routes(found: Iterable[Route]) -> list[Route]:
    """Recover the underlay's default routes from the bypass table, even a stopped node's.

    Other entries are ignored, as they may derive from a wider route that has since changed.
    """
    return [
        route.replaced(table=MAIN, priority=0)
        for route in found
        if route.table == TABLE and route.kind == RTN_UNICAST and not route.network.prefixlen
    ]


class UnderlayBypass:
    """Reconciles the bypass routing table and its policy rules; reports failure in `error`."""

    def __init__(self) -> None:
        self.error = ""
        """Why a needed bypass could not be installed; empty if there was no failure."""
        self.table: list[Route] = []
        """The routes last written to the bypass table."""
        self._versions: set[int] = set()
        """The IP versions for which any node has bypass routes."""

    def reconcile(
        self, wanted: Sequence[Route], found: Iterable[Route], tap: int, taps: Collection[int]
    ) -> None:
        """Install the underlay bypass routes ``wanted`` for ``tap``, and remove dead nodes' routes.

        ``found`` lists all routes of the host, and ``taps`` the TAP devices of all nodes.
        """
        ours = [r for r in found if r.table == TABLE and r.protocol == PROTO_MESHNET]
        networks = {route.network for route in wanted}
        stale, others, installed = [], [], {}
        for route in ours:
            if route.priority == tap and route.network in networks:
                installed[route.network] = route
            elif route.priority == tap or route.priority not in taps:
                stale.append(route)
            else:
                others.append(route)
        self.table = [route.replaced(priority=tap) for route in wanted]
        self._versions = {route.network.version for route in (*wanted, *others)}
        self.error = ""
        try:
            send_batch([build_delete_request(route) for route in stale])
            changed = [
                route
                for route in self.table
                if not is_same_route(route, installed.get(route.network))
            ]
            for number in send_batch([build_replace_request(route) for route in changed]):
                # The device or gateway is gone, and a notification will follow. Until then, an
                # unreachable route keeps packets off the overlay.
                unreachable = _build_route(changed[number].network, RTN_UNREACHABLE)
                send_batch([build_replace_request(unreachable.replaced(priority=tap))])
        except OSError as error:
            self.error = describe_error(error) if wanted else ""
        self.reconcile_rules()

    def reconcile_rules(self) -> None:
        """Restore the underlay bypass's policy rules if another process moved or removed them."""
        if self.error:
            return
        try:
            for version, family in FAMILIES.items():
                reconcile_rule(family, wanted=version in self._versions)
        except OSError as error:
            self.error = describe_error(error) if self._versions else ""


def partition_routes(
    routes: Iterable[Route],
    overlay: Collection[int],
    shared: Collection[int],
    own: Collection[Network],
) -> tuple[list[Route], list[Route]]:
    """Split routes into underlay routes and overlay routes.

    ``overlay`` holds the overlay's devices. On a device ``shared`` with the underlay, only routes
    to the overlay's ``own`` networks are overlay routes.
    """
    under, over = [], []
    for route in routes:
        if route.table in NODE_TABLES:
            continue
        on_shared = route.network in own and any(device in shared for device in route.devices)
        if on_shared or any(device in overlay for device in route.devices):
            over.append(route)
        elif route.table == MAIN:
            under.append(route)
    return under, over


def has_strict_rp_filter(device: str) -> bool:
    """Return True if strict reverse-path filtering (rp_filter) applies to ``device``.

    The reverse lookup ignores the fwmark, so it drops the replies to bypassed packets.
    """
    levels = []
    for name in ("all", device):
        try:
            path = Path(f"/proc/sys/net/ipv4/conf/{name}/rp_filter")
            levels.append(int(path.read_text(encoding="ascii")))
        except OSError, ValueError:
            levels.append(0)
    return max(levels) == 1
