"""Finds the names that Docker's embedded resolver answers from another Compose project.

That resolver answers for all containers of a network on its own host, and forwards only the
other queries to the mesh's DNS server, which applies the client's scope.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from meshnet.features.endpoints import Entry
from meshnet.troubles import Trouble

# Limits the length of a trouble's text.
_MAX_NAMED = 8


def find_shared_networks(local: Iterable[Entry]) -> dict[str, list[Entry]]:
    """Return the containers of each network that has several Compose projects on this host."""
    by_network: dict[str, list[Entry]] = {}
    for entry in local:
        by_network.setdefault(entry.network, []).append(entry)
    return {
        network: entries
        for network, entries in by_network.items()
        if len({each.project for each in entries}) > 1
    }


def report_collisions(
    network: str, local: Collection[Entry], mesh_wide: Iterable[Entry], domain: str
) -> Iterator[Trouble]:
    """Yield a trouble if a ``local`` container has a name that another local project also uses.

    ``mesh_wide`` must include the containers of those projects on all hosts.
    """
    holders: dict[str, set[str]] = {}
    for entry in local:
        for name in entry.names:
            holders.setdefault(name.lower(), set()).add(entry.project)
    clients = {each.project for each in local} - {""}
    collisions = {
        (name, entry.project)
        for entry in mesh_wide
        if entry.project in clients
        for name in map(str.lower, entry.names)
        if holders.get(name, set()) - {entry.project}
    }
    if collisions:
        names = sorted({name for name, _ in collisions})
        projects = ", ".join(sorted({project for _, project in collisions})[:_MAX_NAMED])
        text = (
            f"on network {network}, Docker resolves {', '.join(names[:_MAX_NAMED])} to containers "
            f"outside the client's Compose project ({projects})"
        )
        advice = f"Use {names[0]}.{domain}, or give each project its own network."
        yield Trouble("docker-name-collision", text, network, advice)
