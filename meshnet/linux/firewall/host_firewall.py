"""Applies a node's desired firewall state to the host, and removes it."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import reduce

from meshnet.errors import MeshError, TapError, reason_of
from meshnet.ids import Network
from meshnet.linux import kernel, privileges
from meshnet.linux.bridge import is_node_device
from meshnet.linux.firewall import (
    br_netfilter,
    conntrack,
    forwarding,
    gateway_bridge,
    inspection,
    iptables,
    nftables,
)
from meshnet.linux.firewall.container_rules import build_dnat_tables, build_timeout_table
from meshnet.linux.firewall.incremental.writer import GenerationDetector, ModelWriter
from meshnet.linux.firewall.interfaces import Interfaces
from meshnet.linux.firewall.isolation_rules import (
    ISOLATION,
    NAT,
    Boundary,
    Policy,
    Routing,
    build_forwarding_table,
    build_isolation_tables,
    plan_boundary,
)
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.stale_flows import NatState, StaleFlows
from meshnet.linux.firewall.survey import Survey, survey_firewall
from meshnet.linux.firewall.tables import (
    IP_FAMILIES,
    POLICY,
    Ruleset,
    Table,
    build_removal_script,
    build_table_id,
    escape_interface,
    find_incremental_kind,
    merge_tables,
    parse_table_interface,
)
from meshnet.linux.links import set_device_sysctl
from meshnet.linux.routing.subnet_table import remove_subnet_routes
from meshnet.values import Value

# Listing the interfaces is slow with many containers, so not every `apply` repeats it.
_FORWARDING_DEVICES_TTL_S = 4.0
# The event loop reads the notifications of a transaction a moment after its generation has begun.
_NOTIFICATION_DELAY_S = 0.05


class Outcome(Value):
    """The state of the host firewall after `HostFirewall.apply`.

    ``table_errors`` says why a table could not be written, and ``error`` why any other step failed.
    ``not_forwarding`` names the interfaces that need IPv4 forwarding and have it disabled
    individually. ``br_netfilter_error`` says why br_netfilter is needed but not in force.
    ``has_br_netfilter`` says whether that module was loaded, and is None if no feature needs it.
    ``has_egress`` says whether the host is the default gateway of containers or pods.
    ``boundaries`` has the isolation rules' plan for each IP version.
    """

    table_errors: dict[TableId, str]
    error: str
    not_forwarding: tuple[str, ...]
    br_netfilter_error: str
    has_br_netfilter: bool | None = None
    lacks_ipv6_forwarding: bool = False
    has_egress: bool = False
    boundaries: Mapping[int, Boundary] = {}


class HostFirewall:
    """The owner of one node's nftables tables, iptables rules and forwarding sysctls.

    Its methods block, and may be called from any thread. All state lives in the kernel, where a
    restarted node finds it.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._generations = GenerationDetector(_NOTIFICATION_DELAY_S)
        self._writer = ModelWriter(generations=self._generations)
        self._br_netfilter = br_netfilter.BridgeNetfilter()
        self._survey: Survey | None = None
        self._interface = ""
        self._nat: NatState | None = None
        """The address translation against which conntrack was last checked."""
        self._has_loopback_guard = False
        self._replaces_rp_filter = False
        self._forwarding_devices: list[str] = []
        self._forwarding_devices_expiry = 0.0
        self._boundaries: dict[int, Boundary] = {}
        self._is_removed = False

    def apply(
        self, host: Interfaces, rulesets: Sequence[Ruleset], policy: Policy
    ) -> Outcome | None:
        """Make the host's firewall match ``rulesets``, and isolate the overlay from the outside.

        Returns None after `remove`. Raises OSError if the kernel's state cannot be read.
        """
        with self._lock:
            return None if self._is_removed else self._apply(host, rulesets, policy)

    def is_current(self) -> bool:
        """Return True if no other process has changed the nftables ruleset since `apply`."""
        return self._generations.is_current()

    def ignore_generation(self, generation: int) -> None:
        """Do not survey the firewall because of the transaction that created ``generation``."""
        self._generations.ignore_generation(generation)

    def read_revision(self) -> int:
        """Return a number that changes with all but the ignored transactions. Raises OSError."""
        return nftables.read_generation() - self._generations.ignored_transactions

    def remove(self, interface: str) -> None:
        """Remove all rules for ``interface``, and ignore any later `apply`. Raises TapError."""
        with self._lock:
            self._is_removed = True
            with contextlib.suppress(OSError):  # A flush may have deleted the kernel's record.
                self._br_netfilter.release(self._interface)
            remove_rules({interface, self._interface or interface})

    def _apply(self, host: Interfaces, rulesets: Sequence[Ruleset], policy: Policy) -> Outcome:
        interface, survey = host.overlay.name, self._update_survey()
        if interface != self._interface:
            self._adopt(interface, survey)
        nat = reduce(NatState.merged, (each.nat for each in rulesets), NatState())
        is_routing = {version: bool(policy.list_exposed(host, version)) for version in IP_FAMILIES}
        routes_services = any(each.routes_services for each in rulesets)
        vip_ranges = [network for each in rulesets for network in each.vip_ranges]
        routes_loopback = any(each.routes_loopback for each in rulesets)
        masqueraded = {version: nat.select(version).masqueraded for version in IP_FAMILIES}
        for version in policy.list_routed_versions(host):
            is_routing[version] |= bool(masqueraded[version]) or routes_services
        is_routing[4] |= bool(vip_ranges and host.list_networks(4))
        policy = policy._replace(
            forwarded=[network for each in rulesets for network in each.forwarded],
            via_gateways=[network for each in rulesets for network in each.via_gateways],
        )
        gateway_versions = set(filter(host.list_networks, {n.version for n in policy.forwarded}))
        is_routing |= dict.fromkeys(gateway_versions, True)
        exempting = [
            backend
            for version in IP_FAMILIES
            for backend in survey.list_exempting_backends(version, overrides_any=routes_services)
        ]
        replaces_rp_filter = (
            any(each.has_detours for each in rulesets) and gateway_bridge.is_filter_strict()
        )
        self._close_unneeded(
            interface,
            has_loopback_guard=bool(masqueraded[4]) or routes_loopback,
            is_routing=is_routing[4],
            replaces_rp_filter=replaces_rp_filter,
        )
        filters_bridge = any(each.filters_bridge for each in rulesets) or _is_policy_active(host)
        # A gateway's replies are bridged to a container. If conntrack missed them, another firewall
        # would drop the container's further packets as invalid.
        is_asymmetric = any(nat.masqueraded or each.version == 6 for each in policy.via_gateways)
        filters_bridge |= is_asymmetric and bool(nat.addresses) and survey.has_foreign_rules
        is_kubernetes = any(each.needs_br_netfilter for each in rulesets)
        filters_ipv6 = filters_bridge or (is_kubernetes and policy.routes_ipv6)
        filtered = IP_FAMILIES if filters_ipv6 else (4,) if is_kubernetes else ()
        self._br_netfilter.prepare(host.overlay, filtered, is_kubernetes=is_kubernetes)
        tables = [table for each in rulesets for table in each.tables]
        tables += (
            build_timeout_table(interface, v) for v in gateway_versions if not masqueraded[v]
        )
        tables += self._br_netfilter.build_record(interface)
        tables += self._build_own_tables(
            *(host, policy, survey, is_routing, exempting, vip_ranges, masqueraded),
            routes_services=routes_services,
            filters_bridge={4: filters_bridge, 6: filters_ipv6},
        )
        if replaces_rp_filter:
            tables.append(gateway_bridge.build_filter_table(interface))
        replaced = self._writer.write_tables(merge_tables(tables).values())
        if replaces_rp_filter:
            is_guarded = build_table_id("ip", ISOLATION, interface) not in self._writer.errors
            gateway_bridge.set_filter(is_loosened=is_guarded)
        # Forwarding is opened only behind the rules that confine it.
        for version, family in IP_FAMILIES.items():
            guards = (build_table_id(family, kind, interface) for kind in (ISOLATION, NAT))
            is_routing[version] &= self._writer.errors.keys().isdisjoint(guards)
        error = ""
        try:
            for backend, chain in survey.forward_chains.items():
                version = backend.version
                exposed = policy.list_exposed(host, version)
                has_routes = any(each.version == version for each in policy.via_gateways)
                matches = iptables.build_accept_matches(
                    interface,
                    host.list_networks(version) if is_routing[version] else (),
                    exposed if has_routes else (),
                    is_bridging=any(each.is_bridging for each in rulesets),
                    is_exposed=bool(exposed),
                )
                desired = matches if backend in exempting else ()
                is_diverted = filters_bridge and self._br_netfilter.is_diverting(version)
                needs_bypass = is_diverted and iptables.has_foreign_rules(chain)
                leading = [iptables.build_bridged_match(interface)] if needs_bypass else []
                iptables.reconcile_accepts(backend, chain, desired, interface.__eq__, leading)
            if is_routing[4]:
                forwarding.enable()
            if is_routing[4] and (nat.published or routes_loopback):
                set_device_sysctl(interface, "ipv4", "route_localnet", 1)
            if policy.via_gateways:  # rp_filter must see the mark of a subnet route's replies.
                set_device_sysctl(interface, "ipv4", "src_valid_mark", 1)
            nat_tables = (build_table_id(each, NAT, interface) for each in IP_FAMILIES.values())
            is_rewritten = any(each in replaced for each in nat_tables)
            self._delete_stale_flows(host, nat, policy, is_rewritten=is_rewritten)
        except (MeshError, OSError) as failure:
            error = reason_of(failure)
        needed = dict.fromkeys((interface, *host.egress)) if is_routing[4] and not error else {}
        disabled = tuple(forwarding.find_disabled(needed))
        # The exemptions come first, so that the other firewall drops no bridged packet meanwhile.
        br_netfilter_error = self._br_netfilter.enable(host.overlay)
        return Outcome(
            *(self._writer.errors, error, disabled),
            *(br_netfilter_error, self._br_netfilter.has_module),
            policy.routes_ipv6 and is_routing[6] and not forwarding.is_ipv6_enabled(),
            has_egress=any(masqueraded.values()) or routes_services,
            boundaries=self._boundaries.copy(),
        )

    def _close_unneeded(
        self,
        interface: str,
        *,
        has_loopback_guard: bool,
        is_routing: bool,
        replaces_rp_filter: bool,
    ) -> None:
        """Restore the sysctls that are no longer needed, before their guard rules are removed."""
        if self._has_loopback_guard and not has_loopback_guard:
            set_device_sysctl(interface, "ipv4", "route_localnet", 0)
        self._has_loopback_guard = has_loopback_guard
        if self._replaces_rp_filter and not replaces_rp_filter:
            gateway_bridge.set_filter(is_loosened=False)
        self._replaces_rp_filter = replaces_rp_filter
        if not is_routing and forwarding.is_enabled_by_node():
            _release_forwarding({interface})

    def _build_own_tables(
        self,
        host: Interfaces,
        policy: Policy,
        survey: Survey,
        is_routing: dict[int, bool],
        exempting: Collection[iptables.Backend],
        vip_ranges: Sequence[Network],
        masqueraded: Mapping[int, Collection[bytes]],
        *,
        routes_services: bool,
        filters_bridge: Mapping[int, bool],
    ) -> Iterator[Table]:
        """Yield the tables that isolate the overlay, and confine the forwarding opened for it."""
        for version, is_needed in is_routing.items():
            is_by_node = version == 4 and is_needed and not forwarding.is_enabled_by_others()
            if is_by_node:
                others = _find_routing_interfaces(survey.tables, {host.overlay.name})
                yield build_forwarding_table(
                    host, self._list_forwarding_devices(), others, routes_services=routes_services
                )
            is_exempted = any(each.version == version for each in exempting)
            routing = Routing(is_needed, is_by_node, is_exempted, filters_bridge[version])
            boundary = plan_boundary(version, host, policy, survey, routing)
            self._boundaries[version] = boundary
            yield from build_isolation_tables(host, boundary, vip_ranges, masqueraded[version])
        # Kubernetes has such rules of its own, and guests on an external bridge may route via this
        # host. The kernel lets no user namespace change a packet's DSCP.
        is_dedicated = is_node_device(host.overlay) and not routes_services
        if survey.has_foreign_nat and is_dedicated and not privileges.is_in_user_namespace():
            yield from build_dnat_tables(host, policy.unmasqueraded)

    def _list_forwarding_devices(self) -> list[str]:
        if time.monotonic() >= self._forwarding_devices_expiry:
            self._forwarding_devices = forwarding.list_forwarding_devices()
            self._forwarding_devices_expiry = time.monotonic() + _FORWARDING_DEVICES_TTL_S
        return self._forwarding_devices

    def _update_survey(self) -> Survey:
        has_changed = False
        with contextlib.suppress(OSError):  # Without nftables, writing a table reports the cause.
            has_changed = self._generations.has_foreign_changes()
        if has_changed:
            self._writer.verify()
        digest = inspection.digest_legacy_tables()
        if has_changed or self._survey is None or digest != self._survey.legacy_digest:
            before, self._survey = self._survey, None  # A failed survey must be repeated.
            self._survey = survey_firewall(before)
        return self._survey

    def _adopt(self, interface: str, survey: Survey) -> None:
        """Take over the rules for ``interface``, and those for interfaces that no longer exist."""
        is_ours = _select_interfaces({interface})
        # A feature that writes its own tables knows only those of the current interface.
        own = (table for table in survey.tables if is_ours(parse_table_interface(table)))
        self._writer.adopt(table for table in own if not find_incremental_kind(table, interface))
        self._br_netfilter.adopt(interface)
        for backend, chain in survey.forward_chains.items():
            with contextlib.suppress(MeshError):  # A rule for a missing interface matches nothing.
                iptables.reconcile_accepts(
                    backend, chain, (), lambda name: name != interface and is_ours(name)
                )
        self._interface = interface
        self._replaces_rp_filter = True  # An earlier run may have loosened it.
        self._has_loopback_guard |= build_table_id("ip", NAT, interface) in survey.tables
        addresses: frozenset[bytes] = frozenset()
        for family in IP_FAMILIES.values():
            if (table := build_table_id(family, NAT, interface)) in survey.tables:
                with contextlib.suppress(FileNotFoundError):  # Another program has deleted it.
                    addresses |= frozenset(nftables.read_elements(table, "masqueraded"))
        # Containers may have exited while the node was stopped.
        self._nat = self._nat or NatState(addresses, addresses)

    def _delete_stale_flows(
        self, host: Interfaces, nat: NatState, policy: Policy, *, is_rewritten: bool
    ) -> None:
        if nat != self._nat or is_rewritten:
            exempt = [*(each.network for each in host.addresses), *policy.unmasqueraded]
            stale = StaleFlows(self._nat, nat, host.local, exempt, is_rewritten=is_rewritten)
            try:
                if stale.hints:
                    conntrack.delete_flows(stale, stale.hints)
            except OSError as error:
                if error.errno not in nftables.NO_SUBSYSTEM:
                    raise
                kernel.worked_around.add(kernel.CTNETLINK)  # The entries expire.
            self._nat = nat


