"""The state of the host on which the policy's rules depend."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from contextlib import AbstractContextManager

from meshnet.feature import Node
from meshnet.features.attach import provide_ports
from meshnet.features.firewall import FirewallService, provide_firewall
from meshnet.features.ipam import service_of
from meshnet.features.policy import CHANNEL, FEATURE, PORT_GUARDS, Sources
from meshnet.features.policy.messages import SettingsFact
from meshnet.linux.attachments import list_bridge_attachments
from meshnet.linux.bridge import has_dormant_ports, is_node_device
from meshnet.linux.firewall.host_firewall import has_policy_tables
from meshnet.linux.firewall.inspection import has_policy_rules
from meshnet.linux.firewall.tables import Ruleset

# A host without targets cannot know whether it has peers. They redial it within this time.
_SYNC_TIMEOUT_S = 60.0


async def open_host(node: Node, sources: Sources) -> PolicyHost:
    """Connect the policy to the node's firewall service, if the node has an interface."""
    firewall = await node.shared(provide_firewall).start() if node.mesh.interface else None
    return PolicyHost(node, sources, firewall)


class PolicyHost:
    """Has bridged packets filtered while there are policies, and describes the host."""

    def __init__(self, node: Node, sources: Sources, firewall: FirewallService | None) -> None:
        interface = node.mesh.interface
        self.has_rules = has_policy_tables(interface) or has_dormant_ports(interface)
        """True if the kernel may have policy tables or blocked ports for this node."""
        self._node = node
        self._sources = sources
        self._firewall = firewall
        self._is_declared = False
        self._outdated_outcomes: list[object] = []
        """The firewall's outcome before the first pass that has seen the declaration."""

    def watch_firewall(self, callback: Callable[[], None]) -> AbstractContextManager[None]:
        """Return a context in which each pass of the node's firewall calls ``callback``."""
        if self._firewall is None:
            return contextlib.nullcontext()
        return self._firewall.on_applied.subscribe(callback)

    @property
    def is_filtering(self) -> bool:
        """True once the firewall has enabled br_netfilter for the policy, or has failed to."""
        if self._firewall is None or not (self._is_declared and self._outdated_outcomes):
            return False
        return self._firewall.outcome is not self._outdated_outcomes[0]

    async def start_filtering(self) -> None:
        """Ask for br_netfilter. A starting node's firewall applies that later."""
        if (firewall := self._firewall) is None:
            return
        outdated: list[object] = []

        def build(*_: object) -> Ruleset:
            if not outdated:
                outdated.append(firewall.outcome)
            return Ruleset(filters_bridge=True)

        self._is_declared, self._outdated_outcomes = True, outdated
        firewall.declare(FEATURE.name, build)
        await firewall.apply()

    async def resume_filtering(self) -> None:
        """Keep br_netfilter for an earlier run's rules, even if they are flushed and restored."""
        if not self._is_declared and has_policy_rules(self._node.mesh.interface):
            await self.start_filtering()

    async def stop_filtering(self) -> None:
        if self._firewall is not None and self._is_declared:
            self._is_declared = False
            self._firewall.declare(FEATURE.name, lambda *_: Ruleset())
            await self._firewall.apply()

    async def wait_for_policies(self) -> None:
        """Wait for another host's policies, as this host may have lost its own with its state."""
        mesh = self._node.mesh
        has_other_cause = bool(self._sources.all) or self._node.settings[PORT_GUARDS]
        has_lost_state = self.has_rules and not (mesh.has_channel(*CHANNEL) or has_other_cause)
        if has_lost_state or mesh.is_syncing:
            timeout_s = None if has_lost_state and mesh.targets() else _SYNC_TIMEOUT_S
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await mesh.wait_synced()

    async def watch_ports(self) -> Callable[[], bool]:
        """Return a test for whether the node knows all the containers on its bridge."""
        attached = await asyncio.to_thread(list_bridge_attachments, self._node.mesh.interface)
        ports = self._node.shared(provide_ports)
        return lambda: not attached or (ports.running is not None and ports.running.has_synced)

    def build_settings(self) -> SettingsFact:
        """Describe the node's settings and its host's current state for the enforcer."""
        firewall, sources = self._firewall, self._sources.all
        interfaces = firewall.interfaces if firewall is not None else None
        networks = [each.network for each in interfaces.addresses] if interfaces else []
        if (ipam := self._node.shared(service_of).running) is not None:
            networks += (*ipam.addresses.ranges, ipam.addresses.twins.network)
        overlay = interfaces.overlay if interfaces else None
        return SettingsFact(
            self._node.mesh.interface,
            overlay is not None and (overlay.kind != "bridge" or is_node_device(overlay)),
            tuple(sorted(set(map(str, networks)))),
            firewall.br_netfilter_error if firewall is not None and self.is_filtering else "",
            self._node.settings[PORT_GUARDS],
            next((each.pod_prefix for each in sources), ""),
            tuple(name for each in sources for name in each.unguarded_namespaces),
        )
