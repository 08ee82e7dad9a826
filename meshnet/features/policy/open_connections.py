"""Lists the open connections of a host and its containers, as the policies would judge them.

Conntrack has the translations and the UDP flows, but sees bridged traffic only while there is a
policy, and misses a connection that has been idle since then. The socket tables have the rest.
"""

from __future__ import annotations

import asyncio
import heapq
import struct
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import ip_address
from itertools import islice, takewhile
from pathlib import Path

from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import iter_cooperatively
from meshnet.containers.selectors import PROTOCOL_NAMES
from meshnet.errors import reason_of
from meshnet.features.dns import WELL_KNOWN_ADDRESS
from meshnet.features.endpoints import CHANNEL as ENDPOINTS
from meshnet.features.endpoints import PROGRAM_ID, EndpointTable, get_catalog
from meshnet.features.policy import MASQUERADED_CLIENT
from meshnet.features.policy.engine.rules import is_client_port
from meshnet.features.policy.native import rpc
from meshnet.linux.addresses import host_addresses
from meshnet.linux.attachments import list_bridge_attachments
from meshnet.linux.containers.processes import ProcessTable
from meshnet.linux.firewall import conntrack
from meshnet.linux.firewall.conntrack import Direction as Ends

# For the socket tables, and again for conntrack. The sum is below the client's timeout.
_SCAN_TIMEOUT_S = 1.5
# include/net/tcp_states.h. A connected UDP socket is established too.
_ESTABLISHED, _LISTEN = b"01", b"0A"
_IPV4_MAPPED_PREFIX = bytes(10) + b"\xff\xff"


async def list_connections(mesh: Mesh) -> rpc.ConnectionsResponse:
    """Return the connections that have an end on this host, grouped by addresses and port."""
    table = mesh.channel(ENDPOINTS.name, EndpointTable).value
    entries = [each async for each in iter_cooperatively(table.of(mesh.name))]
    if not (mesh.interface or any(each.id == PROGRAM_ID for each in entries)):
        return rpc.ConnectionsResponse(())
    local = {a.packed for each in entries for a in (*each.addresses, *each.local_addresses)}
    vips = {a.packed for each in get_catalog(mesh).services.values() for a in each.addresses}
    return await asyncio.to_thread(_Scanner(mesh.interface, local, vips).scan)


