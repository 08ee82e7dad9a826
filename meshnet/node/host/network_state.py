"""Classifies the host's network as underlay or overlay, and maintains the node's routing tables."""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import time
from collections.abc import Collection, Iterable, Mapping, Sequence

from meshnet.ids import Interface, Network
from meshnet.linux.addresses import HostAddress, host_addresses, most_useful
from meshnet.linux.device_stack import DeviceStack
from meshnet.linux.links import Link, list_links
from meshnet.linux.routing.overlay_table import (
    Capture,
    find_captures,
    list_policy_rules,
    plan_overlay_table,
    select_overlay_routes,
    write_overlay_table,
)
from meshnet.linux.routing.pins import is_pin, remove_orphan_pins
from meshnet.linux.routing.route_filter import list_relevant_routes
from meshnet.linux.routing.route_sync import describe_error
from meshnet.linux.routing.routes import RTN_UNICAST, RTN_UNREACHABLE, Route, covers
from meshnet.linux.routing.rules import NODE_TABLES, TABLE, Rule
from meshnet.linux.routing.underlay_bypass import (
    UnderlayBypass,
    compute_bypass_routes,
    find_replaced_routes,
    has_strict_rp_filter,
    partition_routes,
    recover_default_routes,
)
from meshnet.troubles import Trouble
lazy from meshnet.report import RouteNote

# Processing this many routes takes 0.2 s. An Internet router has a million, but few overlap the
# overlay, and the rest are filtered out before parsing.
MAX_ROUTES = 8192
# A VPN adds its rules and routes in several steps.
_CAPTURE_GRACE_S = 1.0

# Slow work stalls the event loop that forwards frames, so it runs only when needed. Work is given
# at most a twentieth of the time, unless it is both quick and needed.
_MAX_QUICK_S = 0.1
_DUTY_CYCLE = 0.05


class Throttle:
    """Schedules a recurring task, such as a route scan, by demand and by its last CPU cost."""

    def __init__(self) -> None:
        self._is_needed = True
        self._took_s = 0.0
        self._cooldown_until = 0.0

    def is_due(self, now: float, *, is_needed: bool) -> bool:
        """Return True if the throttled task should run now; remember a request that must wait."""
        self._is_needed |= is_needed
        has_cooled_down = now >= self._cooldown_until
        if self._took_s <= _MAX_QUICK_S:
            return self._is_needed or has_cooled_down
        return self._is_needed and has_cooled_down

    def wait_s(self, now: float) -> float | None:
        """Return the seconds until the throttled task may run, or None if no run is requested."""
        return max(0.0, self._cooldown_until - now) if self._is_needed else None

    def record_run(self, now: float, took_s: float) -> None:
        """Start the throttled task's cooldown after a run that used ``took_s`` CPU seconds."""
        self._is_needed = False
        self._took_s = took_s
        self._cooldown_until = now + took_s / _DUTY_CYCLE


