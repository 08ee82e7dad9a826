"""Lists meshnet's services in the live view's inventory, at a cost that depends on the changes."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

from meshnet.aio import clock
from meshnet.features.endpoints import BackendSummary, ServiceCatalog, ServiceSummary
from meshnet.features.view.facts import Backend, ServiceFact, ServicePort
from meshnet.features.view.record import FactStore

# Building this many facts for services and backends takes about 1 ms.
_BATCH_SIZE = 100


class ServiceTracker:
    """Keeps a `ServiceFact` for each service of a catalog, under ``service/KEY``."""

    def __init__(self, catalog: ServiceCatalog, facts: FactStore) -> None:
        self._catalog = catalog
        self._facts = facts
        self._stale = set(catalog.services)
        self._stack = ExitStack()
        for signal in (catalog.on_change, catalog.on_backend_change):
            self._stack.enter_context(signal.subscribe(self._stale.update))

    def close(self) -> None:
        """Stop following the catalog."""
        self._stack.close()

    async def refresh(self) -> None:
        """Rebuild the facts of the services that have changed. Cancellation loses no change."""
        cost = 0
        for _ in range(len(self._stale)):
            key = self._stale.pop()
            fact = self._build_fact(key)
            self._facts.put(f"service/{key}", fact, clock.now())
            cost += 1 + (len(fact.backends) if fact else 0)
            if cost >= _BATCH_SIZE:
                cost = 0
                await asyncio.sleep(0)

    def _build_fact(self, key: str) -> ServiceFact | None:
        if (service := self._catalog.services.get(key)) is None:
            return None
        ports = tuple(
            ServicePort("udp" if is_udp else "tcp", port, target)
            for is_udp, port, target in service.ports
        )
        backends = sorted(
            (_select_address(service, each), each.state, each.reason)
            for each in self._catalog.list_backends(key)
        )
        return ServiceFact(
            key,
            service.name,
            service.project,
            addresses=tuple(map(str, service.addresses)),
            ports=ports,
            backends=tuple(Backend(*each) for each in backends),
        )


def _select_address(service: ServiceSummary, backend: BackendSummary) -> str:
    """Return the backend's address that is nearest to the VIP, which the balancer also selects."""
    vip = int(service.addresses[0]) if service.addresses else 0
    return str(min(backend.addresses, key=lambda each: int(each) ^ vip, default=""))
