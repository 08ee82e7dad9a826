"""The nftables sets that hold the addresses of the workloads that a rule selects.

Equal selectors share their sets, so a workload that comes or goes changes only elements.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import count

from meshnet.containers.selectors import PROTOCOLS
from meshnet.features.policy.engine.index import AnySelector, SelectorIndex, WorkloadIndex
from meshnet.features.policy.model import NamedPort, Requirement, Selector, Workload, build_selector
from meshnet.linux.firewall.incremental.model import SetType, TableModel

Source = AnySelector | NamedPort
"""What a pair of sets holds: the addresses of a selector's workloads, or each address that has a
named port together with that port."""

VERSIONS = {4: 4, 16: 6}
"""The IP version of a packed address, by its length."""


def pack_service(address: bytes, protocol: str, port: int) -> bytes:
    """Encode an address, a protocol and a port as a set element."""
    return address + bytes((PROTOCOLS[protocol], 0, 0, 0)) + port.to_bytes(2, "big") + bytes(2)


class AddressSets:
    """Maintains an IPv4 and an IPv6 set for each source that is in use."""

    def __init__(self, table: TableModel, workloads: WorkloadIndex) -> None:
        self._table = table
        self._workloads = workloads
        self._selectors = SelectorIndex()
        self._sources: dict[AnySelector, Source] = {}
        self._names: dict[Source, str] = {}
        self._references: Counter[Source] = Counter()
        self._numbers = count(1)

    def get_name(self, source: Source, version: int) -> str:
        """Return the name of an acquired source's set."""
        return f"{self._names[source]}_v{version}"

    def contains(self, source: Source, address: bytes, element: bytes = b"") -> bool:
        """Return True if an acquired source's set has ``address``, or its ``element``."""
        name = self.get_name(source, VERSIONS[len(address)])
        return self._table.has_element(name, element or address)

    def acquire(self, source: Source) -> None:
        """Add a reference to a source's sets, creating them if necessary."""
        self._references[source] += 1
        if source in self._names:
            return
        is_port, selector = isinstance(source, NamedPort), _get_selector(source)
        self._names[source] = f"{'port' if is_port else 'peers'}{next(self._numbers)}"
        for version in VERSIONS.values():
            key = (f"ipv{version}_addr", *(("inet_proto", "inet_service") if is_port else ()))
            self._table.add_set(self.get_name(source, version), SetType(key))
        self._sources[selector] = source
        self._selectors.add(selector)
        for workload in self._workloads.select(selector):
            for element in self._list_elements(source, workload):
                self._table.add_element(*element)

    def release(self, source: Source) -> None:
        """Remove a reference to a source's sets, and the sets with the last one."""
        self._references[source] -= 1
        if not self._references[source]:
            for version in VERSIONS.values():
                self._table.remove_set(self.get_name(source, version))
            self._selectors.remove(selector := _get_selector(source))
            del self._references[source], self._names[source], self._sources[selector]

    def replace_workload(self, before: Workload | None, after: Workload | None) -> None:
        """Update the elements for a workload that has been added, changed or removed."""
        changes = (after, self._table.add_element), (before, self._table.remove_element)
        for workload, change in changes:
            if workload is not None and self._sources:
                for selector in self._selectors.select(workload):
                    for name, element in self._list_elements(self._sources[selector], workload):
                        change(name, element)

    def _list_elements(self, source: Source, workload: Workload) -> Iterator[tuple[str, bytes]]:
        prefix = self._names[source]
        for address in workload.addresses + workload.secondary:
            name = f"{prefix}_v{(version := VERSIONS[len(address)])}"
            if isinstance(source, NamedPort):
                for number in workload.attributes[source.key]:
                    yield name, pack_service(address, source.protocol, int(number))
            elif isinstance(source, Selector) or source.blocks[0].network.version == version:
                yield name, address


def _get_selector(source: Source) -> AnySelector:
    return build_selector(Requirement(source.key)) if isinstance(source, NamedPort) else source
