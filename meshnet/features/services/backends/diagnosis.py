"""Explains, from the replicated records, why the labels of any host's container have no effect."""

from __future__ import annotations

from collections.abc import Container

from meshnet.aio.tasks import iter_cooperatively
from meshnet.features.endpoints import Endpoints
from meshnet.features.ipam import DOCKER_PREFIX
from meshnet.features.services.backends.labels import find_intended_id, parse_declaration
from meshnet.features.services.model import ServiceId
from meshnet.ids import SUPPORTS_SERVICES


async def diagnose_labels(
    endpoints: Endpoints, existing: Container[str]
) -> list[tuple[ServiceId, str]]:
    """Return the intended service and a warning for each container that fails to declare one.

    ``existing`` has the keys of the mesh's services. The records of unreachable hosts are skipped.
    """
    mesh, found = endpoints.mesh, []
    reachable, capabilities = {mesh.name, *mesh.connected_peers()}, mesh.get_capabilities()
    async for host, entry in iter_cooperatively(endpoints.listed()):
        if host not in reachable or (id_ := find_intended_id(entry)) is None:
            continue
        if entry.id.startswith(DOCKER_PREFIX) and not entry.names:
            continue  # Docker has not reported the container's name yet.
        if id_.key in existing and any(each.ports for each in entry.memberships):
            continue  # Its host accepts the labels, perhaps because it runs a later release.
        try:
            if parse_declaration(entry) is None or id_.key in existing:
                continue
        except ValueError as error:
            cause = f"has invalid labels: {error}"
        else:
            if capabilities.get(host, 0) & SUPPORTS_SERVICES:
                remedy = "has not created it: see `meshnet status` there"
            elif endpoints.table.is_node(host):
                remedy = "runs an older release: upgrade that host"
            else:
                remedy = "is a library peer that has not created it: open `Services` there"
            cause = f"declares {id_}, but its host {remedy}"
        found.append((id_, f"{endpoints.describe(host, entry)} {cause}"))
    return sorted(found)
