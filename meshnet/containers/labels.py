"""Selects the metadata of a container that is replicated to all hosts."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from ipaddress import ip_address
from typing import Any

from meshnet.ids import Address
from meshnet.values import Value
from meshnet.wire.cursor import is_clean

Labels = tuple[tuple[str, str], ...]

DECLARATION_PREFIX = "meshnet.service."
"""The prefix of the labels by which a container declares a service."""
COMPOSE_SERVICE_LABELS = ("com.docker.compose.service", "io.podman.compose.service")
"""Labels that name a container's service within its Compose project."""
SERVICE_LABELS = (
    *COMPOSE_SERVICE_LABELS,
    "com.docker.swarm.service.name",
    "app.kubernetes.io/name",
    "app",
    "k8s-app",
)
"""Labels that name a container's service."""
PROJECT_LABELS = ("com.docker.compose.project", "io.podman.compose.project")
"""Labels that name a container's Compose project, which is its DNS scope."""
POD_NAME, POD_NAMESPACE = "io.kubernetes.pod.name", "io.kubernetes.pod.namespace"
POD_UID = "io.kubernetes.pod.uid"
"""The label keys that kubelet uses."""
POD_WORKLOAD = "meshnet.workload"
"""The label that names a pod's top-level controller, such as ``Deployment/web``."""
SHORT_ID_CHARACTERS = 12
"""The length to which the runtimes shorten the id of a container or a network."""
UNPUBLISHABLE = "(unpublishable)"
"""Replaces a declaring label's value that a record cannot hold, so that the node can report it."""

_ONE_OFF_LABEL = "com.docker.compose.oneoff"
_PRIORITY_LABELS = frozenset(
    (*SERVICE_LABELS, _ONE_OFF_LABEL, POD_NAME, POD_NAMESPACE, POD_UID, POD_WORKLOAD)
)
# Every host stores the labels, and some images have labels with long descriptions.
_MAX_LABEL_BYTES = 255
_MAX_LABELS_BYTES = 1024
# The labels that declare a service have their own limit, so that they displace no others. It has
# room for all valid ones.
_MAX_DECLARATION_BYTES = 768
_MAX_DECLARATION_KEY_CHARACTERS = 50
_COMPOSE_NAME = re.compile(r"(.+)([_-])[0-9]+")
# The runtimes report other values, such as "none" and "stopped", when no health check is running.
HEALTH_STATES = ("starting", "healthy", "unhealthy")
# These networks exist on every host, so they say nothing about a container's application.
DEFAULT_NETWORKS = ("bridge", "none", "podman")
# Every host stores these addresses, and a container's default route uses only one of them.
MAX_LOCAL_ADDRESSES = 16


class ContainerDescription(Value):
    """A container's metadata from its runtime. The fields are those of the endpoint's `Entry`."""

    image: str = ""
    labels: Labels = ()
    project: str = ""
    hostname: str = ""
    health: str = ""


def describe_container(
    inspected: Mapping[str, Any], label_keys: Collection[str] = ()
) -> ContainerDescription:
    """Extract a container's metadata from the inspect document of Docker or podman.

    The host name includes the domain name, if the container has one. It is empty if the container
    shares the host's UTS namespace. ``label_keys`` is passed to `select_labels`. Raises
    LookupError, TypeError or AttributeError if the document is malformed.
    """
    config, state = inspected["Config"], inspected.get("State") or {}
    labels = config.get("Labels") or {}
    hostname = config.get("Hostname") or ""
    if (inspected.get("HostConfig") or {}).get("UTSMode") == "host":
        hostname = ""
    # podman's own format spells the key "DomainName", and calls the health "Healthcheck" before 4.
    if hostname and (domain := config.get("Domainname") or config.get("DomainName")):
        hostname = f"{hostname}.{domain}"
    health = (state.get("Health") or state.get("Healthcheck") or {}).get("Status")
    return ContainerDescription(
        config["Image"][:_MAX_LABEL_BYTES],
        select_labels(labels, label_keys),
        find_project(labels),
        hostname if is_publishable(hostname) else "",
        health if health in HEALTH_STATES else "",
    )


def find_user_network(inspected: Mapping[str, Any]) -> str:
    """Return the name of a container's user-defined network, or "" unless it has exactly one."""
    names = [name for name in _get_networks(inspected) if name not in DEFAULT_NETWORKS]
    return names[0] if len(names) == 1 and is_publishable(names[0]) else ""


