"""Lists a Kubernetes cluster's Services in the inventory, while this node serves a live view."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from meshnet.aio import clock
from meshnet.aio.tasks import iter_cooperatively
from meshnet.features.view.facts import Backend, ServiceFact, ServicePort
from meshnet.features.view.record import FactStore
lazy from meshnet.features.kubernetes import ServiceWatch

# The view opens without the Services if the API server takes longer. They follow as changes.
_LIST_TIMEOUT_S = 2.0


class KubernetesServiceTracker:
    """Keeps a `ServiceFact` for each Service, under ``service/NAMESPACE/NAME``."""

    def __init__(self, watch: ServiceWatch, facts: FactStore) -> None:
        self._watch = watch
        self._facts = facts
        self._keys: set[str] = set()
        self._viewers = 0
        self._stack = contextlib.ExitStack()

    @contextlib.asynccontextmanager
    async def track(self) -> AsyncIterator[None]:
        """List the Services for the duration of the context.

        The start and the end of the watch are not changes of the cluster, so they bypass the change
        log. A replay of an earlier time therefore shows the Services as they were first listed.
        """
        async with self._watch.subscribe(_LIST_TIMEOUT_S):
            self._viewers += 1
            if self._viewers == 1:
                self._stack.enter_context(self._watch.on_change.subscribe(self._handle_change))
            try:
                async for key in iter_cooperatively(self._watch.services.keys() - self._keys):
                    if (fact := self._build_fact(key)) is not None:
                        self._keys.add(key)
                        self._facts.now[f"service/{key}"] = fact
                yield
            finally:
                self._viewers -= 1
                if not self._viewers:
                    self._stack.close()
                    while self._keys:
                        del self._facts.now[f"service/{self._keys.pop()}"]

    def _handle_change(self, key: str) -> None:
        fact = self._build_fact(key)
        (self._keys.discard if fact is None else self._keys.add)(key)
        self._facts.put(f"service/{key}", fact, clock.now())

    def _build_fact(self, key: str) -> ServiceFact | None:
        if (service := self._watch.services.get(key)) is None:
            return None
        namespace, _, name = key.partition("/")
        ports = tuple(ServicePort(*each) for each in service.ports)
        backends = tuple(Backend(*each) for each in service.backends)
        return ServiceFact(key, name, namespace, True, service.addresses, ports, backends)
