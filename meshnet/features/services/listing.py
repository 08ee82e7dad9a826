"""Describes services and their backends, including the containers that they leave out."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence

from meshnet.aio.tasks import iter_cooperatively
from meshnet.features.endpoints.endpoints import Endpoints
from meshnet.features.endpoints.entry import Entry
from meshnet.features.services import model, reports, selection, syntax
from meshnet.features.services.directory import Directory
from meshnet.features.services.model import Backend, Service
from meshnet.features.services.reports import ContainerReport, ServiceReport
from meshnet.ids import SUPPORTS_SERVICES, PeerName


def describe_service(directory: Directory, service: Service) -> ServiceReport:
    """Return a service's options, and the number of its backends."""
    definition, counts = service.definition, directory.count_backends(service.id)
    return {
        "name": service.id.name,
        "project": service.id.project,
        "network": service.id.network,
        "qualified_name": str(service.id),
        "addresses": list(map(str, service.addresses)),
        "ports": [syntax.format_ports([each]) for each in definition.ports],
        "select": [syntax.format_selector((each,)) for each in definition.selector],
        "check": definition.check,
        "affinity": definition.has_affinity,
        "prefer_local": definition.prefers_local,
        "publish": [syntax.format_published([each]) for each in definition.published],
        "is_declared": definition.is_declared,
        "backends": sum(counts.values()),
        "ready": counts.get(model.READY, 0),
    }


async def list_containers(
    directory: Directory, endpoints: Endpoints, service: Service
) -> list[ContainerReport]:
    """Return a service's backends, and the containers that only match or share its name."""
    mesh, backends = endpoints.mesh, directory.list_backends(service.id)
    nicknames, members = mesh.nicknames(), {(each.host, each.id) for each in backends}
    eligible = directory.list_eligible(service.id)
    local = [each for each in eligible if each.host == mesh.name]
    used = set(local if local and service.definition.prefers_local else eligible)
    async for backend in _iter_candidates(endpoints, service):
        if (backend.host, backend.id) not in members:
            backends.append(backend)
    rows = [
        _describe_backend(each, nicknames.get(each.host, each.host.short), is_used=each in used)
        async for each in iter_cooperatively(backends)
    ]
    return sorted(rows, key=lambda row: (not row["is_used"], row["host"], row["name"], row["id"]))


async def explain_selection(endpoints: Endpoints, service: Service) -> tuple[int, list[str]]:
    """Return the number of containers that a service's options select, and a warning if none.

    This does not depend on the memberships, which follow a change of the options with a delay.
    """
    candidates = [each async for each in _iter_candidates(endpoints, service)]
    if count := sum(each.state in (reports.PENDING, model.UNREACHABLE) for each in candidates):
        return count, []
    text = "no container is selected, so connections are refused until one is"
    if projects := await _list_other_projects(endpoints, service):
        text += f"; containers named {service.id.name} are in a Compose project: "
        text += " or ".join(f"use --project {each}" for each in projects[:3])
    elif candidates:
        text += f"; `meshnet service show {service.id}` says why some are left out"
    return 0, [text]


async def _list_other_projects(endpoints: Endpoints, service: Service) -> list[str]:
    projects = {
        selection.get_project(entry)
        async for _, entry in iter_cooperatively(endpoints.listed())
        if selection.has_name(service, entry) and not selection.is_in_project(service, entry)
    }
    return sorted(projects - {""})


async def _iter_candidates(endpoints: Endpoints, service: Service) -> AsyncIterator[Backend]:
    """Yield each container that matches or shares the name, with its state as a non-member."""
    mesh = endpoints.mesh
    nicknames, capabilities = mesh.nicknames(), mesh.get_capabilities()
    reachable = {mesh.name, *mesh.connected_peers()}
    async for host, entry in iter_cooperatively(endpoints.listed()):
        is_matched = selection.is_matched(service, entry, nicknames.get(host, ""))
        if not (is_matched or selection.has_name(service, entry)):
            continue
        is_too_old = host != mesh.name and not capabilities.get(host, 0) & SUPPORTS_SERVICES
        state = _explain_omission(service, entry, is_matched=is_matched, is_too_old=is_too_old)
        if state[0] == reports.PENDING and host not in reachable:
            state = model.UNREACHABLE, "its host is unreachable"
        yield _build_candidate(host, entry, *state)


def _explain_omission(
    service: Service, entry: Entry, *, is_matched: bool, is_too_old: bool
) -> tuple[str, str]:
    if not selection.is_in_project(service, entry):
        project = selection.get_project(entry)
        where = f"in the project {project}" if project else "in no Compose project"
        return reports.OTHER_SCOPE, f"it is {where}"
    # An older release does not publish the network.
    if not (is_too_old or selection.is_on_network(service, entry)):
        where = f"on the network {entry.network}" if entry.network else "on no named network"
        return reports.OTHER_SCOPE, f"it is {where}"
    if not is_matched:
        return reports.NOT_SELECTED, "it has the service's name, but does not match the selector"
    if is_too_old:
        return reports.TOO_OLD, "its host runs an older release; upgrade that host"
    if service.definition.is_declared:
        return reports.NOT_SELECTED, "it has the service's name, but no valid labels declare it"
    return reports.PENDING, "its host has not listed it yet; see `meshnet status` there"


def _build_candidate(host: PeerName, entry: Entry, state: str, reason: str) -> Backend:
    name = entry.names[0] if entry.names else entry.id
    return Backend(host, entry.id, name, entry.addresses, state, reason)


def _describe_backend(backend: Backend, nickname: str, *, is_used: bool) -> ContainerReport:
    is_skipped = backend.state == model.READY and not is_used
    return {
        "name": backend.name,
        "id": backend.id,
        "host": nickname,
        "peer": str(backend.host),
        "addresses": list(map(str, backend.addresses)),
        "state": backend.state,
        "is_used": is_used,
        "reason": "--prefer-local: this host has a ready backend" if is_skipped else backend.reason,
        "ports": [syntax.format_ports([each]) for each in backend.ports],
    }


def list_changes(before: ServiceReport, after: ServiceReport) -> list[reports.ChangeReport]:
    """Return the options in which two descriptions of a service differ."""
    old, new = dict(before), dict(after)
    options = "ports", "select", "check", "affinity", "prefer_local", "publish", "is_declared"
    return [{"option": k, "before": old[k], "after": new[k]} for k in options if old[k] != new[k]]


def iter_declaring(directory: Directory, service: Service) -> Iterator[Backend]:
    """Yield the backends whose own labels declare the service."""
    return (each for each in directory.list_backends(service.id) if each.ports)


def join_names(names: Sequence[str], limit: int = 4) -> str:
    """Join the first ``limit`` names, and count the others."""
    more = f" and {len(names) - limit} more" if len(names) > limit else ""
    return ", ".join(names[:limit]) + more
