"""The peer process, which runs a program's `Mesh`, address, names, services and policies.

These do not run in the program, because a blocking call on an overlay socket would then stop the
event loop that has to forward the reply, and `meshnet run` has no event loop at all.

The event loop's thread stays in the host's network namespace, for the underlay. The threads of its
default executor are in the program's namespace, so `asyncio.to_thread` acts on the overlay.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import stat
import sys
from collections.abc import Awaitable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import ip_address, ip_interface
from pathlib import Path
from time import time
from typing import assert_never

import attrs
import uvloop

from meshnet.aio.config import MeshConfig
from meshnet.aio.mesh import Mesh
from meshnet.aio.net.sockets import compute_gso_max_bytes
from meshnet.aio.process.pidfd import open_pidfd
from meshnet.aio.tasks import wait_first, wait_readable
from meshnet.errors import ConfigError, JoinError, MeshError, sole
from meshnet.features.dns import PORT as DNS_PORT
from meshnet.features.dns import Resolver
from meshnet.features.endpoints import PROGRAM_ID, Endpoints, Entry
from meshnet.features.ipam import BOOK, Addresses, parse_range
from meshnet.features.policy import ProgramEnforcer
from meshnet.features.programs import calls, egress, namespaces
from meshnet.features.programs.namespaces import DEVICE
from meshnet.features.services import ProgramBalancer, Services
from meshnet.ids import (
    ENFORCES_POLICY,
    OUTSIDE_RULES,
    PEER_NAME_BYTES,
    PROVISIONAL_MTU,
    SUPPORTS_SERVICES,
    TRANSIENT,
    Address,
    Endpoint,
    Interface,
    PeerName,
    mac_of,
    split_host_port,
)
from meshnet.linux import links
from meshnet.linux.addresses import add_address, host_addresses, most_useful
from meshnet.linux.device_stack import DeviceStack
from meshnet.linux.fastpath.underlay_mtu import elect_mtu
from meshnet.ports import Offload
from meshnet.tap.device import Tap
lazy from meshnet.features.routes import RouteClient, Routes

# As long as `Mesh.wait_connected` and `Addresses.allocate` wait.
_SYNC_TIMEOUT_S = 10.0
# Longer than nodes take to initialise their range.
_RANGE_TIMEOUT_S = 5.0
# Enough on a LAN. A peer that is slower to connect must not delay every program.
_SETTLE_TIMEOUT_S = 1.0
# The kernel still holds what a program wrote just before it exited.
_LINGER_S = 5.0
_LINGER_POLL_S = 0.01
# One of each IP version.
_MAX_ADVERTISED = 2
# No event reports that a process has moved to another namespace.
_RESCAN_INTERVAL_S = 10.0


def main(calls_fd: int, pidfd: int) -> None:
    """Serve the program of ``pidfd`` until its last process exits, or it calls ``stop``."""
    # The last program of a mesh would warn that no peer has replicated its withdrawal.
    logging.getLogger("meshnet").setLevel(logging.ERROR)
    with contextlib.suppress(MeshError):  # The program exited before its first call.
        PeerProcess(socket.socket(fileno=calls_fd), pidfd).run()


class PeerProcess:
    """The state of a peer process. Creating it reads the first call, ``join``."""

    def __init__(self, channel: socket.socket, pidfd: int) -> None:
        join, fd = calls.receive_call(channel)
        assert isinstance(join, calls.Join), "a program joins before any other call"
        self._has_egress = join.has_egress
        self._is_command = False
        self._request = join.request
        self._channel, self._pidfd, self._program = channel, pidfd, socket.socket(fileno=fd)
        self._stack = contextlib.AsyncExitStack()
        self._mesh: Mesh | None = None
        # A MAC address that derived from the peer's name would mark the program as a host.
        self._mac_seed = PeerName(os.urandom(PEER_NAME_BYTES))

    def run(self) -> None:
        """Join the mesh, serve the program, and leave. Report a failure to the program."""
        try:
            self._namespaces = namespaces.create_namespaces()
            self._threads = ThreadPoolExecutor(
                initializer=os.setns, initargs=(self._namespaces[-1], os.CLONE_NEWNET)
            )
            uvloop.run(self._run())
        except* (MeshError, OSError) as errors:
            error = sole(errors)
            self._report_failure(error if isinstance(error, MeshError) else JoinError(str(error)))

    async def _run(self) -> None:
        asyncio.get_running_loop().set_default_executor(self._threads)
        self._gateway = egress.EgressGateway(self._namespaces[-1], self._warn)
        async with self._stack:
            try:
                await wait_first(self._join(), self._serve_calls(), self._wait_for_exit())
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_LINGER_S):
                        while await asyncio.to_thread(namespaces.has_unacknowledged_data):  # noqa: ASYNC110
                            await asyncio.sleep(_LINGER_POLL_S)
            finally:
                self._gateway.close()
                await asyncio.to_thread(_set_link_up, DEVICE, is_up=False)  # Fail closed.
                await self._leave()

    async def _wait_for_exit(self) -> None:
        await wait_readable([self._pidfd])
        if self._is_command:
            await _wait_until_namespace_is_empty()

    async def _leave(self) -> None:
        if (mesh := self._mesh) is not None:
            mesh.leave()
            await mesh.steps_done()

    def _warn(self, reason: str) -> None:
        try:
            calls.send_join_reply(self._program, calls.Degraded(reason))
        except OSError:  # The program has exited, or `meshnet run` has executed its command.
            sys.stderr.write(f"meshnet: {reason}\n")

    def _report_failure(self, error: MeshError) -> None:
        try:
            calls.send(self._program, error)
        except OSError:
            sys.stderr.write(f"meshnet: {error}\n")

    async def _join(self) -> None:
        enter = self._stack.enter_async_context
        mesh = await self._start_mesh()
        addresses = await self._start_ipam(mesh)
        own = await self._allocate(addresses)
        ips, mac = tuple(each.ip for each in own), mac_of(self._mac_seed)
        endpoints = self._endpoints = await enter(Endpoints(addresses))
        names, labels = (mesh.config.nickname,), self._request.labels
        try:
            entry = Entry(PROGRAM_ID, "process", mac, ips, names, labels, since=int(time()))
            await endpoints.put(entry)
        except ValueError as error:
            raise ConfigError(f"invalid labels: {error}") from None
        services = await enter(Services(endpoints, open_socket=self._open_socket))
        balancer = await enter(ProgramBalancer(services, DEVICE, own, self._warn))
        egress_device = egress.DEVICE if self._has_egress else ""
        enforcer = await enter(ProgramEnforcer(addresses, DEVICE, egress_device, self._warn))
        await enforcer.load()
        if self._has_egress:
            await self._gateway.start(addresses, ips)
        await balancer.apply_all()
        for address in own:
            await asyncio.to_thread(add_address, DEVICE, address)
            await asyncio.to_thread(namespaces.route_multicast, address.version)
        # The announcement replaces the MAC address of a previous holder in the neighbours' caches.
        mesh.set_own_addresses(mac, ips, interface=DEVICE)
        self._resolver = await enter(Resolver(mesh))
        # A first packet would otherwise be lost, or refused by a policy that lacks the labels.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_SETTLE_TIMEOUT_S):
                if others := sum(map(mesh.is_alive, mesh.nicknames().keys() - {mesh.name})):
                    await mesh.wait_replicated()
                    await mesh.wait_connected(others)
        works = (
            [await self._start_routes(mesh, addresses, own)] if self._request.accept_routes else []
        )
        with contextlib.suppress(OSError):  # The program has exited.
            calls.send_join_reply(self._program, calls.Joined(ips))
        works += balancer.run(), enforcer.run()
        works += [self._gateway.run(addresses)] if self._has_egress else []
        await wait_first(*works, mesh.wait_failed(), _fail_on_conflict(addresses))

    async def _start_routes(
        self, mesh: Mesh, addresses: Addresses, own: list[Interface]
    ) -> Awaitable[None]:
        """Install the accepted subnet routes, and return the work that maintains them."""
        routes = await self._stack.enter_async_context(Routes(mesh))
        on_host = self._stack.enter_context(ThreadPoolExecutor(1))
        client = RouteClient(mesh, routes, {}, on_host, has_underlay=self._has_egress)
        overlay = [*addresses.ranges, *(each.network for each in own)]
        update = partial(client.update, self._request.accept_routes, overlay)
        await update(settle_s=0)  # The program has already waited for its peers.
        for status in client.statuses.values():
            if status.state == "unavailable":
                self._warn(f"the route to {status.prefix} is {status.detail}")
        return client.run(update)

    async def _start_mesh(self) -> Mesh:
        """Start a mesh and sync it. Start another one if the first has the wrong overlay MTU."""
        config = self._request.config
        adopts_mtu, admitted = config.mtu == MeshConfig().mtu, None
        while True:
            tap = await asyncio.to_thread(self._open_tap, config)
            self._stack.callback(tap.close)
            mesh = Mesh(config, tap)
            if admitted is not None:
                mesh.inherit_identity(admitted)
            # Nodes ignore a provisional MTU when they choose theirs (wire.md section 7.3).
            mesh.capabilities = TRANSIENT | ENFORCES_POLICY | OUTSIDE_RULES | SUPPORTS_SERVICES
            mesh.capabilities |= PROVISIONAL_MTU if config.peers else 0
            self._mesh = await self._stack.enter_async_context(mesh)
            if not config.peers:
                return mesh
            try:
                await mesh.wait_connected()
                await wait_while_syncing(mesh)
            except TimeoutError as error:
                raise JoinError(f"cannot join: {error}; check the peers and the secret") from None
            if not adopts_mtu or (mtu := _find_overlay_mtu(mesh)) == config.mtu:
                _advertise_if_local(mesh)
                mesh.path_changed()  # Dial the discovered peers without the tie-break delay.
                return mesh
            if config.token is None:
                await self._leave()
            else:  # A new identity would consume a second use of the token.
                admitted = mesh
            self._mesh, config, adopts_mtu = None, attrs.evolve(config, mtu=mtu), False
            await self._stack.aclose()

    def _open_tap(self, config: MeshConfig) -> Tap:
        offloads = Offload if config.offloads is None else config.offloads
        tap = Tap(DEVICE, self._mac_seed, config.mtu, offloads)
        links.disable_accept_ra(DEVICE)
        with contextlib.suppress(OSError):  # Failure costs only throughput.
            gso_max_bytes = compute_gso_max_bytes(config.mtu)
            links.set_link(socket.if_nametoindex(DEVICE), gso_max_bytes=gso_max_bytes)
        _set_link_up("lo", is_up=True)
        namespaces.permit_unprivileged_sockets()
        return tap

    async def _start_ipam(self, mesh: Mesh) -> Addresses:
        """Open IPAM. Only a mesh that consists of programs lets a program initialise the range."""
        has_nodes = not all(bits & TRANSIENT for bits in mesh.get_capabilities().values())
        addresses = Addresses(mesh, defers_initialisation=has_nodes, is_transient=True)
        if has_nodes:
            try:  # A peer that answers IPAM's poll may be elected to initialise the range.
                await asyncio.wait_for(mesh.wait_for_channel(*BOOK), _RANGE_TIMEOUT_S)
            except TimeoutError:
                remedy = "start one of its nodes with --address auto"
                raise ConfigError(f"cannot join: the mesh has no IPAM range; {remedy}") from None
        return await self._stack.enter_async_context(addresses)

    async def _allocate(self, addresses: Addresses) -> list[Interface]:
        subnet = parse_range(self._request.subnet) if self._request.subnet else None
        address = await addresses.allocate(PROGRAM_ID, subnet)
        network = subnet or addresses.range_with(address) or addresses.range
        own: list[Interface] = [ip_interface((address, network.prefixlen))]
        twin = addresses.twin_of(address)
        if twin and not subnet and await asyncio.to_thread(links.has_ipv6, DEVICE):
            own.append(twin)
        return own

    def _open_socket(self, *arguments: int) -> socket.socket:
        return self._threads.submit(socket.socket, *arguments).result()

    async def _serve_calls(self) -> None:
        """Serve the program's calls until it calls ``stop``."""
        while True:
            await wait_readable([self._channel.fileno()])
            try:
                call, fd = calls.receive_call(self._channel)
            except MeshError:  # `meshnet run` has executed its command.
                await asyncio.Event().wait()
            if isinstance(call, calls.Stop):
                self._stack.callback(os.close, fd)
                return
            with socket.socket(fileno=fd) as replies, contextlib.suppress(ConnectionError):
                try:
                    self._serve_call(replies, call)
                except (OSError, TypeError, OverflowError) as error:  # The arguments are invalid.
                    calls.send(replies, error)

    def _serve_call(self, replies: socket.socket, call: calls.Query | calls.Join | None) -> None:
        match call:
            case calls.OpenSocket():
                with self._open_socket(*call) as sock:
                    calls.send(replies, None, [sock.fileno()])
            case calls.Resolve(name):
                calls.send(replies, self._resolver.resolve(name))
            case calls.Identify(address):
                calls.send(replies, _identify(self._endpoints, address))
            case calls.ShareNamespaces():
                self._is_command = True
                sockets = self._threads.submit(_open_dns_sockets).result()
                self._resolver.serve(sockets, self._open_socket)
                calls.send(replies, None, self._namespaces)
            case calls.Join() | None:
                reason = "the peer process does not support this call: restart the program"
                calls.send(replies, JoinError(reason))
            case _:
                assert_never(call)


