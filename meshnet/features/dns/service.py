"""The node's DNS service: binds sockets, supervises the server and configures systemd-resolved.

The node holds the DNS server's sockets, so that queries queue while the server starts.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from functools import cache, partial
from ipaddress import IPv4Network, ip_address, ip_network
from typing import NoReturn

from meshnet._util.hostnames import explain_unserved_names, is_in_domain
from meshnet._util.signals import Signal
from meshnet.aio.process.helper import HelperProcess
from meshnet.aio.shield import call_in_thread, wait_shielded
from meshnet.aio.tasks import Tasks, wait_readable
from meshnet.errors import ConfigError, MeshError, reason_of
from meshnet.feature import Node
from meshnet.features.dns import (
    ACCEPT_DOMAINS,
    DOMAIN,
    LISTEN,
    NO_DNS,
    PORT,
    TTL,
    UPSTREAM,
    WELL_KNOWN_ADDRESS,
    BindAddress,
    Lookup,
    socket_store,
)
from meshnet.features.dns.domains import MAX_DOMAINS, DomainStore, format_servers
from meshnet.features.dns.registrar import Registrar, provide_registrar
from meshnet.features.dns.rules import (
    UNTRANSLATED,
    build_counter_table_id,
    build_dns_ruleset,
    build_dns_table_id,
    choose_translation_target,
)
from meshnet.features.dns.socket_store import release_inherited_sockets
from meshnet.features.firewall import (
    ACCEPT_ROUTES,
    FORWARD_ROUTES,
    FirewallService,
    provide_firewall,
)
from meshnet.features.ipam import PORT_ID_PREFIX, Twins, service_of
from meshnet.ids import Address, Interface, Network
from meshnet.linux import resolved
from meshnet.linux.addresses import HostAddress, host_addresses
from meshnet.linux.bridge import is_node_device
from meshnet.linux.firewall import conntrack, nftables
from meshnet.linux.links import find_link
from meshnet.linux.netlink import apply_batch, pack_u32
from meshnet.linux.routing.routes import (
    METRIC,
    PROTO_MESHNET,
    RT_SCOPE_LINK,
    RTA_OIF,
    Route,
    build_delete_request,
    build_replace_request,
)
from meshnet.linux.sock_diag import describe_listener
from meshnet.linux.watcher import ChangeWatcher, poll
from meshnet.settings.core import ADDRESS, API
from meshnet.settings.parsing import AUTO
from meshnet.troubles import Trouble
from meshnet.values import Value

DISABLED_MESSAGE = "DNS is disabled on this node: remove no-dns from its options or settings"

# Well within the 5 s that clients wait for a response.
_RETRY_DELAY_S = 1.0
# A change of the policies waits this long for a server that does not respond.
_WATCH_TIMEOUT_S = 1.0
# linux/rtnetlink.h
_RTA_PREFSRC = 7
_ROUTE = Route(
    IPv4Network(WELL_KNOWN_ADDRESS), priority=METRIC, scope=RT_SCOPE_LINK, protocol=PROTO_MESHNET
)

# Room for a thousand queries, as when all containers of a host start simultaneously.
_RECEIVE_BUFFER_BYTES = 1024 * 1024
_LISTEN_BACKLOG = 512
# linux/in.h. The option applies to IPv6 sockets too.
_IP_FREEBIND = 15


class Sockets:
    """The DNS server's listening sockets: both UDP and TCP for each address, or neither."""

    def __init__(self) -> None:
        self.open: dict[BindAddress, list[socket.socket]] = {}
        self._troubles: dict[BindAddress, tuple[str, Trouble]] = {}
        self._errors: dict[BindAddress, int | None] = {}

    def bind_missing(
        self, desired: Collection[BindAddress], overlay: Collection[Address]
    ) -> dict[BindAddress, list[socket.socket]]:
        """Bind missing DNS listen addresses; return the new socket set. Slow if a port is busy.

        The ``overlay`` addresses are bound even while they are tentative, as each change of the
        socket set restarts the server.
        """
        found, errors, troubles = {}, {}, {}
        for address in desired:
            try:
                found[address] = self.open.get(address) or _listen(
                    address, is_free=address.address in overlay
                )
            except OSError as error:
                errors[address] = error.errno
                is_known = address in self._errors and self._errors[address] == error.errno
                troubles[address] = (
                    self._troubles[address] if is_known else _build_trouble(address, error)
                )
        self._errors, self._troubles = errors, troubles
        return found

    def replace(self, sockets: dict[BindAddress, list[socket.socket]]) -> None:
        """Make ``sockets`` the DNS server's listening sockets, and close all others."""
        for address in self.open.keys() - sockets.keys():
            socket_store.unstore_sockets(address.store_key)
            for each in self.open[address]:
                each.close()
        self.open = sockets

    def close(self) -> None:
        """Close this process's copies of the sockets. systemd keeps its own during a restart."""
        while self.open:
            for each in self.open.popitem()[1]:
                each.close()

    def troubles(self) -> Iterator[Trouble]:
        """Return one health warning for each distinct cause of a DNS socket bind failure."""
        return iter(dict(reversed(self._troubles.values())).values())


