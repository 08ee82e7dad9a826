"""Takes a snapshot of the mesh's workloads, against which commands resolve names and selectors."""

from __future__ import annotations

from collections.abc import AsyncIterator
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


async def iter_workloads(mesh: Mesh) -> AsyncIterator[WorkloadRecord]:
    """Yield the records of all known peers, reachable or not, and then the hosts that have none.

    It yields to the event loop between batches, so as not to delay frames.
    """
    table = mesh.channel(CHANNEL.name, EndpointTable).value
    nicknames, unlisted = mesh.nicknames(), mesh.addresses_of_hosts()
    entries = ((peer, e) for peer in table.hosts() if peer in nicknames for e in table.of(peer))
    async for peer, entry in iter_cooperatively(entries):
        yield WorkloadRecord(peer, nicknames[peer], entry, is_published=True)
        if entry.kind == "host":
            unlisted.pop(peer, None)
    for peer in filter(nicknames.__contains__, unlisted):
        addresses = tuple(a for a in map(ip_address, unlisted[peer]) if not a.is_link_local)
        entry = Entry("host", "host", b"", addresses, (nicknames[peer],))
        yield WorkloadRecord(peer, nicknames[peer], entry, is_published=False)
