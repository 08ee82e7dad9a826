"""Buffers the increments of the refusal log until the enforcer sends them to the node. Sans-IO."""

from __future__ import annotations

from collections import Counter
from ipaddress import ip_address

from meshnet.features.policy import Denial
from meshnet.features.policy.engine.engine import PolicyEngine
from meshnet.features.policy.messages import Refusal
from meshnet.ids import Address

MAX_DENIALS = 256
MAX_DENIALS_PER_SOURCE = 32
"""Keeps a port scan from displacing the flows of other sources."""


class DenialBuffer:
    """The connection attempts that enforced policies have dropped since the last `take`."""

    def __init__(self) -> None:
        self._denials: list[Denial] = []
        self._counts_by_source: Counter[str] = Counter()

    def add(self, engine: PolicyEngine, refusal: Refusal, packets: int) -> None:
        """Add new ``packets`` of a flow, unless it is audited, forged or not unicast."""
        is_full = self._counts_by_source[refusal.source] >= MAX_DENIALS_PER_SOURCE
        if is_full or len(self._denials) >= MAX_DENIALS:
            return
        if refusal.is_audit or refusal.direction == "guard":
            return
        source, destination = ip_address(refusal.source), ip_address(refusal.destination)
        if destination.is_multicast or _is_broadcast(engine, destination):
            return
        client = _find_overlay_address(engine, source)
        server = _find_overlay_address(engine, destination) or refusal.destination
        self._counts_by_source[refusal.source] += 1
        self._denials.append(
            Denial(client, server, refusal.protocol, refusal.port, refusal.policies, packets)
        )

    def take(self) -> list[Denial]:
        """Return the buffered denials, and empty the buffer."""
        denials, self._denials = self._denials, []
        self._counts_by_source.clear()
        return denials


def _is_broadcast(engine: PolicyEngine, address: Address) -> bool:
    directed = (each.broadcast_address for each in engine.networks if each.version == 4)
    return str(address) == "255.255.255.255" or any(address == each for each in directed)


def _find_overlay_address(engine: PolicyEngine, address: Address) -> str:
    """Return ``address`` if it is on the overlay, or else its holder's overlay address, or ""."""
    workload = engine.compiler.index.workloads.get(engine.inventory.holders.get(address.packed, ""))
    workload = workload or engine.former_holders.get(address.packed)
    if workload and workload.addresses and address.packed not in workload.addresses:
        return str(ip_address(workload.addresses[0]))
    return str(address) if workload or any(address in each for each in engine.networks) else ""
