"""Takes a snapshot of the mesh's workloads, against which commands resolve names and selectors."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Container
from ipaddress import ip_address
from typing import NamedTuple

from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import iter_cooperatively
from meshnet.features.endpoints import CHANNEL, Entry
from meshnet.features.endpoints.table import EndpointTable
from meshnet.ids import PeerName


class WorkloadRecord(NamedTuple):
    """The record of a container, pod, program or host, with the peer that has it."""

    peer: PeerName
    nickname: str
    entry: Entry
    is_published: bool
    """False for a host without a record. Its ``entry`` has the addresses that it advertises."""


async def search_records(
    table: EndpointTable, hosts: Container[PeerName], *texts: str
) -> AsyncIterator[tuple[PeerName, Entry]]:
    """Yield the records of ``hosts`` that `EndpointTable.of` selects, without delaying frames."""
    for host in filter(hosts.__contains__, table.hosts()):
        async for entry in iter_cooperatively(table.of(host, *texts)):
            yield host, entry
        await asyncio.sleep(0)


async def iter_workloads(mesh: Mesh, *texts: str) -> AsyncIterator[WorkloadRecord]:
    """Yield the records of all known peers, reachable or not, and then the hosts that have none.

    ``texts`` are as for `search_records`. A host whose record they skip counts as having none.
    """
    table = mesh.channel(CHANNEL.name, EndpointTable).value
    nicknames, unlisted = mesh.nicknames(), mesh.addresses_of_hosts()
    async for peer, entry in search_records(table, nicknames, *texts):
        yield WorkloadRecord(peer, nicknames[peer], entry, is_published=True)
        if entry.kind == "host":
            unlisted.pop(peer, None)
    for peer in filter(nicknames.__contains__, unlisted):
        addresses = tuple(a for a in map(ip_address, unlisted[peer]) if not a.is_link_local)
        entry = Entry("host", "host", b"", addresses, (nicknames[peer],))
        yield WorkloadRecord(peer, nicknames[peer], entry, is_published=False)
