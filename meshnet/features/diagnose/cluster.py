"""Looks up a Kubernetes Service, and the readiness of its backends."""

from __future__ import annotations

from collections.abc import Collection
from difflib import get_close_matches

from meshnet.errors import DeliveryError
from meshnet.feature import Node
from meshnet.features.diagnose.rpc import ServiceRequest, ServiceResponse
from meshnet.features.kubernetes import (
    READY,
    fetch_backends,
    provide_cluster,
    provide_service_watch,
)

# The client waits for 3.5 s.
_LIST_TIMEOUT_S = 3.0


async def fetch_service(node: Node, query: ServiceRequest) -> ServiceResponse:
    """Return the Service that has a name or a ClusterIP. Raises MeshError."""
    if (cluster := node.shared(provide_cluster).running) is None:
        raise DeliveryError("it does not run the Kubernetes add-on")
    watch = await node.shared(provide_service_watch).start()
    async with watch.subscribe(_LIST_TIMEOUT_S):
        if not watch.status.is_synced:
            reason = watch.status.error or "the API server did not respond in time"
            raise DeliveryError(f"it cannot list the Services: {reason}")
        services = dict(watch.services)
    owners = (key for key, each in services.items() if query.address in each.addresses)
    key = next(owners, f"{query.namespace}/{query.name}")
    if (service := services.get(key)) is None:
        return ServiceResponse({}, similar=_find_similar(services, query))
    ready = [address for address, state, _ in service.backends if state == READY]
    if any(reason == "ExternalName" for _, _, reason in service.backends):
        return ServiceResponse({}, key, external_name=ready[0])
    # A client of a headless Service connects to the pods directly, on any port.
    targets = {(p, port): target for p, port, target in service.ports if service.addresses}
    target = targets.get((query.protocol, query.port), query.port)
    backends = dict.fromkeys(ready, target)
    if query.port and not target:  # The pods give a named target port different numbers.
        found = await fetch_backends(cluster.request, key, query.protocol, query.port)
        backends = {address: port for address, port in found if address in backends}
    return ServiceResponse(
        backends,
        key,
        addresses=service.addresses,
        ports=tuple(f"{port}/{protocol}" for protocol, port, _ in service.ports),
        unready=tuple(address for address, state, _ in service.backends if state != READY),
    )


def _find_similar(keys: Collection[str], query: ServiceRequest) -> str:
    """Return ``NAME.NAMESPACE`` of a namesake elsewhere, or of a similar name in the namespace."""
    known = [key.split("/") for key in keys]
    local = [name for namespace, name in known if namespace == query.namespace]
    namesakes = [f"{name}.{namespace}" for namespace, name in known if name == query.name]
    close = [f"{name}.{query.namespace}" for name in get_close_matches(query.name, local, 1)]
    return next(iter(namesakes + close), "")