class _Scanner:
    """One scan for the connections of the ``local`` addresses. Its methods block."""

    def __init__(self, interface: str, local: set[bytes], vips: set[bytes]) -> None:
        self._interface, self._local, self._vips = interface, local, vips
        self._own: set[bytes] = set()
        """The addresses of all the host's interfaces."""
        self._sockets: dict[tuple[str, Ends], Ends] = {}
        """Each socket's client and server, by its protocol and its local and remote end."""
        self._found: set[tuple[str, Ends]] = set()
        self._deadline = 0.0
        self._gaps: set[str] = set()

    def scan(self) -> rpc.ConnectionsResponse:
        # In this order, conntrack has the translation of even the newest socket.
        for source, read in (("sockets", self._read_sockets), ("conntrack", self._read_conntrack)):
            self._deadline = time.monotonic() + _SCAN_TIMEOUT_S
            try:
                read()
            except OSError as error:
                self._gaps.add(f"it cannot read its {source}: {reason_of(error)}")
            if time.monotonic() >= self._deadline:
                self._gaps.add(f"it ran out of time while reading its {source}")
        # A connected UDP socket outlasts its translation, and no policy judges a virtual address.
        virtual = {*self._vips, WELL_KNOWN_ADDRESS.packed}
        self._found |= {
            (p, e) for (p, _), e in self._sockets.items() if e.destination not in virtual
        }
        return self._build_response()

    def _until_deadline[T](self, items: Iterable[T]) -> Iterator[T]:
        return takewhile(lambda _: time.monotonic() < self._deadline, items)

    def _read_sockets(self) -> None:
        for each in host_addresses():
            self._own.add(each.address.packed)
            if each.interface == self._interface:
                self._local.add(each.address.packed)
        processes = ProcessTable()
        if ports := list_bridge_attachments(self._interface):
            processes.scan()
        members = [found[0] for port in ports if (found := processes.find(port.peer_netns_id))]
        if ports and not members:
            self._gaps.add("its node sees no process of its containers, and so no socket")
        directories = ["/proc/thread-self", *{f"{processes.root}/{each.pid}" for each in members}]
        for directory in self._until_deadline(directories):
            for name in ("tcp", "tcp6", "udp", "udp6"):
                # The process has exited, or the kernel lacks IPv6.
                with suppress(FileNotFoundError, ProcessLookupError):
                    self._read_socket_table(Path(directory, "net", name), name[:3])

    def _read_socket_table(self, path: Path, protocol: str) -> None:
        """Read a table of proc_net(5), in which TCP listeners precede the connections."""
        listening = set()
        with path.open("rb") as table:
            for line in self._until_deadline(islice(table, 1, None)):
                _, local, remote, state, _ = line.split(None, 4)
                (address, port), (peer, peer_port) = _parse_end(local), _parse_end(remote)
                if state == _LISTEN:
                    listening.add(port)
                elif state == _ESTABLISHED and not self._local.isdisjoint((address, peer)):
                    ends = Ends(address, port, peer, peer_port)
                    is_server = port in listening or is_client_port(peer_port, port)
                    self._sockets[protocol, ends] = _reverse(ends) if is_server else ends

    def _read_conntrack(self) -> None:
        for entry in self._until_deadline(conntrack.iter_entries(self._local)):
            number, original, reply, _ = entry.flow
            protocol = PROTOCOL_NAMES.get(number, "")
            sockets = [self._sockets.pop((protocol, each), None) for each in (original, reply)]
            is_open = entry.is_open if protocol == "tcp" else bool(protocol)
            if not is_open or original.destination == WELL_KNOWN_ADDRESS.packed:
                continue
            ends = Ends(self._find_client(entry.flow), original.source_port, *reply[:2])
            if entry.is_picked_up and reply == _reverse(original):
                guess = reply if is_client_port(reply.source_port, original.source_port) else ends
                ends = sockets[0] or sockets[1] or guess
            if not self._local.isdisjoint((ends.source, ends.destination, reply.destination)):
                self._found.add((protocol, ends))

    def _find_client(self, flow: conntrack.Flow) -> bytes:
        """Return a flow's client. If only another host judges the flow, it sees our masquerade."""
        client, server, masquerade = flow.original.source, flow.reply.source, flow.reply.destination
        if client == masquerade or not self._local.isdisjoint((client, server)):
            return client
        is_published = flow.original.destination in self._own and client not in self._own
        return MASQUERADED_CLIENT.packed if is_published and len(client) == 4 else masquerade

    def _build_response(self) -> rpc.ConnectionsResponse:
        counts = Counter((e.source, e.destination, p, e.destination_port) for p, e in self._found)
        # The many peers of a public server or of a crawler must not displace all others.
        peers = Counter((end, key[2:]) for key in counts for end in key[:2])
        kept = heapq.nsmallest(
            rpc.MAX_CONNECTION_ROWS, counts, key=lambda key: max(peers[e, key[2:]] for e in key[:2])
        )
        if omitted := counts.total() - sum(counts[key] for key in kept):
            self._gaps.add(f"it has omitted {omitted} connections")
        rows = (rpc.ConnectionRow(_format(k[0]), _format(k[1]), *k[2:], counts[k]) for k in kept)
        own = self._own.intersection(end for key in kept for end in key[:2])
        return rpc.ConnectionsResponse(tuple(rows), tuple(map(_format, own)), "; ".join(self._gaps))


def _parse_end(text: bytes) -> tuple[bytes, int]:
    """Parse ``ADDRESS:PORT``, whose address consists of 32-bit words in the host's byte order."""
    words, _, port = text.partition(b":")
    packed = b"".join(struct.pack("=I", int(words[i : i + 8], 16)) for i in range(0, len(words), 8))
    return packed.removeprefix(_IPV4_MAPPED_PREFIX), int(port, 16)


def _reverse(ends: Ends) -> Ends:
    return Ends(ends.destination, ends.destination_port, ends.source, ends.source_port)


def _format(packed: bytes) -> str:
    return str(ip_address(packed))
