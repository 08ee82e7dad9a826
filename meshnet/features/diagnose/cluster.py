"""Looks up a Kubernetes Service, and the readiness of its backends, at the API server."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from difflib import get_close_matches
from typing import Any
from urllib.parse import urlencode

from meshnet.features.diagnose.rpc import ServiceRequest, ServiceResponse
from meshnet.features.kubernetes.objects import Request, fetch_optional
from meshnet.features.kubernetes.policy.backends import fetch_backends

# Other text could change the meaning of a request to the API server.
_LABEL = re.compile(r"[a-z0-9-]{1,63}")
# Decoding a page takes about 1 ms, during which frames are delayed.
_PAGE_ITEMS = 50


async def fetch_service(request: Request, query: ServiceRequest) -> ServiceResponse:
    """Return the Service that has a name or a ClusterIP. Raises KubernetesError."""
    if query.address:
        async for item in _iter_items(request, "/api/v1/services"):
            if query.address in (item["spec"].get("clusterIPs") or ()):
                return await _describe(request, item, query)
    elif _LABEL.fullmatch(query.namespace) and _LABEL.fullmatch(query.name):
        path = f"/api/v1/namespaces/{query.namespace}/services/{query.name}"
        if (found := await fetch_optional(request, path)) is not None:
            return await _describe(request, found, query)
        known = [each["metadata"] async for each in _iter_items(request, "/api/v1/services")]
        local = [each["name"] for each in known if each["namespace"] == query.namespace]
        namesakes = [f"{e['name']}.{e['namespace']}" for e in known if e["name"] == query.name]
        close = [f"{name}.{query.namespace}" for name in get_close_matches(query.name, local, 1)]
        return ServiceResponse({}, similar=next(iter(namesakes + close), ""))
    return ServiceResponse({})


async def _describe(request: Request, service: Any, query: ServiceRequest) -> ServiceResponse:
    namespace, name, spec = *map(service["metadata"].get, ("namespace", "name")), service["spec"]
    qualified, states = f"{namespace}/{name}", {}
    path = f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"
    async for item in _iter_items(
        request, path, labelSelector=f"kubernetes.io/service-name={name}"
    ):
        for each in item.get("endpoints") or ():
            states[each["addresses"][0]] = each.get("conditions", {}).get("ready", True)
    backends = {address: 0 for address, is_ready in states.items() if is_ready}
    if query.port:
        backends = dict(await fetch_backends(request, qualified, query.protocol, query.port))
    ports = spec.get("ports") or ()
    return ServiceResponse(
        backends,
        qualified,
        addresses=tuple(each for each in spec.get("clusterIPs") or () if each != "None"),
        ports=tuple(f"{each['port']}/{each.get('protocol', 'TCP').lower()}" for each in ports),
        unready=tuple(address for address, is_ready in states.items() if not is_ready),
        external_name=spec.get("externalName", ""),
    )


async def _iter_items(request: Request, path: str, **filters: str) -> AsyncIterator[Any]:
    query: dict[str, object] = {"limit": _PAGE_ITEMS, **filters}
    while True:
        page = await request("GET", f"{path}?{urlencode(query)}", None)
        for item in page.get("items") or ():
            yield item
        if not (token := page.get("metadata", {}).get("continue")):
            return
        query["continue"] = token
