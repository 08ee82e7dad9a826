"""Forwards DNS queries to upstream servers in their configured order, as the host's libc does."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from ipaddress import ip_address, ip_network

from meshnet._util.hostnames import Labels, split_labels
from meshnet.features.dns import MAX_SERVERS, PORT
from meshnet.features.dns.server.messages import (
    ID_BYTES,
    MAX_TCP_BYTES,
    NOTIMP,
    NS,
    REFUSED,
    SERVFAIL,
    TXT,
    Query,
    get_rcode,
    pack_query,
    parse_query,
    parse_reverse_name,
    relay_response,
    truncate_response,
)
from meshnet.features.dns.server.tcp import frame_message, read_message
from meshnet.features.dns.server.upstreams import Server, Upstreams
from meshnet.ids import Network
from meshnet.linux.resolv_conf import (
    RESOLVED_STUBS,
    read_loopback_names,
    read_resolved_upstreams,
    read_resolver,
)
from meshnet.troubles import Trouble

# The wait for a responsive server. A later server may lack its names, so the wait is as long as
# the timeout allows.
FAILOVER_S = 3.0
# The wait for an unresponsive server, and for each server after a failover.
STAGGER_DELAY_S = 0.4
# Retransmission interval for a lost datagram.
RETRANSMIT_S = 1.5
# Clients time out after 5 s (resolv.conf(5)), so respond before that.
TIMEOUT_S = 4.0
_RELOAD_INTERVAL_S = 1.0
# A server answers a query for the root's NS records from its cache, or refuses it.
_HEALTH_CHECK = parse_query(pack_query((), NS))

SocketFactory = Callable[[int, int], socket.socket]
"""Creates a socket of a family and a type."""


class Forwarder:
    """Forwards DNS queries upstream.

    ``read_servers`` returns the addresses in resolv.conf, and ``read_stub_upstreams`` those behind
    the stub resolver of systemd-resolved. `select` returns another forwarder for the names of a
    forwarded ``domain``, which has no other servers to fall back to.
    """

    def __init__(
        self,
        read_servers: Callable[[], Sequence[str]] = lambda: read_resolver().servers,
        read_stub_upstreams: Callable[[], Sequence[str]] = read_resolved_upstreams,
        domain: Labels = (),
        create_socket: SocketFactory = socket.socket,
    ) -> None:
        self._read_servers = read_servers
        self._read_stub_upstreams = read_stub_upstreams
        self._upstreams = Upstreams(os.urandom, domain)
        self._create_socket = create_socket
        self._by_domain: dict[Labels, Forwarder] = {}
        self._configured: Sequence[Server] = ()
        self._own: Collection[Server] = ()
        self._networks: list[Network] = []
        self._stubs: set[Server] = set()
        self._behind_stubs: set[Server] = set()
        self._loopback_names: set[bytes] = set()
        self._health_checks: dict[Server, asyncio.Task[None]] = {}
        self._reload_at = 0.0

    def configure(
        self, configured: Sequence[Server], own: Collection[Server], networks: Iterable[str] = ()
    ) -> None:
        """Use the ``configured`` DNS upstreams or the system's, excluding the ``own`` sockets.

        ``networks`` are the overlay's.
        """
        self._configured, self._own, self._reload_at = configured, own, 0.0
        self._networks = list(map(ip_network, networks))

    def set_domains(
        self, domains: Mapping[str, Iterable[Server]], create_socket: SocketFactory = socket.socket
    ) -> None:
        """Replace the forwarded domains and their servers. Call this after `configure`."""
        before, self._by_domain = self._by_domain, {}
        for text, servers in domains.items():
            domain = split_labels(text)
            forwarder = before.get(domain) or Forwarder(tuple, tuple, domain, create_socket)
            forwarder.configure([(address, port) for address, port in servers], self._own)
            self._by_domain[domain] = forwarder

    def select(self, name: Labels) -> Forwarder:
        """Return the forwarder of the longest forwarded domain of ``name``, or else this one."""
        suffixes = (name[start:] for start in range(len(name)))
        return next(filter(None, map(self._by_domain.get, suffixes)), self)

    def troubles(self) -> Iterator[Trouble]:
        """Yield the troubles of all upstream servers, including those of the forwarded domains."""
        for each in (self, *self._by_domain.values()):
            yield from each.upstreams.troubles(time.monotonic())

    @property
    def upstreams(self) -> Upstreams:
        """The current upstream DNS servers, refreshed periodically from the system's files."""
        if time.monotonic() >= self._reload_at:
            self._reload_at = time.monotonic() + _RELOAD_INTERVAL_S
            self._stubs, self._behind_stubs = set(), set()
            servers = dict.fromkeys(self._configured or self._load_system_servers())
            others = [each for each in servers if each not in self._own]
            self._upstreams.set_servers(others[:MAX_SERVERS])
        return self._upstreams

    def _load_system_servers(self) -> list[Server]:
        """Return the servers in resolv.conf, with those behind a stub inserted after the stub."""
        addresses = self._read_servers()
        self._stubs = {_add_port(each) for each in addresses if each in RESOLVED_STUBS}
        listed = list(map(_add_port, addresses))
        behind = list(map(_add_port, self._read_stub_upstreams())) if self._stubs else []
        self._behind_stubs = set(behind).difference(listed)
        self._loopback_names = set(map(str.encode, read_loopback_names() if behind else ()))
        is_looping = any(each in self._own for each in behind)
        servers = []
        for server in listed:
            if server not in self._stubs:
                servers.append(server)
            else:
                servers += behind if is_looping else [server, *behind]
        return servers

    def _list_candidates(self, name: Labels) -> list[Server]:
        """Return the servers to try for ``name``: a stub, or else the servers behind it.

        Only the stub knows systemd-resolved's per-domain servers. But it fails single-label names
        in place of denying them, resolves the host's own name to a loopback address, and sends
        reverse queries for the overlay back to this server.
        """
        candidates = self.upstreams.list_candidates(time.monotonic())
        if self._stubs.isdisjoint(candidates):
            return candidates
        address = parse_reverse_name(name)
        is_overlay = bool(address) and any(ip_address(address) in n for n in self._networks)
        is_direct = len(name) == 1 or is_overlay or b".".join(name) in self._loopback_names
        omitted = self._stubs if is_direct else self._behind_stubs
        return [each for each in candidates if each not in omitted] or candidates

    async def forward(self, query: Query, over_tcp: bool) -> bytes | None:
        """Forward a DNS query upstream; return the response for the client, or None on failure."""
        untried, upstreams, responded = self._list_candidates(query.name), self._upstreams, False
        in_flight: dict[asyncio.Task[bytes | None], Server] = {}
        failover_at = time.monotonic() + FAILOVER_S
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while untried or in_flight:
                    if untried:
                        server = untried.pop(0)
                        task = asyncio.create_task(self._query_server(server, query, over_tcp))
                        in_flight[task] = server
                    if untried:
                        await self._wait_for_failover(in_flight, failover_at)
                    else:
                        await asyncio.wait(in_flight, return_when=asyncio.FIRST_COMPLETED)
                    for task in [each for each in in_flight if each.done()]:
                        server, response = in_flight.pop(task), task.result()
                        if response and get_rcode(response) not in (SERVFAIL, NOTIMP, REFUSED):
                            upstreams.record_success(server, time.monotonic())
                            return response if over_tcp else truncate_response(response, query)
                        responded |= response is not None and get_rcode(response) == SERVFAIL
        except TimeoutError:
            pass
        finally:
            for task in in_flight:
                task.cancel()
        upstreams.record_failure(time.monotonic(), responded=responded)
        return None

    async def _wait_for_failover(
        self, in_flight: Mapping[asyncio.Task[bytes | None], Server], deadline: float
    ) -> None:
        """Wait until a query in flight completes, or until the next server is due."""
        wait = partial(asyncio.wait, in_flight, return_when=asyncio.FIRST_COMPLETED)
        done, _ = await wait(timeout=STAGGER_DELAY_S)
        if not done and any(map(self._upstreams.is_responsive, in_flight.values())):
            done, _ = await wait(timeout=deadline - time.monotonic())
        for server in () if done else in_flight.values():
            # The cause may be this name's authoritative servers, which a health check reveals.
            self._upstreams.set_responsive(server, False)
            if server not in self._health_checks:
                self._health_checks[server] = asyncio.create_task(self._check_health(server))

    async def _check_health(self, server: Server) -> None:
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TIMEOUT_S):
                    await self._query_server(server, _HEALTH_CHECK, over_tcp=False)
        finally:
            del self._health_checks[server]

    async def _query_server(self, server: Server, query: Query, over_tcp: bool) -> bytes | None:
        """Query a DNS server with a random port and id (RFC 5452 9.2); None if unreachable."""
        id_ = os.urandom(ID_BYTES)
        with contextlib.suppress(OSError, EOFError):
            if probe := self._upstreams.take_due_probe(server, time.monotonic()):
                with await self._connect(server, socket.SOCK_DGRAM) as udp:
                    udp.send(pack_query(probe, TXT))
            kind = socket.SOCK_STREAM if over_tcp else socket.SOCK_DGRAM
            connected = await self._connect(server, kind)
            response = await (_query_tcp if over_tcp else _query_udp)(connected, id_, query)
            self._upstreams.set_responsive(server, True)
            return response
        return None

    async def _connect(self, server: Server, kind: int) -> socket.socket:
        """Return a connected socket. One for UDP then filters sources and sees ICMP errors."""
        family = socket.AF_INET if ip_address(server[0]).version == 4 else socket.AF_INET6
        # getaddrinfo preserves the scope id of an address such as fe80::1%eth0.
        address = socket.getaddrinfo(*server, family, flags=socket.AI_NUMERICHOST)[0][4]
        with contextlib.ExitStack() as stack:
            created = stack.enter_context(self._create_socket(family, kind))
            created.setblocking(False)
            if kind == socket.SOCK_STREAM:
                await asyncio.get_running_loop().sock_connect(created, address)
            else:
                created.connect(address)
            stack.pop_all()
        return created


def _add_port(address: str) -> Server:
    return address, PORT


async def _query_udp(udp: socket.socket, id_: bytes, query: Query) -> bytes:
    loop = asyncio.get_running_loop()
    with udp:
        while True:
            udp.send(id_ + query.message[ID_BYTES:])
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RETRANSMIT_S):
                    while True:
                        datagram = await loop.sock_recv(udp, MAX_TCP_BYTES)
                        if response := relay_response(datagram, id_, query):
                            return response


async def _query_tcp(tcp: socket.socket, id_: bytes, query: Query) -> bytes | None:
    reader, writer = await asyncio.open_connection(sock=tcp)
    with contextlib.closing(writer):
        writer.write(frame_message(id_ + query.message[ID_BYTES:]))
        return relay_response(await read_message(reader), id_, query)