def list_own_kinds(interface: str) -> set[str]:
    """Return which of `ISOLATION`, `NAT` and `INCREMENTAL_KINDS` have a table for ``interface``.

    Raises OSError.
    """
    tables = nftables.list_tables()
    kinds = {
        kind
        for kind in (ISOLATION, NAT)
        if any(build_table_id(each, kind, interface) in tables for each in IP_FAMILIES.values())
    }
    return kinds | {kind for table in tables if (kind := find_incremental_kind(table, interface))}


def has_isolation(interface: str) -> bool:
    """Return True if the kernel has rules that isolate ``interface``. Raises OSError.

    The table alone is no evidence, because it also holds the guards of NAT and DNS.
    """
    tables = (build_table_id(family, ISOLATION, interface) for family in IP_FAMILIES.values())
    return any(nftables.read_rules(table, "to_host") for table in tables)


def has_policy_tables(interface: str) -> bool:
    """Return True if the kernel has a table of the policy for ``interface``."""
    with contextlib.suppress(OSError):  # Without nftables, there is none.
        return bool(interface) and POLICY in list_own_kinds(interface)
    return False


def _is_policy_active(host: Interfaces) -> bool:
    """Return True if the policy's rules see the bridge's traffic, and so must keep seeing it."""
    is_filtered = host.overlay.filtered_versions == IP_FAMILIES.keys()
    return is_filtered and inspection.has_policy_rules(host.overlay.name)