def _listen(address: BindAddress, *, is_free: bool) -> list[socket.socket]:
    if inherited := socket_store.take_inherited_sockets(address.store_key):
        return inherited
    family = socket.AF_INET if address.address.version == 4 else socket.AF_INET6
    with contextlib.ExitStack() as stack:
        udp = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
        udp.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, is_free)
        udp.bind((str(address.address), address.port))
        tcp = stack.enter_context(socket.socket(family, socket.SOCK_STREAM))
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        tcp.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, is_free)
        tcp.bind((str(address.address), address.port))
        tcp.listen(_LISTEN_BACKLOG)
        stack.pop_all()
    socket_store.store_sockets(address.store_key, [udp, tcp])
    return [udp, tcp]


def _build_trouble(address: BindAddress, error: OSError) -> tuple[str, Trouble]:
    """Return the cause of a failure to bind a DNS socket, and the trouble that reports it."""
    reason, advice = (
        str(error.strerror),
        "Add the address to this host, or change --dns-listen.",
    )
    if error.errno == errno.EADDRINUSE:
        reason = f"port {address.port} is in use by {describe_listener(*address)}"
        advice = "Restrict that program to its own addresses, or use --dns-listen or --no-dns."
    elif error.errno == errno.EACCES:
        reason = f"no permission to bind port {address.port}"
        advice = "Grant the node CAP_NET_BIND_SERVICE (in a container, --cap-add NET_BIND_SERVICE)."
    text = f"cannot serve DNS on {address}: {reason}"
    return reason, Trouble("dns-not-listening", text, about=str(address), advice=advice)


class HostResolver:
    """Registers the DNS server with systemd-resolved. Its methods run subprocesses and block."""

    def __init__(self, domain: str) -> None:
        self._domain = domain
        self._applied: object = None
        self._error = ""
        self._is_kept = False
        """True if the setting outlives the server, as forwarded names would otherwise leak."""
        self.device = ""
        """The interface registered with systemd-resolved, or empty if there is none."""

    def reconcile(
        self, device: str, addresses: Sequence[BindAddress], forwarded: Sequence[str] = ()
    ) -> None:
        """Update systemd-resolved. A failure raises a health warning; the next call retries."""
        servers = format_servers(addresses)
        incarnation = resolved.get_resolved_incarnation()
        link = find_link(device) if incarnation and servers else None
        if not servers and self._is_kept:
            return
        desired = incarnation, link and link.index, servers, forwarded
        if desired == self._applied and not self._error:
            return
        self._applied, self._error = desired, ""
        self._is_kept = bool(forwarded) and link is not None and is_node_device(link)
        if link is None or not resolved.is_resolved_in_netns():
            self.revert()
            return
        try:
            resolved.route_domain(device, servers, self._domain, forwarded)
        except (MeshError, OSError) as error:
            self.device, self._error = "", reason_of(error)
        else:
            self.device = device

    def revert(self) -> None:
        if self.device:
            resolved.revert_link_dns(self.device)
            self.device = ""

    def troubles(self) -> Iterator[Trouble]:
        if self._error:
            text = f"this host cannot resolve mesh names: {self._error}"
            yield Trouble("dns-not-on-host", text, advice="Containers are not affected.")


