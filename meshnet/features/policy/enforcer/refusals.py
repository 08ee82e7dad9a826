"""Collects the refused flows that the kernel has logged, and names their ends.

The kernel knows only addresses, which may belong to other containers by the time a user asks.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections import Counter
from collections.abc import Iterator
from ipaddress import ip_address
from itertools import product
from typing import NamedTuple

from meshnet.errors import MeshError
from meshnet.features.policy.engine import guards, rules
from meshnet.features.policy.engine.engine import PolicyEngine
from meshnet.features.policy.engine.proxies import find_container_port
from meshnet.features.policy.messages import Refusal
from meshnet.features.policy.model import DIRECTIONS, PROTOCOLS, Direction
from meshnet.features.policy.native.records import describe_workload
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.incremental.writer import ModelWriter
from meshnet.linux.firewall.nftables import TableId

MAX_REFUSALS = 8192
MAX_REFUSALS_PER_SOURCE = 512
"""Keeps a port scan from displacing the flows of other sources."""
_PROTOCOL_NAMES = {number: name for name, number in PROTOCOLS.items()}


class _Log(NamedTuple):
    """A dynamic set in the kernel. That of the port guards has no ``direction``."""

    table: TableId
    name: str
    counter: str
    direction: Direction | None = None
    is_audit: bool = False


class RefusalLog:
    """The flows that this host has refused or audited within `rules.LOG_TIMEOUT_S`."""

    def __init__(self) -> None:
        self._refusals: dict[tuple[_Log, bytes], Refusal] = {}
        self._counts_by_source: Counter[str] = Counter()
        self._collected: dict[_Log, tuple[int, dict[bytes, int]]] = {}
        """The total and the per-flow packet counts of each log, as last read from the kernel."""

    def list_refusals(self) -> list[Refusal]:
        return list(self._refusals.values())

    def restart_counting(self) -> None:
        """Note that the kernel's logs have been replaced by empty ones."""
        self._collected.clear()

    def collect(self, engine: PolicyEngine, writer: ModelWriter) -> None:
        """Read the kernel's logs that have changed, and empty those that are full."""
        for key, refusal in list(self._refusals.items()):
            if time.time() - refusal.last_seen > rules.LOG_TIMEOUT_S:
                self._remove(key)
        for log in _list_logs(engine):
            with contextlib.suppress(MeshError, OSError):  # The table does not exist.
                total = nftables.read_counters(log.table).get(log.counter, 0)
                previous_total, previous = self._collected.get(log, (0, {}))
                if total == previous_total:
                    continue
                flows = nftables.read_element_counters(log.table, log.name)
                for element, (packets, lifetime_s) in flows.items():
                    known = previous.get(element, 0)
                    if packets != known:
                        last_seen = time.time() - rules.LOG_TIMEOUT_S + lifetime_s
                        new_packets = packets - known if packets > known else packets
                        self._add(engine, log, element, new_packets, last_seen)
                self._collected[log] = total, {key: count for key, (count, _) in flows.items()}
                if len(flows) >= rules.MAX_LOGGED_FLOWS:
                    writer.flush_set(log.table, log.name)
                    self._collected[log] = total, {}

    def _add(
        self, engine: PolicyEngine, log: _Log, element: bytes, packets: int, last_seen: float
    ) -> None:
        if (refusal := self._refusals.get((log, element))) is not None:
            self._remove((log, element))
        else:
            refusal = _describe_flow(engine, log, element)
        if refusal is None or self._counts_by_source[refusal.source] >= MAX_REFUSALS_PER_SOURCE:
            return
        if len(self._refusals) >= MAX_REFUSALS:
            self._remove(next(iter(self._refusals)))
        packets += refusal.packets
        self._refusals[log, element] = refusal._replace(packets=packets, last_seen=last_seen)
        self._counts_by_source[refusal.source] += 1

    def _remove(self, key: tuple[_Log, bytes]) -> None:
        source = self._refusals.pop(key).source
        self._counts_by_source[source] -= 1
        if not self._counts_by_source[source]:
            del self._counts_by_source[source]


def _list_logs(engine: PolicyEngine) -> Iterator[_Log]:
    for outcome, direction in product((rules.REFUSED, rules.AUDITED), DIRECTIONS):
        name, is_audit = rules.get_log_name(outcome, direction), outcome == rules.AUDITED
        for version in (4, 6):
            yield _Log(engine.compiler.filter.id, f"{name}{version}", name, direction, is_audit)
    yield _Log(engine.compiler.guards.id, guards.FORGED, guards.FORGED)


def _describe_flow(engine: PolicyEngine, log: _Log, element: bytes) -> Refusal | None:
    if log.direction is None:
        index = int.from_bytes(element, sys.byteorder)
        for workload in (each.workload for each in engine.compiler.subjects.values()):
            if any(each.interface_index == index for each in workload.ports) and workload.addresses:
                sender = _describe_end(engine, workload.addresses[0])
                return Refusal("guard", False, *sender, "", "", "", "", 0, ())
        return None
    size = (len(element) - 8) // 2  # The protocol and the port are padded to four bytes each.
    source, destination = element[:size], element[size : 2 * size]
    protocol, port = _PROTOCOL_NAMES[element[-8]], int.from_bytes(element[-4:-2], "big")
    if log.direction == "ingress":
        destination, port = _resolve_proxied(engine, source, destination, protocol, port)
    key = engine.inventory.holders.get(destination if log.direction == "ingress" else source, "")
    subject = engine.compiler.subjects.get(key)
    group = subject.groups.get(log.direction) if subject else None
    return Refusal(
        log.direction,
        log.is_audit,
        *_describe_end(engine, source),
        *_describe_end(engine, destination),
        protocol,
        port,
        group.policies if group else (),
    )


def _resolve_proxied(
    engine: PolicyEngine, source: bytes, destination: bytes, protocol: str, port: int
) -> tuple[bytes, int]:
    """Replace docker-proxy's address and port by the container's, if it lacks a rule for a flow."""
    holder = engine.compiler.subjects.get(engine.inventory.holders.get(destination, ""))
    if holder is None or holder.workload.is_host:
        for workload in (s.workload for s in engine.compiler.subjects.values() if s.proxies):
            own_port = find_container_port(workload, destination, protocol, port)
            if own_port is not None and workload.addresses:
                verdict = engine.judge("ingress", source, workload.addresses[0], protocol, own_port)
                if verdict.reason != "rule":
                    return workload.addresses[0], own_port
    return destination, port


def _describe_end(engine: PolicyEngine, address: bytes) -> tuple[str, str, str]:
    text = str(ip_address(address))
    workload = engine.compiler.index.workloads.get(engine.inventory.holders.get(address, ""))
    return (text, workload.name, describe_workload(workload)) if workload else (text, "", "")
