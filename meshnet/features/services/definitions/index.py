"""`RecordIndex`: the decoded records of the channel `services`, and their conflicts. Sans-IO."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from meshnet.features.endpoints import Slot
from meshnet.features.services.definitions.records import Record, parse_key, parse_record
from meshnet.features.services.model import Definition, PublishedPort, ServiceId
from meshnet.features.services.syntax import is_overlapping
from meshnet.ids import NON_SERVICE_KEY_PREFIXES, Address, PeerName


class _MultiMap[K, V]:
    """A multimap that keeps no empty set."""

    def __init__(self) -> None:
        self._sets: dict[K, set[V]] = {}

    def __getitem__(self, key: K) -> Collection[V]:
        return self._sets.get(key, ())

    def update(self, key: K, value: V, *, is_present: bool) -> None:
        if is_present:
            self._sets.setdefault(key, set()).add(value)
        elif (values := self._sets.get(key)) is not None:
            values.discard(value)
            if not values:
                del self._sets[key]


class RecordIndex:
    """Indexes the stored options and VIPs, and the addresses that endpoints use.

    Each method that changes it returns the ids of the affected services, at a cost that depends
    only on the change. The content does not depend on the order of the changes.
    """

    def __init__(self) -> None:
        self.records: dict[ServiceId, Record | None] = {}
        """The options of each service, or None if they are unusable."""
        self.unknown_keys: set[str] = set()
        self._vips = _MultiMap[ServiceId, Address]()
        self._services = _MultiMap[Address, ServiceId]()
        self._publishers = _MultiMap[tuple[str, int], ServiceId]()
        self._endpoints = _MultiMap[Address, Slot]()
        self._endpoint_addresses: dict[PeerName, dict[Slot, Collection[Address]]] = {}
        self._reachable: frozenset[PeerName] = frozenset()

    def put_record(self, key: str, value: bytes | None) -> set[ServiceId]:
        """Index one record of the channel; None stands for a removed one."""
        if key.startswith(NON_SERVICE_KEY_PREFIXES):
            return set()
        try:
            id_, vip = parse_key(key)
        except ValueError:
            (self.unknown_keys.discard if value is None else self.unknown_keys.add)(key)
            return set()
        if vip is not None:
            self._vips.update(id_, vip, is_present=value is not None)
            self._services.update(vip, id_, is_present=value is not None)
            return {id_, *self._services[vip]}
        affected = self._index_published(id_, is_present=False)
        if value is None:
            self.records.pop(id_, None)
        else:
            self.records[id_] = parse_record(value)
        affected |= self._index_published(id_, is_present=True)
        return affected.union([id_], *(self._services[each] for each in self._vips[id_]))

    def put_endpoint(self, slot: Slot, addresses: Collection[Address]) -> set[ServiceId]:
        """Index the addresses of the host or container in a slot."""
        by_slot = self._endpoint_addresses.setdefault(slot.host, {})
        before = by_slot.pop(slot, ())
        if addresses:
            by_slot[slot] = addresses
        if not by_slot:
            del self._endpoint_addresses[slot.host]
        changed = set(before).symmetric_difference(addresses)
        for address in changed:
            self._endpoints.update(address, slot, is_present=address in addresses)
        return {id_ for address in changed for id_ in self._services[address]}

    def set_reachable(self, hosts: Collection[PeerName]) -> set[ServiceId]:
        """Replace the hosts whose endpoints count; a dead host's records may be long outdated."""
        changed, self._reachable = self._reachable.symmetric_difference(hosts), frozenset(hosts)
        lists = (
            each for host in changed for each in self._endpoint_addresses.get(host, {}).values()
        )
        return {id_ for each in lists for address in each for id_ in self._services[address]}

    def list_vips(self, id_: ServiceId) -> list[Address]:
        """Return the stored VIPs of an id in ascending order, even if the service is removed."""
        return sorted(self._vips[id_], key=lambda vip: (vip.version, vip))

    def list_services(self, vip: Address) -> list[ServiceId]:
        """Return the existing services that have this VIP, in ascending order."""
        return sorted(id_ for id_ in self._services[vip] if id_ in self.records)

    def has_endpoint(self, address: Address) -> bool:
        """Return True if the record of a reachable host or container lists ``address``."""
        return any(slot.host in self._reachable for slot in self._endpoints[address])

    def find_clashes(
        self, id_: ServiceId, definition: Definition
    ) -> Iterator[tuple[PublishedPort, ServiceId]]:
        """Yield each port that ``definition`` publishes with each other service that does so."""
        for port in definition.published:
            for other in sorted(self._publishers[port.protocol, port.host_port]):
                if other != id_ and any(is_overlapping(port, p) for p in self._published(other)):
                    yield port, other

    def _published(self, id_: ServiceId) -> tuple[PublishedPort, ...]:
        record = self.records.get(id_)
        return record.definition.published if record else ()

    def _index_published(self, id_: ServiceId, *, is_present: bool) -> set[ServiceId]:
        ports = {(port.protocol, port.host_port) for port in self._published(id_)}
        for port in ports:
            self._publishers.update(port, id_, is_present=is_present)
        return {other for port in ports for other in self._publishers[port]}