async def wait_while_syncing(mesh: Mesh) -> None:
    """Wait for the first sync, however large the mesh is. Raises TimeoutError if it stalls."""
    while True:
        progress = mesh.get_sync_progress()
        try:
            return await mesh.wait_synced(timeout_s=_SYNC_TIMEOUT_S)
        except TimeoutError:
            if mesh.get_sync_progress() == progress:
                raise


def _identify(endpoints: Endpoints, address: Address) -> calls.Identity | None:
    """Return the identity of the only endpoint that has ``address``, or None."""
    # Any member can publish a record, but only the owner's is valid within the IPAM range.
    owner = endpoints.holder_of(address)
    users = [each for each in endpoints.find_users(address) if owner in (None, each[0])]
    if len(users) != 1:
        return None
    [(host, entry)] = users
    nickname = endpoints.mesh.nicknames().get(host, "") if entry.kind == "host" else ""
    return calls.Identity(next(iter(entry.names), nickname), dict(entry.labels))


def _set_link_up(name: str, *, is_up: bool) -> None:
    if (link := links.find_link(name)) is not None:
        links.set_link(link.index, up=is_up)


def _open_dns_sockets() -> list[socket.socket]:
    found: list[socket.socket] = []
    for address in namespaces.NAME_SERVERS:
        udp = socket.socket(type=socket.SOCK_DGRAM)
        udp.bind((address, DNS_PORT))
        found += udp, socket.create_server((address, DNS_PORT))
    return found