def remove_rules(interfaces: Collection[str]) -> None:
    """Remove the firewall state and the subnet routes for these interfaces, and for missing ones.

    Raises TapError on failure. The tables go last, because they guard what the other steps close.
    """
    try:
        survey, is_ours = survey_firewall(), _select_interfaces(interfaces)
        tables = [table for table in survey.tables if is_ours(parse_table_interface(table))]
        remove_subnet_routes(interfaces)
        gateway_bridge.set_filter(is_loosened=False)
        if forwarding.is_enabled_by_node():
            _release_forwarding(interfaces)
        for interface in interfaces:
            if build_table_id("ip", NAT, interface) in tables:
                set_device_sysctl(interface, "ipv4", "route_localnet", 0)
            br_netfilter.restore_options(interface)
        for backend, chain in survey.forward_chains.items():
            iptables.reconcile_accepts(backend, chain, (), is_ours)
        if tables:
            nftables.load(build_removal_script(tables))
    except (MeshError, OSError) as error:
        reason = reason_of(error)
        raise TapError(
            f"cannot remove meshnet's firewall rules: {reason}; fix that, and run `meshnet reset`"
        ) from error


def _select_interfaces(interfaces: Collection[str]) -> Callable[[str], bool]:
    """Return a test for the plain or escaped names of ``interfaces`` and of missing interfaces."""
    others = {escape_interface(name) for _, name in socket.if_nameindex() if name not in interfaces}
    return lambda name: bool(name) and escape_interface(name) not in others


def _release_forwarding(interfaces: Collection[str]) -> None:
    """Disable the forwarding that a node has enabled, unless another node on the host needs it."""
    if not _find_routing_interfaces(nftables.list_tables(), interfaces):
        forwarding.disable()


def _find_routing_interfaces(tables: Collection[TableId], ours: Collection[str]) -> list[str]:
    """Return the interfaces, other than ``ours``, for which a node has installed IPv4 NAT rules."""
    names = {parse_table_interface(table) for table in tables} - {"", *map(escape_interface, ours)}
    wanted = {name for name in names if build_table_id("ip", NAT, name) in tables}
    # Listing the interfaces is slow with many containers, and most hosts have only one node.
    interfaces = socket.if_nameindex() if wanted else ()
    return sorted(name for _, name in interfaces if escape_interface(name) in wanted)
