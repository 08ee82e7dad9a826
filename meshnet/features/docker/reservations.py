"""Finds the services of a Compose project that have been created, but have no DNS names yet.

Compose creates all containers and then starts them in parallel. Unless their names are reserved,
a container that starts early resolves them to another project's services.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from meshnet.features.attach.docker_client import DockerApi, format_filters
from meshnet.features.attach.labels import Labels, select_labels
from meshnet.features.dns.hostnames import select_names
from meshnet.features.endpoints.entry import DECLARATION_PREFIX, Entry

_PROJECT_LABEL, _SERVICE_LABEL = "com.docker.compose.project", "com.docker.compose.service"


async def list_unnamed_services(
    api: DockerApi, project: str, networks: Collection[str], has_names: Callable[[str], bool]
) -> list[Entry]:
    """Return a record for each service of ``project`` that is about to join one of ``networks``.

    A record has only the labels that declare a service. ``has_names`` takes the id of a container.
    Raises one of `API_ERRORS`.
    """
    filters = format_filters(label=[f"{_PROJECT_LABEL}={project}"], status=["created", "running"])
    return [
        Entry(
            "",
            names=names,
            labels=_select_declaration(container["Labels"]),
            network=network,
            project=project,
        )
        for container in await api.read(f"/containers/json?all=1&{filters}") or ()
        if not has_names(container["Id"])
        and (names := select_names([container["Labels"].get(_SERVICE_LABEL, "")]))
        for network in (container.get("NetworkSettings") or {}).get("Networks") or ()
        if network in networks
    ]


def _select_declaration(labels: Mapping[str, str]) -> Labels:
    return select_labels({k: v for k, v in labels.items() if k.startswith(DECLARATION_PREFIX)})