class FailedLookup(Value):
    """The fields of the server's `LookupFailure`."""

    client: str
    name: str
    code: str
    attempts: int


class ServerState(Value):
    """The DNS server's status report. ``questions`` counts its queries by ``TYPE RESULT``.

    ``failures`` are those since the previous report.
    """

    pid: int = 0
    names: int = 0
    questions: dict[str, int] | None = None
    upstreams: tuple[str, ...] = ()
    troubles: tuple[Trouble, ...] = ()
    failures: tuple[FailedLookup, ...] = ()


class LookupBatch(Value):
    """Look-ups, whose responses are withheld if it ``is_awaited``.

    A ``version`` confirms that the server has that version of `DnsService.watched`.
    """

    lookups: tuple[Lookup, ...]
    is_awaited: bool = False
    version: int = 0


LookupReceiver = Callable[[Sequence[Lookup], bool], Awaitable[None]]
"""Takes the first two fields of a `LookupBatch`."""


@contextlib.asynccontextmanager
async def open_service(node: Node) -> AsyncIterator[DnsService]:
    """Start the DNS service of ``node``. Raises MeshError if it is disabled or cannot start."""
    if node.settings[NO_DNS]:
        raise ConfigError(DISABLED_MESSAGE)
    firewall = await node.shared(provide_firewall).start() if node.mesh.interface else None
    registrar = await node.shared(provide_registrar).start()
    service, tasks = DnsService(node, registrar, firewall), Tasks("dns")
    tasks.spawn(service.domains.follow())
    try:
        yield service
    finally:
        await wait_shielded(asyncio.gather(tasks.cancel_all(), service.close()))


