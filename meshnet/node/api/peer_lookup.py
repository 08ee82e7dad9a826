"""Resolves the peer that a local API request names."""

from __future__ import annotations

import contextlib
from ipaddress import ip_address

from meshnet.aio.mesh import Mesh
from meshnet.http.messages import CONFLICT, NOT_FOUND, Refused
from meshnet.ids import PeerName
lazy from meshnet.features.dns import DEFAULT_DOMAIN
lazy from meshnet.features.endpoints import format_service_name, get_catalog, match_services


def resolve_peer(mesh: Mesh, query: str, *, gone: bool = False) -> PeerName:
    """Resolve a nickname, name or name prefix to exactly one other peer. Raises Refused.

    Unless the peer is ``gone``, and so is about to be removed, `find_hosts` applies too.
    """
    matches = mesh.find_peers(query, gone=gone)
    if not (matches or gone):
        reject_service(mesh, query)  # As in DNS, a service takes precedence over a host.
        matches = find_hosts(mesh, query)
    if not matches:
        reject_local_peer(mesh, query)
        reject_service(mesh, query)
        unknown = f"unknown peer {query!r}; use a nickname, name or address from `meshnet peers`"
        raise Refused(NOT_FOUND, unknown, "unknown_peer")
    if len(matches) > 1:
        names = ", ".join(peer.short for peer in matches)
        ambiguous = f"{query!r} matches {len(matches)} peers; use one of these names: {names}"
        raise Refused(CONFLICT, ambiguous, "several_peers")
    return matches[0]


def find_hosts(mesh: Mesh, query: str) -> list[PeerName]:
    """Return the other peers with this overlay address or DNS name, preferring reachable ones."""
    found = [peer for peer in _match_hosts(mesh, query) if peer != mesh.name]
    return list(filter(mesh.is_alive, found)) or found


def _match_hosts(mesh: Mesh, query: str) -> list[PeerName]:
    with contextlib.suppress(ValueError):
        address = str(ip_address(query))
        return [peer for peer, own in mesh.addresses_of_hosts().items() if address in own]
    # The query may end in any DNS domain, but a longer nickname is the better match.
    name = query.lower().removesuffix(".")
    nicknames = {peer: nickname.lower() for peer, nickname in mesh.nicknames().items()}
    exact = [peer for peer, each in nicknames.items() if f"{name}.".startswith(f"{each}.")]
    longest = max((len(nicknames[peer]) for peer in exact), default=0)
    return [peer for peer in exact if len(nicknames[peer]) == longest]


def reject_local_peer(mesh: Mesh, query: str, remedy: str = "see `meshnet status`") -> None:
    """Raise Refused, with the advice in ``remedy``, if ``query`` names this node."""
    if is_local_peer(mesh, query) or _match_hosts(mesh, query) == [mesh.name]:
        raise Refused(CONFLICT, f"{query!r} is this node itself; {remedy}", "this_node")


def reject_service(mesh: Mesh, query: str) -> None:
    """Raise Refused if ``query`` is the name or VIP of a service, which has no peer of its own."""
    services = get_catalog(mesh).services
    if keys := match_services(services, query.removesuffix(f".{DEFAULT_DOMAIN}")):
        command = f"meshnet service show {format_service_name(services[keys[0]])}"
        text = f"{query!r} is a service, not a peer; `{command}` lists its backends and their hosts"
        raise Refused(NOT_FOUND, text, "unknown_peer")


def is_local_peer(mesh: Mesh, query: str) -> bool:
    return query in (mesh.config.nickname, str(mesh.name), mesh.name.short)
