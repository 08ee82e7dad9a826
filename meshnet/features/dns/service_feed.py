"""The part of the DNS change feed that describes services, including those about to exist."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Hashable, Iterator
from typing import NamedTuple

from meshnet.containers.labels import DECLARATION_PREFIX
from meshnet.features.dns.index import Change
from meshnet.features.dns.records import NO_HOST, SERVICE
from meshnet.features.endpoints import Entry, ServiceCatalog, ServiceSummary, find_declared_name
from meshnet.hostnames import is_servable_name

# A service that has not appeared by then probably never will, for example for an invalid label.
MAX_EXPECTATION_S = 5.0
# The labels of an older container have either created their service, or failed to.
_MAX_NEW_AGE_S = 15
# Encoding this many services takes about 1 ms, during which frames are delayed.
_BATCH = 100


class _Expectation(NamedTuple):
    """The keys of the services that a container's record implies, and until when to await them."""

    keys: frozenset[str]
    deadline: float


class ServiceFeed:
    """Produces the changes of the services for one consumer.

    A container's record may arrive before the service that it implies. A client that resolves a
    name only once would then keep that container's address, so the feed announces such services.
    """

    def __init__(self, catalog: ServiceCatalog, matches: Callable[[bytes], bool]) -> None:
        """Create a feed of the services whose encoded name and addresses ``matches`` accepts."""
        self._catalog = catalog
        self._matches = matches
        self._changed: set[str] = set()
        self._expectations: dict[Hashable, _Expectation] = {}
        self._expected: set[str] = set()
        """The keys of the services that the consumer expects, or will after `announce`."""
        self._has_grown = False

    @property
    def is_expecting(self) -> bool:
        """True while an expectation may expire."""
        return bool(self._expectations)

    def mark_changed(self, keys: Collection[str]) -> None:
        """Include the services with these keys in the next `diff`."""
        self._changed.update(keys)

    def diff(self) -> Iterator[Change]:
        """Yield the changed services in batches."""
        while self._changed:
            keys = [self._changed.pop() for _ in range(min(_BATCH, len(self._changed)))]
            services = self._catalog.services
            yield "listed", [NO_HOST, {key: self._encode(key, services.get(key)) for key in keys}]

    def track(self, slot: Hashable, before: Entry | None, after: Entry | None, now: float) -> None:
        """Note that the endpoint record in ``slot`` has changed."""
        previous, keys = self._expectations.pop(slot, None), _list_implied_keys(after)
        if keys - _list_implied_keys(before):
            self._expectations[slot] = _Expectation(keys, now + MAX_EXPECTATION_S)
            if missing := set(filter(self._is_missing, keys - self._expected)):
                self._expected |= missing
                self._has_grown = True
        elif keys and previous:
            self._expectations[slot] = previous._replace(keys=keys)

    def announce(self) -> list[list[str]] | None:
        """Return the value of the change ``expected`` if `track` has added to it, or else None."""
        has_grown, self._has_grown = self._has_grown, False
        return self._encode_expected() if has_grown else None

    def expire(self, now: float) -> list[list[str]]:
        """Drop fulfilled and overdue expectations. Return the value of the change ``expected``."""
        self._expectations = {
            slot: each
            for slot, each in self._expectations.items()
            if now < each.deadline and any(map(self._is_missing, each.keys))
        }
        keys = (key for each in self._expectations.values() for key in each.keys)
        self._expected = set(filter(self._is_missing, keys))
        return self._encode_expected()

    def _is_missing(self, key: str) -> bool:
        return key not in self._catalog.services or key in self._changed

    def _encode_expected(self) -> list[list[str]]:
        fields = (key.split("/") for key in sorted(self._expected) if key.count("/") == 2)
        return [[name, project] for _, project, name in fields]

    def _encode(self, key: str, service: ServiceSummary | None) -> list[object] | None:
        if service is None or not is_servable_name(service.name):
            return None
        packed = [each.packed for each in service.addresses]
        if not self._matches(b"".join((b"/", service.name.encode(), *packed))):
            return None
        advertised = [each.packed.hex() for each in service.advertised]
        optional = {
            "key": key,
            "project": service.project,
            "network": service.network,
            "ports": service.ports,
            "unadvertised": [each.hex() for each in packed if each.hex() not in advertised],
        }
        return [SERVICE, [service.name], advertised, False, optional]


def _list_implied_keys(entry: Entry | None) -> frozenset[str]:
    """Return the keys of the services that a container backs or declares."""
    if entry is None:
        return frozenset()
    keys = {each.service for each in entry.memberships}
    is_new = entry.since > time.time() - _MAX_NEW_AGE_S
    # A runtime's names for a container are published together with its labels, or after them.
    is_declaring = is_new and dict(entry.labels).get(f"{DECLARATION_PREFIX}ports")
    if is_declaring and (name := find_declared_name(entry)):
        keys.add(f"{entry.network}/{entry.project}/{name}".lower())
    return frozenset(keys)