class HostNetwork:
    """A snapshot of the host's devices, addresses and routes, updated by `refresh`."""

    def __init__(self, tap: str = "", own: Iterable[Interface] = ()) -> None:
        """Create an empty host network snapshot for ``tap`` and the overlay addresses ``own``."""
        self.tap = tap
        self._tap_index = 0
        self.own = tuple(own)
        self.notes: list[RouteNote] = []
        """Route diagnostics for `status` and `explain`."""
        self.troubles: list[Trouble] = []
        """Health warnings for policy rules that take packets away from the overlay."""
        self.addresses: list[HostAddress] = []
        """The host's underlay addresses."""
        self.overlay_hosts: set[str] = set()
        """The host's overlay addresses."""
        self._overlay_addresses: list[HostAddress] = []
        self._bypass = UnderlayBypass()
        self._devices: list[Link] = []
        self._stack = DeviceStack((), ())
        self._under: list[Route] = []
        self._over: set[Network] = set()
        """The networks that are routed via the overlay."""
        self._throttle = Throttle()

    def refresh(
        self, *, devices_changed: bool = True, routes_changed: bool = True
    ) -> list[HostAddress]:
        """Re-read the host's network, update the bypass routes, and return the underlay addresses.

        Pass ``routes_changed`` if a route change may affect the underlay bypass. Raises OSError.
        """
        if devices_changed or not self._devices:
            self._devices = list_links()
            self._track_tap_name()
        found = host_addresses()
        configured = {interface.ip for interface in self.own}
        others = [entry for entry in found if not (entry.ours or entry.address in configured)]
        addressed = {entry.interface for entry in others if entry.is_usable}
        # Another node's TAP device may have no alias, but its addresses are marked.
        tuns = {device.name for device in self._devices if device.kind == "tun"}
        taps = {entry.interface for entry in found if entry.ours} & tuns
        before, self._stack = self._stack, DeviceStack(self._devices, taps | {self.tap}, addressed)
        overlay = self._stack.overlay_names
        self.addresses = [entry for entry in others if entry.interface not in overlay]
        self._overlay_addresses = [
            entry
            for entry in found
            if entry.ours or entry.address in configured or entry.interface in overlay
        ]
        self.overlay_hosts = {str(entry.address) for entry in self._overlay_addresses}
        stack_changed = (before.overlay, before.shared) != (self._stack.overlay, self._stack.shared)
        if self._throttle.is_due(time.monotonic(), is_needed=routes_changed or stack_changed):
            started_at = time.thread_time()
            self._update_tables()
            self._throttle.record_run(time.monotonic(), time.thread_time() - started_at)
        else:
            self._bypass.reconcile_rules()
        return self.addresses

    def _track_tap_name(self) -> None:
        """Track the TAP device's name by its interface index, as it may be renamed."""
        for device in self._devices:
            if device.index == self._tap_index or (not self._tap_index and device.name == self.tap):
                self.tap, self._tap_index = device.name, device.index

    @property
    def next_refresh_s(self) -> float | None:
        """Seconds until a deferred re-read of the host's routes is due, or None if not pending."""
        return self._throttle.wait_s(time.monotonic())

    def is_relevant(self, networks: Iterable[Network], devices: Collection[int]) -> bool:
        """Return True if routes to ``networks`` via ``devices`` may affect the underlay bypass."""
        return not self._stack.overlay.isdisjoint(devices) or any(
            not network.prefixlen
            or any(covers(network, known) or covers(known, network) for known in self._over)
            for network in networks
        )

    def select_advertised(self, peers: Collection[str], limit: int, with_ipv6: bool) -> list[str]:
        """Return the underlay addresses to advertise, best first, given the current ``peers``."""
        gateway_devices = {
            device for route in self._under if route.has_gateway for device in route.devices
        }
        uplinks = {device.name for device in self._devices if device.index in gateway_devices}
        usable = [
            entry
            for entry in self.addresses
            if entry.is_usable and (with_ipv6 or entry.address.version == 4)
        ]
        inner = {e.interface for e in usable if self._stack.is_inner(e.interface)} - uplinks
        peer_addresses = [ipaddress.ip_address(peer) for peer in peers]
        return most_useful(usable, limit, inner=inner, ways_out=uplinks, peers=peer_addresses)

    def close(self) -> None:
        """Remove the routes and rules that no remaining device needs; close the devices first."""
        with contextlib.suppress(OSError):  # The next start retries.
            if not self._is_default_route_replaced():
                self.tap, self._tap_index, self.own, self._throttle = "", 0, (), Throttle()
                self.refresh()

    def _is_default_route_replaced(self) -> bool:
        """Return True if only the bypass table still holds the host's original default route.

        The next start needs it to reach its peers, because a default route via the overlay has
        replaced it, on a bridge that outlives the node.
        """
        try:
            routes = list_relevant_routes((), self._stack.overlay, (), limit=MAX_ROUTES)
        except OSError:
            return False  # With too many routes, no bypass is installed either.
        under, over = partition_routes(routes, self._stack.overlay, self._stack.shared, ())
        replaced = find_replaced_routes(over, under, self._under)
        return any(not route.network.prefixlen for route in replaced)

    def _update_tables(self) -> None:
        own = [interface.network for interface in self.own if interface.network.num_addresses > 1]
        taps = {device.name: device.index for device in self._devices if device.is_open_tap}
        tap = taps.get(self.tap, 0)
        rules = list_policy_rules()
        tables = {rule.table for each in rules.values() for rule in each if rule.is_foreign}
        try:
            routes = list_relevant_routes(
                self._over.union(own), self._stack.overlay, (TABLE,), MAX_ROUTES, tables
            )
        except OSError as error:
            if error.errno != errno.E2BIG:
                raise
            # Install no bypass, and remove any existing bypass routes.
            ours = list_relevant_routes((), (), (TABLE,), limit=4 * MAX_ROUTES)
            self._update_overlay_table(
                [r for r in ours if r.table in NODE_TABLES or is_pin(r)], rules
            )
            self._bypass.reconcile([], ours, tap, set(taps.values()))
            reason = f"more than {MAX_ROUTES} routes of this host overlap the overlay's routes"
            self.notes = build_no_bypass_notes(own, reason)
            self._over = set()
            return
        under, over = partition_routes(routes, self._stack.overlay, self._stack.shared, own)
        # A route that has disappeared with its device was not replaced.
        existing = {device.index for device in self._devices}
        before = [route for route in self._under if existing.issuperset(route.devices)]
        under += find_replaced_routes(over, under, before or recover_default_routes(routes))
        self._under = under
        self._over = {route.network for route in over}
        # First, because the bypass rule must then move ahead of the overlay table's rule.
        shadowed = self._update_overlay_table(routes, rules)
        desired = compute_bypass_routes(over, under) if tap else []
        self._bypass.reconcile(desired, routes, tap, set(taps.values()))
        names = {device.index: device.name for device in self._devices}
        self.notes = build_overlap_notes(own, [*under, *shadowed], names)
        if failure := self._bypass.error:
            networks = [route.network for route in desired if route.kind == RTN_UNICAST]
            self.notes += build_no_bypass_notes(networks, failure)
        else:
            self.notes += build_bypass_notes(own, under, self._bypass.table, names)

    def _update_overlay_table(
        self, routes: Sequence[Route], rules: Mapping[int, Sequence[Rule]]
    ) -> list[Route]:
        """Keep the overlay ahead of other routing tables; return their routes that it shadows."""
        indexes = {device.name: device.index for device in self._devices}
        subnets = {(e.network, indexes.get(e.interface, 0)) for e in self._overlay_addresses}
        overlay = select_overlay_routes(routes, self._stack.overlay, subnets)
        plan, failure = plan_overlay_table(overlay, routes, rules), ""
        try:
            write_overlay_table(plan, routes, rules)
            remove_orphan_pins([network for network, _ in subnets], routes)
        except OSError as error:
            failure = describe_error(error)
        self.troubles = build_capture_troubles(find_captures(plan, routes), failure)
        return [each.route for each in plan.overridden if each.route is not None]