class DnsService:
    """The DNS service that a node's features obtain with ``node.shared(provide_dns_service)``."""

    def __init__(self, node: Node, registrar: Registrar, firewall: FirewallService | None) -> None:
        self._node = node
        self._registrar = registrar
        self.channels = registrar.channels
        self.domains = DomainStore(node.mesh)
        self.on_failed_lookup: Signal[[str, str, str, int], None] = Signal()
        """Emits the client's overlay address or "", the name, the code and a count."""
        self.watched: tuple[int, frozenset[str]] | None = None
        """The version and the patterns of `watch_lookups`, or None if nothing is reported."""
        self.on_watch: Signal[[], None] = Signal()
        self._watch_version = 0
        self._is_watch_confirmed = asyncio.Event()
        self._receive_lookups: LookupReceiver | None = None
        self._firewall = firewall
        self._sockets = Sockets()
        self._overlay_sockets: list[BindAddress] = []
        self._are_rules_applied = True
        self._has_route = False
        self._stale_flows = StaleFlowCleaner()
        self._is_server_needed = asyncio.Event()
        self._host_resolver = HostResolver(node.settings[DOMAIN])
        self._host_addresses: list[HostAddress] = []
        self._lock = asyncio.Lock()
        self._tasks = Tasks("dns")
        self._helper: HelperProcess | None = None
        self._start_error = ""
        self._state = ServerState()
        self._earlier_queries: Counter[str] = Counter()
        """Query counts of earlier server processes."""
        if firewall is not None:
            firewall.declare("dns", lambda host, _: build_dns_ruleset(self._overlay_sockets, host))

    @property
    def overlay(self) -> tuple[Interface, ...]:
        """The host's own IP addresses on the overlay network."""
        if (ipam := self._node.shared(service_of).running) is not None:
            return ipam.host.all
        return tuple(each for each in self._node.settings[ADDRESS] if each != AUTO)

    def list_bind_addresses(self) -> list[BindAddress]:
        """Return the addresses and ports on which the DNS server should listen."""
        found = []
        for configured, port in self._node.settings[LISTEN] or [(None, PORT)]:
            if configured is None:
                addresses = [each.ip for each in self.overlay]
            elif configured.is_unspecified:
                # Bind each address separately, so that responses come from the queried address.
                same_family = (
                    a for a in self._host_addresses if a.address.version == configured.version
                )
                addresses = [each.address for each in same_family if not each.address.is_link_local]
            else:
                addresses = [configured]
            found += [BindAddress(address, port) for address in addresses]
        return list(dict.fromkeys(found))

    def is_listening(self, bind_address: BindAddress) -> bool:
        return bind_address in self._sockets.open

    def accepts_domain(self, domain: str) -> bool:
        """Return True if this host consents that its own resolver follows a forwarded domain."""
        return any(is_in_domain(domain, each) for each in self._node.settings[ACCEPT_DOMAINS])

    def may_query(self, server: BindAddress) -> bool:
        """Return True if the DNS server may send a forwarded domain's queries to ``server``.

        A member could otherwise have this host send its bytes to any port of the host's own LAN.
        """
        return server.port == PORT or self.is_routed(server)

    def is_routed(self, server: BindAddress) -> bool:
        """Return True if ``server`` is on the overlay, or in a network that this host routes."""
        settings = self._node.settings
        routed = *settings[ACCEPT_ROUTES], *settings[FORWARD_ROUTES]
        return any(server.address in each for each in (*routed, *self._list_overlay_networks()))

    async def run(self) -> NoReturn:
        """Keep DNS in step with the host's IPs, retrying failed binds and resolver updates."""
        ipam = self._node.shared(service_of).running
        if ipam is not None and ipam.addresses.ids(PORT_ID_PREFIX):
            self._is_server_needed.set()
        watcher = ChangeWatcher(lambda changes: changes.addresses)
        await self.domains.is_loaded.wait()
        with watcher, self.domains.on_change.subscribe(lambda _: watcher.wake()):
            async for self._host_addresses in poll(host_addresses, watcher):
                await self.reconcile()
                release_inherited_sockets()
                # Until the firewall's first pass, later features have not declared their rules.
                if self._firewall is not None and self._firewall.interfaces is not None:
                    await self._apply_rules()
                domains = self.domains.list_names()
                accepted = sorted(filter(self.accepts_domain, domains))[:MAX_DOMAINS]
                await call_in_thread(partial(self._configure_host, self._overlay_sockets, accepted))
        raise AssertionError("poll never returns")

    async def serve_containers(self) -> None:
        """Bind the sockets, start the server and apply its rules, ahead of a container's start."""
        self._is_server_needed.set()
        await self.open_sockets()

    async def open_sockets(self) -> None:
        """Bind the sockets and apply their firewall rules. All features must have started."""
        await self.reconcile()
        await self._apply_rules()

    async def reconcile(self) -> None:
        """Bind all DNS listen addresses that can be bound, and close any that are obsolete."""
        await wait_shielded(asyncio.ensure_future(self._reconcile()))

    async def _reconcile(self) -> None:
        async with self._lock:
            desired = self.list_bind_addresses()
            if set(desired) == self._sockets.open.keys() and not any(self._sockets.troubles()):
                return
            overlay = {each.ip for each in self.overlay}
            sockets = await asyncio.to_thread(self._sockets.bind_missing, desired, overlay)
            if sockets.keys() != self._sockets.open.keys():
                await self._tasks.cancel_all()
                self._sockets.replace(sockets)
                fds = [s.fileno() for pair in sockets.values() for s in pair]
                self._tasks.spawn(self._await_first_query(fds))
                self._tasks.spawn(self._serve(fds))
                self._overlay_sockets = [each for each in sockets if each.address in overlay]
                self._are_rules_applied = False

    async def _apply_rules(self) -> None:
        async with self._lock:
            if self._firewall is not None and not self._are_rules_applied:
                await self._firewall.apply()
                self._are_rules_applied = True

    def _configure_host(self, sockets: Sequence[BindAddress], domains: Sequence[str]) -> None:
        """Direct local queries to the server's overlay ``sockets``. This blocks."""
        device, target = self._node.mesh.interface, choose_translation_target(sockets)
        if target is not None:
            add_route(device, target.address)
            self._stale_flows.clean(device, target)
        elif self._has_route:
            delete_route()
        self._has_route = target is not None
        self._host_resolver.reconcile(device, sockets, domains)

    async def close(self) -> None:
        await asyncio.to_thread(self._configure_host, (), ())
        async with self._lock:
            await self._tasks.cancel_all()
            self._sockets.close()

    async def _await_first_query(self, fds: list[int]) -> None:
        await wait_readable(fds)
        self._is_server_needed.set()

    async def _serve(self, fds: list[int]) -> None:
        """Run the DNS server process. A host without containers runs none until the first query."""
        await self._is_server_needed.wait()
        try:
            while True:
                try:
                    await self._supervise_server(fds)
                except (MeshError, OSError) as error:  # The supervisor restarts only a started one.
                    self._start_error = reason_of(error)
                await asyncio.sleep(_RETRY_DELAY_S)
        finally:
            self._start_error = ""
            self.update_server_state(ServerState())

    async def _supervise_server(self, fds: list[int]) -> None:
        command = [sys.executable, "-m", "meshnet.features.dns.server", *map(str, fds)]
        variables = {API.variable: str(self._node.settings[API])}
        helper = HelperProcess(command, name="name server", variables=variables, fds=fds)
        async with helper:
            self._helper, self._start_error = helper, ""
            try:
                await asyncio.Event().wait()
            finally:
                self._helper = None  # A stopping helper has no report.

    # Communication with the server process.

    def build_server_settings(self) -> dict[str, object]:
        """Return the DNS server process's settings. It adds local clients to those ``allowed``."""
        settings = self._node.settings
        allowed = {ip_network("127.0.0.0/8"), *self._list_overlay_networks()}
        return {
            "domain": settings[DOMAIN],
            "ttl_s": settings[TTL],
            "upstreams": [[str(address), port] for address, port in settings[UPSTREAM]],
            "domains": {
                domain: [[str(each.address), each.port] for each in servers if self.may_query(each)]
                for domain, servers in self.domains.collect_servers().items()
            },
            "allowed": sorted(map(str, allowed)),
        }

    async def watch_lookups(self, patterns: frozenset[str] | None, receive: LookupReceiver) -> None:
        """Pass the recent and all further look-ups of outside names to ``receive``; None ends that.

        The response for a name that matches ``patterns`` waits for ``receive``. This method waits
        briefly until a running server has reported its recent look-ups.
        """
        self._receive_lookups = receive
        if patterns != (self.watched and self.watched[1]):
            self._watch_version += 1
            self.watched = None if patterns is None else (self._watch_version, patterns)
            self._is_watch_confirmed.clear()
            self.on_watch.emit()
        if self.watched and self._state.pid:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._is_watch_confirmed.wait(), _WATCH_TIMEOUT_S)

    async def receive_lookups(self, batch: LookupBatch) -> None:
        """Process a report of the server."""
        if self._receive_lookups is not None:
            await self._receive_lookups(batch.lookups, batch.is_awaited)
        if batch.version == self._watch_version:
            self._is_watch_confirmed.set()

    def update_server_state(self, state: ServerState) -> None:
        if state.pid != self._state.pid:
            self._earlier_queries.update(self._state.questions)
        self._state = state
        if state.failures:
            identify = cache(partial(self._identify_client, self._list_overlay_networks()))
            for each in state.failures:
                client = identify(each.client)
                self.on_failed_lookup.emit(client, each.name, each.code, each.attempts)

    def _list_overlay_networks(self) -> list[Network]:
        paired = Twins(self._node.mesh.config.network).network
        return [paired, *self.channels.owners.value, *(each.network for each in self.overlay)]

    def _identify_client(self, networks: Sequence[Network], source: str) -> str:
        """Return the overlay address of the client at ``source``, or "" if it has none."""
        address = ip_address(source)
        if any(address in each for each in networks):
            return source
        is_host = address.is_loopback or any(a.address == address for a in self._host_addresses)
        return str(self.overlay[0].ip) if is_host and self.overlay else ""

    def report(self) -> dict[str, object]:
        """Return the running DNS service's status fields, which override the idle defaults."""
        questions: dict[str, dict[str, int]] = {}
        totals = self._earlier_queries + Counter(self._state.questions)
        for tally, count in sorted(totals.items()):
            type_, _, result = tally.partition(" ")
            questions.setdefault(type_, {})[result] = count
        return {
            "listen": list(map(str, self._sockets.open)),
            "well_known_address": str(WELL_KNOWN_ADDRESS) if self._has_translation() else "",
            "reason": "" if self._sockets.open else self._explain_not_listening(),
            "pid": self._helper.report()["pid"] if self._helper else 0,
            "is_on_host": bool(self._host_resolver.device),
            "upstreams": list(self._state.upstreams),
            "names": self._state.names,
            "questions": questions,
        }

    def _has_translation(self) -> bool:
        """Return True if the server is reachable at `WELL_KNOWN_ADDRESS`."""
        outcome = self._firewall.outcome if self._firewall is not None else None
        table = build_dns_table_id("ip", self._node.mesh.interface)
        is_written = outcome is not None and table not in outcome.table_errors
        return is_written and choose_translation_target(self._overlay_sockets) is not None

    def _explain_not_listening(self) -> str:
        if self.list_bind_addresses():
            return "it cannot bind its port"
        return "this host has no overlay address"

    def troubles(self) -> Iterator[Trouble]:
        yield from self._sockets.troubles()
        yield from self._host_resolver.troubles()
        yield from self._registrar.troubles()
        for text in explain_unserved_names([self._node.mesh.config.nickname.partition(".")[0]]):
            advice = "Restart the node with another --nickname."
            yield Trouble("dns-nickname-not-served", text, advice=advice)
        yield from self._state.troubles
        yield from self._helper.troubles() if self._helper else ()
        if self._start_error:
            text = f"dns failed to start: {self._start_error}"
            yield Trouble(
                "feature-failed",
                text,
                about="dns",
                advice="Fix the cause. The node keeps retrying.",
            )


