"""The Kubernetes add-on (docs/guides/kubernetes.md).

A helper process (`api`) watches the API server, and keeps the node's `cluster` object current. The
tasks that `lifecycle` starts reconcile the mesh and the cluster with each other.

- Offers: the setting `NODE_NAME`; `provide_cluster`, for the Nodes, the pods and API requests;
  `provide_service_watch`, whose `ServiceWatch` follows the cluster's Services and marks usable
  backends as `READY`; and `fetch_backends`, for the backends of one Service's port.
- Needs: `attach` for the admission of pods; `cni` for the plugin's files; `endpoints` for the pods'
  records; `firewall` for the add-on's rules; `ipam` for the pod range; `policy` for enforcing
  NetworkPolicies.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal

from meshnet.errors import ConfigError
from meshnet.feature import Feature, Lazy, LazyList, Metric, Node, Parts
from meshnet.settings.pod import NOT_LOCKABLE, POD_DIR, SET_BY_POD
from meshnet.settings.setting import Setting, Settings
lazy from meshnet.features.kubernetes.api.config import parse_namespace_name
lazy from meshnet.features.kubernetes.api.messages import list_resources
lazy from meshnet.features.kubernetes.api.services import READY as READY
lazy from meshnet.features.kubernetes.cluster import Cluster, open_cluster
lazy from meshnet.features.kubernetes.lifecycle import run_feature
lazy from meshnet.features.kubernetes.policy.backends import fetch_backends as fetch_backends
lazy from meshnet.features.kubernetes.service_watch import ServiceWatch as ServiceWatch
lazy from meshnet.settings.core import OWNER, TOKENS

SERVICE_ACCOUNT_DIR = Path("/var/run/secrets/kubernetes.io/serviceaccount")


def _parse_namespace(text: str) -> tuple[str, ...]:
    return (parse_namespace_name(text),)


NODE_NAME = Setting(
    "kubernetes-node",
    "",
    "run as the pod network of the Kubernetes Node with this name",
    parse=Lazy("meshnet.features.kubernetes.api.config:parse_node_name"),
    metavar="NAME",
    default_text="off",
    is_live=False,
    pod_refusal=SET_BY_POD,
)
API_SERVER = Setting(
    "api-server",
    "",
    "URL of the Kubernetes API server",
    parse=Lazy("meshnet.features.kubernetes.api.config:parse_server_url"),
    metavar="URL",
    default_text="the in-cluster address",
    is_live=False,
)
CREDENTIALS = Setting(
    "kubernetes-credentials",
    SERVICE_ACCOUNT_DIR,
    "directory with the files token, ca.crt and namespace for the Kubernetes API",
    metavar="DIR",
    default_text="the service account's",
    is_live=False,
    pod_refusal="the pod uses its service account",
)
CNI_CONF_DIR = Setting(
    "cni-conf-dir",
    Path("/etc/cni/net.d"),
    "directory of a Kubernetes node's CNI configurations, which is checked for conflicts",
    metavar="DIR",
    is_live=False,
    pod_refusal=SET_BY_POD,
)
NO_NETWORK_POLICY = Setting(
    "no-network-policy",
    False,
    "do not enforce the Kubernetes cluster's NetworkPolicies",
    is_live=False,
)
UNGUARDED_NAMESPACES: Setting[tuple[str, ...]] = Setting(
    "unguarded-namespace",
    (),
    "exempt the pods of this Kubernetes namespace from the port guards",
    parse=_parse_namespace,
    metavar="NAME",
    is_live=False,
)
_DEPENDENT_SETTINGS: tuple[Setting[Any], ...] = (
    API_SERVER,
    CREDENTIALS,
    POD_DIR,
    CNI_CONF_DIR,
    NO_NETWORK_POLICY,
    UNGUARDED_NAMESPACES,
)


@asynccontextmanager
async def provide_cluster(node: Node) -> AsyncIterator[Cluster]:
    """Start the API helper process, and share the node's view of the cluster between features."""
    settings = node.settings
    resources = list_resources(has_network_policy=not settings[NO_NETWORK_POLICY])
    async with open_cluster(
        settings[NODE_NAME], settings[API_SERVER], settings[CREDENTIALS], resources
    ) as cluster:
        yield cluster


@asynccontextmanager
async def provide_service_watch(node: Node) -> AsyncIterator[ServiceWatch]:
    """Share the watch of the cluster's Services between features."""
    cluster = await node.shared(provide_cluster).start()
    watch = ServiceWatch(cluster)
    node.mesh.troubles.follow("kubernetes.services", watch.iter_troubles)
    with cluster.on_message.subscribe(watch.handle_message):
        yield watch


def _check_settings(settings: Settings) -> None:
    if not settings[NODE_NAME]:
        for each in _DEPENDENT_SETTINGS:
            if settings[each] != each.default:
                raise ConfigError(f"{each.option} requires {NODE_NAME.option}: set both or neither")
    elif given := [each for each in (OWNER, *TOKENS) if settings[each] is not None]:
        raise ConfigError(f"{given[0].option} cannot be used: {NOT_LOCKABLE}; remove it")
    elif not find_spec("yaml"):
        raise ConfigError(
            f"{NODE_NAME.option} requires the API client: "
            "run pip install 'meshnet-ethernet[kubernetes]'"
        )


def _run(node: Node) -> AbstractAsyncContextManager[Parts]:
    if not node.settings[NODE_NAME]:
        return nullcontext(Parts())
    return run_feature(node)


def _build_watch_metric(
    name: str, kind: Literal["counter", "gauge"], key: str, text: str
) -> Metric:
    return Metric(
        name,
        kind,
        text,
        lambda part: [((resource,), watch[key]) for resource, watch in part["watches"].items()],
        labels=("resource",),
    )


_METRICS = (
    _build_watch_metric(
        "meshnet_kubernetes_watch_synced",
        "gauge",
        "synced",
        "1 while the node has listed the Kubernetes resource and watches it.",
    ),
    _build_watch_metric(
        "meshnet_kubernetes_objects",
        "gauge",
        "objects",
        "Known objects of the Kubernetes resource.",
    ),
    _build_watch_metric(
        "meshnet_kubernetes_lists",
        "counter",
        "lists",
        "Completed lists of the Kubernetes resource.",
    ),
    _build_watch_metric(
        "meshnet_kubernetes_watch_failures",
        "counter",
        "failures",
        "Failed lists and watches of the Kubernetes resource.",
    ),
    _build_watch_metric(
        "meshnet_kubernetes_malformed_objects",
        "counter",
        "malformed",
        "Objects of the Kubernetes resource that could not be decoded.",
    ),
)

FEATURE = Feature(
    "kubernetes",
    _run,
    settings=(NODE_NAME, *_DEPENDENT_SETTINGS),
    metrics=_METRICS,
    check=_check_settings,
    commands=LazyList("meshnet.features.kubernetes.commands:kubernetes"),
)