def _advertise_if_local(mesh: Mesh) -> None:
    """Advertise the host's addresses if the peers see only a loopback address.

    Otherwise the node would relay all traffic between the programs of its host.
    """
    if not mesh.advertised and any(ip_address(host).is_loopback for host in mesh.underlay_hosts):
        stack, port = DeviceStack(links.list_links(), ()), split_host_port(mesh.address, None)[1]
        underlay = [
            each
            for each in host_addresses()
            if each.is_usable and not each.ours and each.interface not in stack.overlay_names
        ]
        # Other hosts have the same addresses on their container bridges.
        outer = [each for each in underlay if not stack.is_inner(each.interface)]
        addresses = most_useful(outer or underlay, _MAX_ADVERTISED)
        mesh.set_advertised(tuple(Endpoint.of(address, port) for address in addresses))


def _find_overlay_mtu(mesh: Mesh) -> int:
    """Return the most common MTU of the other peers, preferring those whose MTU is final."""
    final = {str(p) for p, bits in mesh.get_capabilities().items() if not bits & PROVISIONAL_MTU}
    mtus = {row["peer"]: row["mtu"] for row in mesh.connections() if row["mtu"]}
    votes = [mtus[peer] for peer in final & mtus.keys()] or list(mtus.values())
    return elect_mtu(votes or [mesh.config.mtu])


