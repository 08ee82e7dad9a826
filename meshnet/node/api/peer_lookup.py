"""Resolves the peer that a local API request names."""

from __future__ import annotations

from meshnet.aio.mesh import Mesh
from meshnet.http.messages import CONFLICT, NOT_FOUND, Refused
from meshnet.ids import PeerName


def resolve_peer(mesh: Mesh, query: str, *, gone: bool = False) -> PeerName:
    """Resolve a nickname, name or name prefix to exactly one other peer. Raises Refused."""
    matches = mesh.find_peers(query, gone=gone)
    if not matches:
        reject_local_peer(mesh, query)
        reject_service(mesh, query)
        unknown = f"unknown peer {query!r}; use a nickname or name from `meshnet peers`"
        raise Refused(NOT_FOUND, unknown, "unknown_peer")
    if len(matches) > 1:
        names = ", ".join(peer.short for peer in matches)
        ambiguous = f"{query!r} matches {len(matches)} peers; use one of these names: {names}"
        raise Refused(CONFLICT, ambiguous, "several_peers")
    return matches[0]


def reject_local_peer(mesh: Mesh, query: str, remedy: str = "see `meshnet status`") -> None:
    """Raise Refused, with the advice in ``remedy``, if ``query`` names this node."""
    if is_local_peer(mesh, query):
        raise Refused(CONFLICT, f"{query!r} is this node itself; {remedy}", "this_node")


def reject_service(mesh: Mesh, query: str) -> None:
    """Raise Refused if ``query`` is the name or VIP of a service, which has no peer of its own."""
    from meshnet.features.dns import DEFAULT_DOMAIN
    from meshnet.features.endpoints import format_service_name, get_catalog, match_services

    services = get_catalog(mesh).services
    if keys := match_services(services, query.removesuffix(f".{DEFAULT_DOMAIN}")):
        command = f"meshnet service show {format_service_name(services[keys[0]])}"
        text = f"{query!r} is a service, not a peer; `{command}` lists its backends and their hosts"
        raise Refused(NOT_FOUND, text, "unknown_peer")


def is_local_peer(mesh: Mesh, query: str) -> bool:
    return query in (mesh.config.nickname, str(mesh.name), mesh.name.short)
