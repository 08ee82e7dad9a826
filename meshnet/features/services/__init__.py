"""Services: one VIP and one name for many containers; see docs/guides/services.md."""

from __future__ import annotations

from meshnet.feature import Metric

TOPIC = "meshnet.services"
"""The RPC topic on which a node reports whether it balances a service."""
ROUTES = (
    ("GET", "/v1/services"),
    ("GET", "/v1/services/show"),
    ("POST", "/v1/services/create"),
    ("POST", "/v1/services/remove"),
    ("POST", "/v1/services/drain"),
)
"""The routes that `api.handle_request` serves."""

# The section of a node without services is empty.
_METRICS = (
    Metric("meshnet_services", "gauge", "Services in the mesh.", lambda p: p.get("services", 0)),
    Metric(
        "meshnet_services_unavailable",
        "gauge",
        "Services for which this host knows no ready backend.",
        lambda part: part.get("unavailable", 0),
    ),
    Metric(
        "meshnet_service_backends",
        "gauge",
        "Backends of all services, by state as this host sees it.",
        lambda part: [((state,), count) for state, count in part.get("backends", {}).items()],
        labels=("state",),
    ),
    Metric(
        "meshnet_service_ready_backends",
        "gauge",
        "Ready backends of each of the first 200 services in alphabetical order.",
        lambda part: [(tuple(key.split("/")), n) for key, n in part.get("ready", {}).items()],
        labels=("network", "project", "service"),
    ),
)
