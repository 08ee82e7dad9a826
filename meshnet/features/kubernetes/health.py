"""The troubles and the report section of the node's connection to the API server."""

from __future__ import annotations

from collections.abc import Iterator
from http import HTTPStatus

from meshnet.features.kubernetes.api.messages import NETWORK_POLICIES
from meshnet.features.kubernetes.cluster import Cluster
from meshnet.troubles import Trouble

# An API server restarts within this time.
_OUTAGE_GRACE_S = 15.0
# Status 410 is routine, and the relist that it causes takes a while in a large cluster.
_RELIST_GRACE_S = 300.0
# A starting API server denies requests until it has loaded the RBAC rules.
_DENIAL_GRACE_S = 5.0
# Longer than the first installation of the plugin, and the kubelet's next status update.
_RUNTIME_GRACE_S = 60.0


def iter_troubles(cluster: Cluster) -> Iterator[Trouble]:
    """Yield the troubles of the API helper, its watches, the service account and the runtime."""
    yield from cluster.helper.troubles()
    if cluster.is_synced and (own := cluster.own_node) and own.network_error:
        yield Trouble(
            "kubernetes-runtime-not-ready",
            f"the container runtime has no usable pod network: {own.network_error}",
            advice="Check that the manifest's --cni-conf-dir and --cni-bin-dir are the runtime's "
            "directories, and read the runtime's log.",
            lasts_s=_RUNTIME_GRACE_S,
        )
    failed = [watch for watch in cluster.watches.values() if watch.error]
    denied = [watch.resource for watch in failed if watch.status == HTTPStatus.FORBIDDEN]
    if denied:
        permission = f"list and watch {', '.join(denied)}"
        if NETWORK_POLICIES in denied:
            permission += ", so it cannot enforce the current NetworkPolicies"
        yield build_forbidden_trouble(permission, "watches")
    others = [watch for watch in failed if watch.resource not in denied]
    if any(watch.status == HTTPStatus.UNAUTHORIZED for watch in others):
        yield Trouble(
            "kubernetes-unauthorized",
            f"the API server at {cluster.server} rejects the service account's token",
            advice="Delete this node's meshnet pod, so that its replacement gets a new token.",
            lasts_s=_OUTAGE_GRACE_S,
        )
    elif others:
        worst = min(others, key=lambda watch: watch.status == HTTPStatus.GONE)
        yield Trouble(
            "kubernetes-api-unavailable",
            f"cannot watch {worst.resource}: {worst.error}",
            advice="Pods keep their network, but changes of Nodes and policies go unnoticed. "
            "Check the API server and kube-proxy, or set --api-server.",
            lasts_s=_RELIST_GRACE_S if worst.status == HTTPStatus.GONE else _OUTAGE_GRACE_S,
        )


def build_forbidden_trouble(permission: str, about: str) -> Trouble:
    """Build the trouble for a missing RBAC permission, such as ``patch nodes/status``."""
    return Trouble(
        "kubernetes-forbidden",
        f"meshnet's service account lacks the permission to {permission}",
        about=about,
        advice="Apply meshnet's manifest again, which restores its RBAC rules.",
        lasts_s=_DENIAL_GRACE_S,
    )


def build_report(cluster: Cluster) -> dict[str, object]:
    """Build the feature's section of the node's report."""
    return {
        "node": cluster.node_name,
        "server": cluster.server,
        "local_pods": len(cluster.pods),
        "helper": cluster.helper.report(),
        "watches": {
            resource: {
                "synced": watch.is_synced,
                "error": watch.error,
                "objects": watch.objects,
                "lists": watch.lists,
                "failures": watch.failures,
                "malformed": watch.malformed,
            }
            for resource, watch in cluster.watches.items()
        },
        **{key: value for report in cluster.reporters for key, value in report().items()},
    }
