"""Resolves a service of the mesh to the backends that `meshnet policy test` judges."""

from __future__ import annotations

from collections import defaultdict
from ipaddress import ip_address

from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import iter_cooperatively
from meshnet.errors import PolicyError
from meshnet.features.dns import DEFAULT_DOMAIN
from meshnet.features.endpoints import (
    READY,
    EndpointTable,
    format_service_name,
    get_catalog,
    match_services,
)
from meshnet.features.policy.native.directory import Member

# Limits the length of an error.
_MAX_NAMED = 4


async def resolve_backends(
    mesh: Mesh, endpoints: EndpointTable, text: str, protocol: str, port: int
) -> tuple[str, dict[int, list[Member]]] | None:
    """Return the service that a name or VIP denotes, and its ready backends by target port.

    Return None if ``text`` is not a service. Raises PolicyError if it is ambiguous, or if the
    service refuses connections to ``port``.
    """
    services = get_catalog(mesh).services
    text = text.strip().lower().removesuffix(".").removesuffix(f".{DEFAULT_DOMAIN}")
    if not (keys := match_services(services, text)):
        return None
    if len(keys) > 1:
        names = ", ".join(format_service_name(services[key]) for key in keys[:_MAX_NAMED])
        raise PolicyError(f"{text!r} matches several services: write one, such as {names}")
    key, service = keys[0], services[keys[0]]
    name, versions = format_service_name(service), _list_versions(text)
    remedy = f"see `meshnet service show {name}`; to test containers directly, write a selector"
    if _find_target(service.ports, protocol, port) is None:
        problem = f"the service {name} has no port {port}/{protocol}"
        raise PolicyError(f"{problem}: {remedy}", "not_found")
    backends: defaultdict[int, list[Member]] = defaultdict(list)
    entries = ((h, e) for h in (mesh.name, *mesh.connected_peers()) for e in endpoints.of(h))
    async for host, entry in iter_cooperatively(entries):
        for each in entry.memberships:
            is_ready = (each.service, each.state) == (key, READY)
            if is_ready and (target := _find_target(each.ports or service.ports, protocol, port)):
                addresses = tuple(a for a in entry.addresses if a.version in versions)
                backends[target].append(Member(next(iter(entry.names), entry.id), host, addresses))
    if not backends:
        problem = f"the service {name} has no ready backend on port {port}/{protocol}"
        raise PolicyError(f"{problem}: {remedy}", "not_found")
    return name, {t: sorted(found, key=lambda each: each.name) for t, found in backends.items()}


def _list_versions(text: str) -> tuple[int, ...]:
    """Return the IP versions in which a client connects to a VIP or a name."""
    try:
        return (ip_address(text).version,)
    except ValueError:
        return 4, 6


def _find_target(ports: tuple[tuple[bool, int, int], ...], protocol: str, port: int) -> int | None:
    targets = {("udp" if is_udp else "tcp", number): target for is_udp, number, target in ports}
    return targets.get((protocol, port))
