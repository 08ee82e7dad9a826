"""Resolves a port of a Kubernetes Service to its backends, which are what a policy judges."""

from __future__ import annotations

from urllib.parse import quote, urlencode

from meshnet.features.kubernetes.api.messages import DISCOVERY_PREFIX
from meshnet.features.kubernetes.objects import Request, fetch_optional


async def fetch_backends(
    request: Request, service: str, protocol: str, port: int
) -> list[tuple[str, int]]:
    """Return the address and the target port of each ready backend of ``NAMESPACE/NAME``.

    The list is empty if the Service or its port does not exist. Raises KubernetesError.
    """
    namespace, _, name = service.partition("/")
    scope = f"namespaces/{quote(namespace, safe='')}"
    found = await fetch_optional(request, f"/api/v1/{scope}/services/{quote(name, safe='')}")
    spec = found["spec"] if found is not None else {}
    # A client of a headless Service connects to the pods directly, on any port.
    is_headless = spec.get("clusterIP") == "None"
    port_names = [
        each.get("name", "")
        for each in spec.get("ports") or ()
        if (each.get("protocol", "TCP").lower(), each["port"]) == (protocol, port)
    ]
    if not (port_names or is_headless):
        return []
    query = urlencode({"labelSelector": f"kubernetes.io/service-name={name}"})
    page = await request("GET", f"{DISCOVERY_PREFIX}/{scope}/endpointslices?{query}", None)
    backends: set[tuple[str, int]] = set()
    for item in page.get("items") or ():
        # A named target port can have another number in each EndpointSlice.
        targets = [
            p.get("port") for p in item.get("ports") or () if p.get("name", "") in port_names
        ]
        backends.update(
            (endpoint["addresses"][0], target)
            for endpoint in item.get("endpoints") or ()
            for target in ([port] if is_headless else filter(None, targets))
            if item["addressType"] != "FQDN" and endpoint.get("conditions", {}).get("ready", True)
        )
    return sorted(backends)
