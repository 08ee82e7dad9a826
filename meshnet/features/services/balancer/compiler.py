"""Compiles the directory into the balancer's table, one service at a time. Sans-IO."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Set
from typing import NamedTuple

from meshnet.features.services import model
from meshnet.features.services.balancer import rules, selection
from meshnet.features.services.balancer.flows import Frontend, Invalidation
from meshnet.features.services.balancer.selection import Target
from meshnet.features.services.directory import Directory
from meshnet.features.services.model import Backend, PublishedPort, Service, ServiceId
from meshnet.ids import Address, Interface, Network, PeerName
from meshnet.linux.firewall.incremental.model import ElementValue, TableModel

RETIRED_S = 300.0
"""How long the clients of a removed service get a reset, if the table exists that long."""

_Element = tuple[str, bytes, ElementValue]


class Publication(NamedTuple):
    """A published port of a service, and one of its ready backends on this host, if any."""

    service: ServiceId
    port: PublishedPort
    local_target: Target | None
    prefers_local: bool


class _Compiled:
    """One service's share of the compiler's state."""

    def __init__(self) -> None:
        self.elements: set[_Element] = set()
        self.frontends: dict[bytes, Frontend] = {}
        self.vips: set[Address] = set()
        self.local_backends: set[str] = set()
        self.unreachable_hosts: set[PeerName] = set()


class Compiler:
    """Keeps a `TableModel` equal to a directory, at a cost that depends on the changed services."""

    def __init__(self, directory: Directory, host: PeerName, interface: str) -> None:
        self.table = TableModel(rules.get_table_id(interface), rules.SETS)
        self.timeouts = [TableModel(each, {}) for each in rules.list_timeout_ids(interface)]
        """The tables for half-closed connections. Replacing one resets their timeouts."""
        self.frontends: dict[bytes, Frontend] = {}
        self.publications: dict[ServiceId, list[Publication]] = {}
        """The published ports that are in the table."""
        self.local_backends: Counter[str] = Counter()
        """The ids of the endpoint records of this host's backends."""
        self.unreachable_hosts: Counter[PeerName] = Counter()
        """The hosts of the backends that are unreachable."""
        self.invalidation = Invalidation()
        """The changes since the owner has last replaced this attribute."""
        self._directory = directory
        self._host = host
        self._interface = interface
        self._networks: list[Network] = []
        self._compiled: dict[ServiceId, _Compiled] = {}
        self._claims: dict[bytes, dict[ServiceId, Frontend]] = {}
        """Two services have the same frontend while it passes from one to the other."""
        self._held_until: dict[tuple[str, bytes], float] = {}
        """The set and the key of each element that has outlived its service or backend."""

    def set_addresses(
        self, addresses: Iterable[Interface], *, publishes: bool = True
    ) -> set[ServiceId]:
        """Replace the host's overlay addresses, and return the services to compile again.

        The table exists only while there is an address.
        """
        own = list(addresses)
        self._networks = list(dict.fromkeys(each.network for each in own))
        skeleton = rules.build_skeleton(
            self._interface, [a.ip for a in own], self._networks, publishes=publishes
        )
        self.table.skeleton = skeleton if own else ""
        for table in self.timeouts:
            table.skeleton = rules.build_timeout_skeleton(self._interface) if own else ""
        return self.list_services()

    def list_services(self) -> set[ServiceId]:
        """Return the ids of the services that the table has."""
        return set(self._compiled)

    def set_elements(self, name: str, keys: Set[bytes]) -> set[bytes]:
        """Replace a set that describes the host, and return the keys that have come or gone."""
        before = self.table.list_elements(name).keys()
        for key in before - keys:
            self.table.remove_element(name, key)
        for key in keys - before:
            self.table.add_element(name, key)
        return before ^ keys

    def compile(self, id_: ServiceId, now: float) -> None:
        """Update the table for a service that has been created, changed or removed."""
        before, after = self._compiled.pop(id_, _Compiled()), _Compiled()
        self.publications.pop(id_, None)
        if (service := self._directory.services.get(id_)) is not None:
            after = self._compiled[id_] = self._build(service)
        for element in before.elements - after.elements:
            if element[0] == "remote_published":
                self.keep_marking(element[1], now)
            self.table.remove_element(*element)
        for element in after.elements - before.elements:
            if element[0] == "remote_published":
                self.table.put_base_chain(*rules.MARKING_CHAIN)
            self.table.add_element(*element)
        for key in before.frontends.keys() | after.frontends.keys():
            self._put_frontend(key, id_, after.frontends.get(key))
        for vip in before.vips - after.vips:
            self.retire(vip.packed, now)
        _recount(self.local_backends, before.local_backends, after.local_backends)
        _recount(self.unreachable_hosts, before.unreachable_hosts, after.unreachable_hosts)

    def retire(self, vip: bytes, now: float) -> None:
        """Reset the connections that a removed service's packed VIP still receives."""
        self._hold(f"retired{rules.get_suffix(vip)}", vip, now)

    def keep_marking(self, backend: bytes, now: float) -> None:
        """Keep marking a former backend's outside clients, whose flows last until a sweep."""
        self.table.put_base_chain(*rules.MARKING_CHAIN)
        self._hold("remote_published", backend, now)

    def expire(self, now: float) -> None:
        """Remove the elements that have been held for `RETIRED_S`."""
        while self._held_until:
            element, deadline = next(iter(self._held_until.items()))
            if now < deadline:
                break
            del self._held_until[element]
            self.table.remove_element(*element)

    def _hold(self, name: str, key: bytes, now: float) -> None:
        if self._held_until.pop((name, key), None) is None:
            self.table.add_element(name, key)
        self._held_until[name, key] = now + RETIRED_S

    def _put_frontend(self, key: bytes, id_: ServiceId, frontend: Frontend | None) -> None:
        before, claims = self.frontends.pop(key, None), self._claims.pop(key, {})
        claims.pop(id_, None)
        if frontend is not None:
            claims[id_] = frontend
        if claims:
            self._claims[key], self.frontends[key] = claims, claims[min(claims)]
        if before != (after := self.frontends.get(key)):
            self.invalidation.add_change(key, before, after)

    def _build(self, service: Service) -> _Compiled:
        built, backends = _Compiled(), self._directory.list_backends(service.id)
        built.local_backends = {each.id for each in backends if each.host == self._host}
        built.unreachable_hosts = {b.host for b in backends if b.state == model.UNREACHABLE}
        for vip in service.addresses:
            if self._directory.find_by_address(vip) is not service:
                continue
            built.vips.add(vip)
            built.elements.add((f"vips{vip.version}", vip.packed, ""))
            for port in service.definition.ports:
                targets = selection.list_targets(backends, port, vip.version, vip, self._networks)
                key = vip.packed + rules.PORT.pack(rules.PROTOCOLS[port.protocol], port.port)
                self._add_frontend(built, service, key, targets, is_published=False)
        if publications := list(self._publish(built, service, backends)):
            self.publications[service.id] = publications
        return built

    def _publish(
        self, built: _Compiled, service: Service, backends: list[Backend]
    ) -> Iterator[Publication]:
        ports = {each[:2]: each for each in service.definition.ports}
        vip = next((each for each in service.vips if each.version == 4), None)
        for published in service.definition.published:
            if published.address and self._directory.find_by_address(published.address):
                continue  # No host has a VIP as its address.
            port = ports[published.protocol, published.port]
            targets = selection.list_targets(backends, port, 4, vip, self._networks)
            key = (published.address.packed if published.address else b"") + pack_port(published)
            self._add_frontend(built, service, key, targets, is_published=True)
            built.elements.update(("published_backends", each.address, "") for each in targets)
            remote = (each for each in targets if each.backend.host != self._host)
            built.elements.update(("remote_published", each.address, "") for each in remote)
            local = (each for each in targets if each.backend.host == self._host)
            ready = (each for each in local if each.backend.state == model.READY)
            yield Publication(
                service.id, published, next(ready, None), service.definition.prefers_local
            )

    def _add_frontend(
        self,
        built: _Compiled,
        service: Service,
        key: bytes,
        targets: list[Target],
        *,
        is_published: bool,
    ) -> None:
        suffix, elements = rules.get_suffix(key[: -rules.PORT.size]), built.elements
        if slots := selection.assign_slots(targets, service.definition, self._host):
            elements.add((f"frontends{suffix}", key, rules.get_chain(suffix, len(slots))))
            elements.add((f"served{suffix}", key, ""))
            name = f"backends{suffix}"
            elements.update((name, key + rules.SLOT.pack(n), t.data) for n, t in enumerate(slots))
        for backend, address, _ in targets:
            if backend.host == self._host:
                elements.add((f"itself{rules.get_suffix(address)}", address * 2, ""))
        states = model.READY, model.RESTARTING
        built.frontends[key] = Frontend(
            is_published,
            frozenset(each.data for each in targets if each.backend.state in states),
            {each.address: each.backend.host for each in targets},
        )


def pack_port(port: PublishedPort) -> bytes:
    """Encode the protocol and the host port of a published port, as in the set ``taken``."""
    return rules.PORT.pack(rules.PROTOCOLS[port.protocol], port.host_port)


def _recount[T](counts: Counter[T], before: set[T], after: set[T]) -> None:
    counts.update(after - before)
    for item in before - after:
        counts[item] -= 1
        if not counts[item]:
            del counts[item]