def build_capture_troubles(captures: Iterable[Capture], failure: str) -> list[Trouble]:
    """Build a health warning for each policy rule that takes packets away from the overlay.

    ``failure`` is the reason, if any, why the node could not write its overlay table.
    """
    by_rule: dict[tuple[int, Rule], list[Capture]] = {}
    for capture in captures:
        by_rule.setdefault((capture.network.version, capture.rule), []).append(capture)
    troubles = []
    for (version, rule), group in by_rule.items():
        ip = "ip -6" if version == 6 else "ip"
        networks = list(dict.fromkeys(str(capture.network) for capture in group))
        action = rule.reject or f"lookup {rule.table}"
        text = (
            f"this host cannot reach overlay addresses in {', '.join(networks)}, because policy "
            f"rule {rule.priority} ({action}) takes precedence; see `{ip} rule`"
        )
        if rule.reject:
            advice = "Delete the rule, or restrict it to other destinations."
            selector = f" to {rule.destination}" if rule.destination else ""
            commands = [f"{ip} rule delete priority {rule.priority}{selector} {rule.reject}"]
        else:
            advice = (
                "Exclude these addresses in the VPN or other program that owns the rule. If the "
                "host needs them there, move the mesh to another range."
            )
            commands = [f"{ip} route replace {_describe_throw(capture)}" for capture in group]
        text += f"; {failure}" if failure else ""
        command = " && ".join(dict.fromkeys(commands))
        about = " ".join(networks)
        troubles.append(
            Trouble(
                "policy-rule",
                text,
                about=about,
                advice=advice,
                command=command,
                lasts_s=_CAPTURE_GRACE_S,
            )
        )
    return troubles