def add_route(device: str, source: Address) -> None:
    """Add the route unless it exists. The kernel deletes it with the ``source`` address."""
    with contextlib.suppress(OSError):  # The device is down; the caller retries periodically.
        index = socket.if_nametoindex(device)
        next_hop = (RTA_OIF, pack_u32(index)), (_RTA_PREFSRC, source.packed)
        apply_batch([build_replace_request(_ROUTE.replaced(next_hop=next_hop))])


def delete_route() -> None:
    """Delete the route if it exists."""
    with contextlib.suppress(OSError):
        apply_batch([build_delete_request(_ROUTE)])


class StaleFlowCleaner:
    """Deletes the conntrack entries that keep queries to `WELL_KNOWN_ADDRESS` from the server.

    NAT rules apply only to a flow's first packet. A resolver that reuses one UDP socket, as nginx
    does, refreshes an entry that predates the rule for ever. The cleaner dumps the conntrack table
    only for a new server address, or after an untranslated query.
    """

    def __init__(self) -> None:
        self._cleaned: tuple[BindAddress, int] | None = None

    def clean(self, interface: str, server: BindAddress) -> None:
        """Delete the flows to the well-known address that do not reach ``server``. This blocks."""
        address = WELL_KNOWN_ADDRESS.packed

        def is_stale(flow: conntrack.Flow) -> bool:
            is_query = flow.original[2:] == (address, PORT)
            return is_query and flow.reply[:2] != (server.address.packed, server.port)

        with contextlib.suppress(OSError):  # The caller retries periodically.
            counters = nftables.read_counters(build_counter_table_id(interface))
            if UNTRANSLATED in counters and (server, counters[UNTRANSLATED]) != self._cleaned:
                conntrack.delete_flows(is_stale, [address])
                self._cleaned = server, counters[UNTRANSLATED]
