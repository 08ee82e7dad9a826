"""`Directory`: one peer's view of all services and their backends. Sans-IO."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from meshnet.containers.selectors import HOST
from meshnet.features.endpoints import Entry, Membership, Slot
from meshnet.features.services import model
from meshnet.features.services.model import Backend, Service, ServiceId, ServicePort
from meshnet.ids import Address, PeerName


class Directory:
    """Indexes services by id and by VIP, and backends by service.

    Each method that changes it returns the ids of the affected services, at a cost that depends
    only on the change.
    """

    def __init__(self) -> None:
        self._services: dict[ServiceId, Service] = {}
        self._by_address: dict[Address, set[ServiceId]] = {}
        self._backends: dict[ServiceId, dict[Slot, Backend]] = {}
        self._memberships: dict[PeerName, dict[Slot, set[ServiceId]]] = {}
        self._counts: dict[ServiceId, Mapping[str, int]] = {}
        self._reachable: frozenset[PeerName] = frozenset()
        self._restarting: frozenset[PeerName] = frozenset()
        self._nicknames: Mapping[PeerName, str] | None = None

    @property
    def services(self) -> Mapping[ServiceId, Service]:
        return self._services

    def find_by_address(self, address: Address) -> Service | None:
        """Return the service that has this VIP or twin. Of two, all peers choose the same one."""
        ids = self._by_address.get(address)
        return self._services[min(ids)] if ids else None

    def list_backends(self, id_: ServiceId) -> list[Backend]:
        """Return all containers that are members of a service, whatever their state."""
        backends = list(self._backends.get(id_, {}).values())
        if (nicknames := self._nicknames) is not None and (host := self._get_host_term(id_)):
            backends = [each for each in backends if nicknames.get(each.host, "").lower() == host]
        return list(map(self._apply_reachability, backends))

    def _get_host_term(self, id_: ServiceId) -> str | None:
        service = self._services.get(id_)
        return dict(service.definition.selector).get(HOST) if service else None

    def bind_nicknames(self, nicknames: Mapping[PeerName, str]) -> set[ServiceId]:
        """Check ``host=`` selectors against these nicknames, instead of trusting each host."""
        if nicknames == self._nicknames:
            return set()
        self._nicknames = nicknames
        return self._invalidate(set(filter(self._get_host_term, self._services)))

    def count_backends(self, id_: ServiceId) -> Mapping[str, int]:
        """Return the number of a service's backends in each state that occurs. This is cached."""
        if (counts := self._counts.get(id_)) is None and id_ in self._backends:
            counts = self._counts[id_] = Counter(each.state for each in self.list_backends(id_))
        return counts or {}

    def has_eligible(self, id_: ServiceId) -> bool:
        """Return True if a service has a backend that can receive new connections."""
        return not self.count_backends(id_).keys().isdisjoint((model.READY, model.RESTARTING))

    def put_service(self, id_: ServiceId, service: Service | None) -> set[ServiceId]:
        """Add, change or, for None, remove a service."""
        if (previous := self._services.get(id_)) == service:
            return set()
        affected = self._invalidate({id_})
        for address in set(self._services.pop(id_).addresses) if previous else ():
            self._by_address[address].discard(id_)
            affected |= self._by_address[address]
            if not self._by_address[address]:
                del self._by_address[address]
        if service is not None:
            self._services[id_] = service
            for address in service.addresses:
                self._by_address.setdefault(address, set()).add(id_)
                affected |= self._by_address[address]
        return affected

    def put_endpoint(self, slot: Slot, entry: Entry | None) -> set[ServiceId]:
        """Index the memberships of the endpoint record in a slot; None stands for an empty one."""
        by_slot = self._memberships.setdefault(slot.host, {})
        before = {id_: self._backends[id_].pop(slot) for id_ in by_slot.pop(slot, ())}
        after = _build_backends(slot.host, entry) if entry is not None else {}
        for id_, backend in after.items():
            self._backends.setdefault(id_, {})[slot] = backend
            by_slot.setdefault(slot, set()).add(id_)
        for id_ in before:
            if not self._backends[id_]:
                del self._backends[id_]
        if not by_slot:
            del self._memberships[slot.host]
        return self._invalidate(
            {id_ for id_ in before | after if before.get(id_) != after.get(id_)}
        )

    def set_reachability(
        self, reachable: Collection[PeerName], restarting: Collection[PeerName]
    ) -> set[ServiceId]:
        """Replace the reachable hosts, which include this one, and those expected to return."""
        changed = self._reachable.symmetric_difference(reachable)
        changed |= self._restarting.symmetric_difference(restarting)
        self._reachable, self._restarting = frozenset(reachable), frozenset(restarting)
        by_slot = (self._memberships.get(host, {}) for host in changed)
        return self._invalidate({id_ for each in by_slot for ids in each.values() for id_ in ids})

    def _invalidate(self, ids: set[ServiceId]) -> set[ServiceId]:
        for id_ in ids:
            self._counts.pop(id_, None)
        return ids

    def _apply_reachability(self, backend: Backend) -> Backend:
        if backend.host in self._reachable:
            return backend
        if backend.host not in self._restarting:
            return backend._replace(state=model.UNREACHABLE, reason="its host is unreachable")
        if backend.state == model.READY:
            return backend._replace(state=model.RESTARTING, reason="its host's node is restarting")
        return backend


def _build_backends(host: PeerName, entry: Entry) -> dict[ServiceId, Backend]:
    name, backends = entry.names[0] if entry.names else entry.id, {}
    for each in entry.memberships:
        try:
            id_ = ServiceId.from_key(each.service)
        except ValueError:  # A later release may extend the key.
            continue
        fields = each.state, each.reason, _build_ports(each)
        backends[id_] = Backend(host, entry.id, name, entry.addresses, *fields)
    return backends


def _build_ports(membership: Membership) -> tuple[ServicePort, ...]:
    return tuple(
        ServicePort("udp" if is_udp else "tcp", port, target)
        for is_udp, port, target in membership.ports
    )
