"""The services in a name index: which records they replace, their backends, and their ports."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from ipaddress import ip_address
from typing import NamedTuple

from meshnet._util.hostnames import Labels, split_labels
from meshnet.features.dns.records import (
    MESH_WIDE,
    SERVICE,
    NameRecord,
    Port,
    Scope,
    remove_records,
)

TASKS = b"tasks"
"""The label before a service's name that denotes its backends, as in Docker Swarm."""
ALL_TASKS = b"all"
"""The label before `TASKS` that includes the backends that are not ready."""

_IS_UDP = {b"_tcp": False, b"_udp": True}
# Many hosts lack /etc/services, and all hosts must give the same answer.
_WELL_KNOWN_PORTS = {
    b"_ftp": 21,
    b"_ssh": 22,
    b"_smtp": 25,
    b"_dns": 53,
    b"_domain": 53,
    b"_http": 80,
    b"_kerberos": 88,
    b"_ntp": 123,
    b"_imap": 143,
    b"_ldap": 389,
    b"_https": 443,
    b"_syslog": 514,
    b"_submission": 587,
    b"_ldaps": 636,
    b"_imaps": 993,
    b"_mqtt": 1883,
    b"_mysql": 3306,
    b"_sip": 5060,
    b"_postgresql": 5432,
    b"_amqp": 5672,
    b"_redis": 6379,
    b"_http-alt": 8080,
    b"_memcache": 11211,
    b"_mongodb": 27017,
}


class Target(NamedTuple):
    """The port and the target name of an SRV record, and the addresses of that name."""

    port: int
    name: Labels
    addresses: tuple[bytes, ...]


class DerivedName(NamedTuple):
    """A name of the form ``[[_PORT.]_PROTOCOL.][tasks.]SERVICE`` or ``BACKEND.tasks.SERVICE``."""

    service: Labels
    is_tasks: bool = False
    backend: bytes = b""
    protocol: bytes = b""
    port: bytes = b""

    def matches(self, port: Port) -> bool:
        """Return True if the name's protocol and port, where it has them, are those of ``port``."""
        is_udp, number, _ = port
        if self.protocol and _IS_UDP[self.protocol] != is_udp:
            return False
        return self.port in (b"", b"_%d" % number) or _WELL_KNOWN_PORTS.get(self.port) == number


def parse_derived_name(name: Labels) -> DerivedName:
    """Split a name into the name of a possible service, and the labels that precede that name."""
    port = protocol = b""
    if len(name) > 2 and name[1] in _IS_UDP:
        port, protocol, name = name[0], name[1], name[2:]
    elif len(name) > 1 and name[0] in _IS_UDP:
        protocol, name = name[0], name[1:]
    if len(name) > 1 and name[0] == TASKS:
        return DerivedName(name[1:], True, b"", protocol, port)
    if len(name) > 2 and name[1] == TASKS and not protocol:
        return DerivedName(name[2:], True, name[0])
    return DerivedName(name, False, b"", protocol, port)


def build_backend_label(backend: NameRecord) -> bytes:
    """Return the label that identifies a backend: its first address, as in ``10-32-0-7``."""
    return ip_address(backend.addresses[0]).exploded.replace(".", "-").replace(":", "-").encode()


def qualify_name(service: NameRecord) -> str:
    """Return a service's name, followed by its project and its network."""
    return ".".join(filter(None, (service.names[0], service.project, service.network)))


class ServiceTable:
    """Finds services by name and scope, and the containers that are members of a service."""

    def __init__(self) -> None:
        self._by_key: dict[str, NameRecord] = {}
        self._by_name: dict[Labels, dict[tuple[str, str], NameRecord]] = {}
        """The services by name, and then by project and network."""
        self._members: dict[str, list[NameRecord]] = {}
        self._address_counts: Counter[tuple[str, int]] = Counter()
        """The number of the members' addresses, by the service's key and the address length."""

    def add(self, record: NameRecord) -> None:
        """Index a service, or the memberships of a container."""
        if record.kind == SERVICE:
            self._by_key[record.key] = record
            by_scope = self._by_name.setdefault(split_labels(record.names[0]), {})
            by_scope[record.project, record.network] = record
        for key in _get_live_memberships(record):
            self._members.setdefault(key, []).append(record)
        self._address_counts.update(_iter_address_keys(record))

    def remove(self, removed: Collection[NameRecord]) -> None:
        """Undo `add` for each of the records."""
        for service in (each for each in removed if each.kind == SERVICE):
            name = split_labels(service.names[0])
            del self._by_key[service.key], self._by_name[name][service.project, service.network]
            if not self._by_name[name]:
                del self._by_name[name]
        keys = {key for each in removed for key in _get_live_memberships(each)}
        remove_records(self._members, keys, set(map(id, removed)))
        for counted in (key for each in removed for key in _iter_address_keys(each)):
            self._address_counts[counted] -= 1
            if not self._address_counts[counted]:
                del self._address_counts[counted]

    def list_vips(self, service: NameRecord) -> tuple[bytes, ...]:
        """Return the VIPs of the IP versions that the members have, or all without any member.

        The members' states are irrelevant, so that a failing health check never changes the answer.
        """
        if service.key not in self._members:
            return service.addresses
        return tuple(a for a in service.addresses if (service.key, len(a)) in self._address_counts)

    def list_members(self, service: NameRecord) -> Sequence[NameRecord]:
        """Return the containers that a service selects, whatever their state."""
        return self._members.get(service.key, ())

    def find_mesh_wide(self, name: Labels) -> list[NameRecord]:
        """Return the service named ``name`` that has neither a project nor a network, if any."""
        service = self._by_name.get(name, {}).get(("", ""))
        return [service] if service else []

    def substitute(
        self, name: Labels, records: Sequence[NameRecord], scope: Scope = MESH_WIDE
    ) -> Sequence[NameRecord]:
        """Replace the records that ``name`` has in ``scope`` by the services that stand for them.

        A service stands for its members, and for the records of its own scope.
        """
        if name not in self._by_name:
            return records
        services = {each.key: each for each in records if each.kind == SERVICE}
        if any(not (each.project or each.network) for each in services.values()):
            records = ()
        others = []
        for record in (each for each in records if each.kind != SERVICE):
            if found := {each.key: each for each in self._iter_substitutes(name, record)}:
                services |= found
            else:
                others.append(record)
        return [*_select_closest(services.values(), scope), *others]

    def _iter_substitutes(self, name: Labels, record: NameRecord) -> Iterator[NameRecord]:
        by_scope = self._by_name[name]
        for network in (record.network, ""):
            if service := by_scope.get((record.project, network)):
                yield service
        for service in filter(None, map(self._by_key.get, record.memberships)):
            if split_labels(service.names[0]) == name:
                yield service


def _select_closest(services: Collection[NameRecord], scope: Scope) -> list[NameRecord]:
    """Prefer the services that are qualified as ``scope`` is, so that each has a unique name."""
    services = [each for each in services if each.project == scope.project] or services
    alike = {each.project for each in services if bool(each.network) == bool(scope.networks)}
    return [
        s for s in services if s.project not in alike or bool(s.network) == bool(scope.networks)
    ]


def _iter_address_keys(record: NameRecord) -> Iterator[tuple[str, int]]:
    return ((key, len(address)) for key in record.memberships for address in record.addresses)


def _get_live_memberships(record: NameRecord) -> Iterable[str]:
    return record.memberships if record.addresses else ()  # A tombstone has no address.