async def _fail_on_conflict(addresses: Addresses) -> None:
    async for lost in addresses.lost():
        if lost.use.id == PROGRAM_ID:
            reason = f"another host allocated {lost.use.address} during a partition"
            raise JoinError(f"the program has lost its address, as {reason}: join again")


async def _wait_until_namespace_is_empty() -> None:
    """Wait until the processes that a command leaves behind, such as a daemon, have exited."""
    while (pidfd := await asyncio.to_thread(_open_any_process)) is not None:
        with os.fdopen(pidfd, "rb", buffering=0), contextlib.suppress(TimeoutError):
            _release_stderr()
            await asyncio.wait_for(wait_readable([pidfd]), _RESCAN_INTERVAL_S)


def _open_any_process() -> int | None:
    """Return a pidfd for a process in this thread's network namespace, or None."""
    # Each namespace has its own inode for this file. Unlike ns/net, it needs no ptrace access.
    inode = Path("/proc/thread-self/net/dev").stat().st_ino
    seen: set[Path] = set()
    # A process may fork and exit during the scan, so only a listing without new entries is final.
    while unseen := set(Path("/proc").glob("[0-9]*")) - seen:
        seen |= unseen
        for process in unseen:
            with contextlib.suppress(OSError):
                if (process / "net/dev").stat().st_ino == inode:
                    return open_pidfd(int(process.name))
    return None


def _release_stderr() -> None:
    """Close standard error if it is a pipe, whose reader would otherwise wait for the daemon."""
    if sys.stderr and stat.S_ISFIFO(os.fstat(sys.stderr.fileno()).st_mode):
        with Path(os.devnull).open("wb") as null:
            os.dup2(null.fileno(), sys.stderr.fileno())
