"""Builders of Kubernetes objects, for the mock API server in `kubernetes_api`."""

import base64
from typing import Any

Json = dict[str, Any]


def make_node(name: str, *addresses: str, **metadata: Any) -> Json:
    """Build a ready Node with the InternalIPs ``addresses``."""
    listed = [{"type": "InternalIP", "address": address} for address in addresses]
    return {
        "kind": "Node",
        "metadata": {"name": name, **metadata},
        "spec": {},
        "status": {
            "addresses": [*listed, {"type": "Hostname", "address": name}],
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    }


def make_pod(
    name: str,
    node: str,
    *addresses: str,
    namespace: str = "default",
    image: str = "registry.example/web:1",
    owner: str = "",
    **metadata: Any,
) -> Json:
    """Build a Pod on ``node``. ``owner`` is its controller, as ``KIND/NAME``."""
    if owner:
        kind, _, owner_name = owner.partition("/")
        reference = {"apiVersion": "apps/v1", "kind": kind, "name": owner_name, "uid": owner_name}
        metadata["ownerReferences"] = [reference | {"controller": True}]
    return {
        "kind": "Pod",
        "metadata": {"name": name, "namespace": namespace, **metadata},
        "spec": {"nodeName": node, "containers": [{"name": "main", "image": image}]},
        "status": {"podIPs": [{"ip": address} for address in addresses]},
    }


def make_namespace(name: str, **metadata: Any) -> Json:
    return {"kind": "Namespace", "metadata": {"name": name, **metadata}}


def make_network_policy(name: str, spec: object, namespace: str = "default") -> Json:
    metadata = {"name": name, "namespace": namespace}
    return {"kind": "NetworkPolicy", "metadata": metadata, "spec": spec}


def make_config_map(name: str, namespace: str, data: dict[str, str]) -> Json:
    return {"kind": "ConfigMap", "metadata": {"name": name, "namespace": namespace}, "data": data}


def make_secret(name: str, namespace: str, data: dict[str, bytes] | None = None) -> Json:
    """Build a Secret. An empty one has no ``data``, as on a real API server."""
    encoded = {key: base64.b64encode(value).decode() for key, value in (data or {}).items()}
    secret = {"kind": "Secret", "metadata": {"name": name, "namespace": namespace}}
    return secret | ({"data": encoded} if encoded else {})
