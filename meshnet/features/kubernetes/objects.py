"""Reads single objects from the API server, for `bootstrap` and for the running node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Any
from urllib.parse import quote

from meshnet.features.kubernetes.api.errors import ApiStatusError
from meshnet.features.kubernetes.api.messages import NETWORK_POLICIES, NETWORKING_PREFIX
from meshnet.features.kubernetes.api.records import KubernetesNode, parse_node

Request = Callable[[str, str, object], Awaitable[Any]]
"""Executes (method, path, body), and returns the response. Raises KubernetesError."""


async def fetch_optional(request: Request, path: str) -> Any:
    """Return the object at ``path``, or None if it does not exist. Other errors propagate."""
    try:
        return await request("GET", path, None)
    except ApiStatusError as error:
        if error.status == HTTPStatus.NOT_FOUND:
            return None
        raise


async def fetch_node(request: Request, name: str) -> KubernetesNode | None:
    """Return the Node ``name`` from a consistent read, or None. Raises KubernetesError."""
    found = await fetch_optional(request, f"/api/v1/nodes/{quote(name, safe='')}")
    return parse_node(found) if found is not None else None


async def check_for_network_policies(request: Request) -> bool:
    """Return True if the cluster has any NetworkPolicy. Raises KubernetesError."""
    page = await request("GET", f"{NETWORKING_PREFIX}/{NETWORK_POLICIES}?limit=1", None)
    return bool(page.get("items"))


async def fetch_cluster_uid(request: Request) -> str:
    """Return the UID of kube-system, which identifies a cluster. Raises KubernetesError."""
    namespace = await request("GET", "/api/v1/namespaces/kube-system", None)
    return str(namespace["metadata"]["uid"])