def map_runtime_addresses(inspected: Mapping[str, Any]) -> dict[Address, str]:
    """Map each address that a container has from its runtime to its network. Raises ValueError."""
    pairs = [
        (ip_address(settings[key]), network)
        for network, settings in _get_networks(inspected).items()
        for key in ("IPAddress", "GlobalIPv6Address")
        if settings.get(key)
    ]
    return dict(pairs[:MAX_LOCAL_ADDRESSES])


def _get_networks(inspected: Mapping[str, Any]) -> Mapping[str, Any]:
    return (inspected.get("NetworkSettings") or {}).get("Networks") or {}


def find_project(labels: Mapping[str, str]) -> str:
    """Return the Compose project that a container's labels name, or an empty string."""
    projects = (labels.get(key, "") for key in PROJECT_LABELS)
    return next((each for each in projects if each and is_publishable(each)), "")


def is_one_off(labels: Mapping[str, str], names: Collection[str] = ()) -> bool:
    """Return True for a container of `compose run`, unless Docker gave it its service's alias."""
    service = labels.get(COMPOSE_SERVICE_LABELS[0])
    if _ONE_OFF_LABEL in labels:
        return labels[_ONE_OFF_LABEL] == "True" and service not in names
    # podman-compose sets no such label, but names the container PROJECT_SERVICE_tmpN.
    return bool(service) and any(n.rstrip("0123456789").endswith(f"_{service}_tmp") for n in names)


def infer_project(names: Sequence[str]) -> str:
    """Return the Compose project that a container's name and aliases imply, or an empty string.

    Compose names a container PROJECT_SERVICE_N or PROJECT-SERVICE-N, with the alias SERVICE.
    """
    found = _COMPOSE_NAME.fullmatch(names[0]) if names and is_publishable(names[0]) else None
    if found is None:
        return ""
    stem, separator = found.groups()
    suffixes = (separator + alias for alias in names[1:] if stem.endswith(separator + alias))
    return stem.removesuffix(suffix) if (suffix := max(suffixes, key=len, default="")) else ""


def is_publishable(text: str) -> bool:
    """Return True if ``text`` is valid in a text field of an endpoint record."""
    try:
        return is_clean(text) and len(text.encode()) <= _MAX_LABEL_BYTES
    except UnicodeEncodeError:
        return False


def select_labels(
    labels: Mapping[str, str], label_keys: Collection[str] = (), current: Labels = ()
) -> Labels:
    """Select container labels up to the size limit.

    The ``label_keys`` that selectors name come first, then service and pod labels, then the
    ``current`` selection, and then the shortest. A node that has not loaded its policies yet
    therefore withdraws no label. The labels that declare a service are always selected.
    """
    tiers = label_keys, _PRIORITY_LABELS, dict(current)

    def rank(label: tuple[str, str]) -> tuple[int, ...]:
        return *(label[0] not in tier for tier in tiers), len("".join(label))

    others = [each for each in labels.items() if not each[0].startswith(DECLARATION_PREFIX)]
    selected, remaining_bytes = _select_declaration(labels), _MAX_LABELS_BYTES
    for key, value in sorted(others, key=rank):
        try:
            size_bytes = _measure_label(key, value)
        except UnicodeEncodeError:  # JSON and environment variables can hold lone surrogates.
            continue
        if is_clean(key + value) and size_bytes <= min(_MAX_LABEL_BYTES, remaining_bytes):
            selected.append((key, value))
            remaining_bytes -= size_bytes
    return tuple(sorted(selected))


def _select_declaration(labels: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the labels that declare a service, with a marker for what cannot be published."""
    selected = {}
    for key, value in labels.items():
        if key.startswith(DECLARATION_PREFIX):
            shown = key[:_MAX_DECLARATION_KEY_CHARACTERS]
            shown = shown if is_publishable(shown) else f"{DECLARATION_PREFIX}?"
            text = " ".join(value.split())  # A YAML block scalar has line breaks.
            selected[shown] = text if is_publishable(f"{shown}={text}, ") else UNPUBLISHABLE
    if sum(_measure_label(*each) for each in selected.items()) > _MAX_DECLARATION_BYTES:
        return [(max(selected, key=lambda key: len(selected[key])), UNPUBLISHABLE)]
    return list(selected.items())


def may_be_truncated(selected: Labels) -> bool:
    """Return True if `select_labels` may have omitted a label for lack of space."""
    return sum(_measure_label(*each) for each in selected) > _MAX_LABELS_BYTES - _MAX_LABEL_BYTES


def _measure_label(key: str, value: str) -> int:
    return len(f"{key}={value}, ".encode())