def _describe_throw(capture: Capture) -> str:
    """Describe, for ip-route(8), a throw route that overrides a capturing route."""
    route = capture.route
    is_same = route is not None and route.network == capture.network
    metric = f" metric {route.priority}" if route and is_same and route.priority else ""
    return f"throw {capture.network} table {capture.rule.table}{metric}"


def build_overlap_notes(
    own: Sequence[Network], under: Sequence[Route], names: dict[int, str]
) -> list[RouteNote]:
    """Build a status note for each overlay network, flagging overlaps with underlay routes."""
    notes: list[RouteNote] = []
    for network in own:
        overlapping = _find_overlaps(network, under)
        if overlapping:
            where = " and ".join(
                f"{route.network} ({', '.join(names.get(d, '?') for d in route.devices)})"
                for route in overlapping[:2]
            )
            more = f" and {len(overlapping) - 2} more" if len(overlapping) > 2 else ""
            text = (
                f"the overlay network {network} overlaps {where}{more} on this host, so parts of "
                "either may be unreachable; delete such a route if it is left over from another "
                "network and no container uses it any more, or else choose another --address or "
                "--ipalloc-range"
            )
        else:
            text = (
                f"{network} is the overlay network: if this is an overlay address, use the host's "
                "underlay address instead"
            )
        notes.append({"network": str(network), "text": text, "is_wrong": bool(overlapping)})
    return notes


def build_no_bypass_notes(networks: Iterable[Network], reason: str) -> list[RouteNote]:
    """Build warnings for networks for which the underlay bypass could not be installed."""
    return [
        {
            "network": str(network),
            "text": f"{network} is routed via the overlay, and the node cannot bypass that route "
            f"to reach peers there: {reason}",
            "is_wrong": True,
        }
        for network in networks
    ]


def build_bypass_notes(
    own: Sequence[Network], under: Sequence[Route], table: Iterable[Route], names: dict[int, str]
) -> list[RouteNote]:
    """Build status notes for underlay bypass routes that are unreachable or fail rp_filter."""
    notes: list[RouteNote] = []
    for route in table:
        network, texts = route.network, []
        is_wrong = network not in own or bool(_find_overlaps(network, under))
        if route.kind == RTN_UNREACHABLE:
            text = f"{network} is routed via the overlay, and this host has no underlay route to it"
            if not network.prefixlen:
                text += "; keep the previous default route too, with a higher metric"
            # For any other network this is intended: its hosts are reached through a peer.
            is_wrong = not network.prefixlen
            texts.append(text)
        elif route.kind == RTN_UNICAST and network.version == 4:
            devices = [names[device] for device in route.devices if device in names]
            texts += (
                f"{device} drops packets from peers in {network}, as rp_filter is strict and their "
                f"route is via the overlay: sysctl net.ipv4.conf.{device}.rp_filter=2"
                for device in devices
                if has_strict_rp_filter(device)
            )
        notes += ({"network": str(network), "text": t, "is_wrong": is_wrong} for t in texts)
    return notes


def _find_overlaps(network: Network, under: Iterable[Route]) -> list[Route]:
    """Return the underlay routes, except default routes, that overlap ``network``."""
    return [
        route
        for route in under
        if route.kind == RTN_UNICAST
        and not route.is_catch_all
        and (covers(route.network, network) or covers(network, route.network))
    ]
