"""Determines a peer's advertised addresses, from its wildcard listener or its configured names."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Collection
from ipaddress import ip_address
from itertools import islice
from typing import NoReturn, Protocol

from meshnet._platform.sockets import get_fwmark
from meshnet._util.hostnames import is_loopback_name
from meshnet.aio.config import MeshConfig, parse_advertise
from meshnet.aio.engine_config import compute_advertised
from meshnet.aio.net.resolver import ResolveError, Resolver
from meshnet.aio.net.route_lookup import LoopGuard, find_source_address
from meshnet.aio.troubles import Troubles
from meshnet.core.engine.engine import Engine
from meshnet.core.links.link import LinkId
from meshnet.core.topology.records import MAX_ENDPOINTS, is_dialable
from meshnet.ids import Endpoint, split_host_port
from meshnet.troubles import Trouble

# getaddrinfo reports no TTL. Dynamic DNS records commonly have one of 60 s.
REFRESH_INTERVAL_S = 30.0
# A host may start its node before its resolver works.
RETRY_INTERVAL_S = 5.0
_SOURCE = "mesh.advertise"

# The wildcard listeners of both families accept this address.
_LOOPBACK = "127.0.0.1"
# A host without a network has no route to any of the mesh's addresses, which may be thousands.
_MAX_ROUTE_LOOKUPS = 32


class AddressSelector:
    """Advertises the local addresses of authenticated links, for as long as the host has them.

    A peer without such an address advertises its source address for the route to another peer.
    It advertises loopback only if there is no such route, as in a mesh that has a single host.
    """

    def __init__(
        self,
        engine: Engine,
        listener: socket.socket,
        loop_guard: LoopGuard,
        get_local_host: Callable[[LinkId], str | None],
    ) -> None:
        self._engine = engine
        self._listen_host, self._port = listener.getsockname()[:2]
        self._fwmark = get_fwmark(listener)
        self._loop_guard = loop_guard
        self._get_local_host = get_local_host
        self._is_enabled = False
        self._may_return = False

    def configure(self, config: MeshConfig) -> None:
        """Advertise the addresses in ``advertise`` or ``listen``, or else start choosing them."""
        self._engine.set_endpoints(compute_advertised(config, (self._listen_host, self._port)))
        self._is_enabled = self._listen_host in ("::", "0.0.0.0") and not config.advertise
        self._may_return = self._engine.config.durable and config.listen_address()[1] != 0
        self.refresh()

    def override(self, endpoints: tuple[Endpoint, ...]) -> None:
        """Advertise ``endpoints``, and stop choosing addresses."""
        self._is_enabled = False
        self._engine.set_endpoints(endpoints)

    def refresh(self) -> bool:
        """Update the advertised addresses, and return True if they have changed."""
        linked, before = self._engine.parts.linked, self._engine.local_state.endpoints
        if not self._is_enabled or not linked or self._engine.is_stopping:
            return False
        in_use = filter(None, (self._get_local_host(link.id) for link in linked.values()))
        candidates = dict.fromkeys([*(each.host for each in before), *in_use])
        hosts = list(filter(self._is_usable, candidates))
        if not hosts and any(peer not in self._engine.parts.records for peer in linked):
            return False  # The missing record may show that the mesh has other hosts.
        hosts = hosts or self._find_routed_hosts()
        if not hosts and any(map(_is_loopback, candidates)):
            hosts = [_LOOPBACK]
        self._engine.set_endpoints(Endpoint(host, self._port) for host in hosts[:MAX_ENDPOINTS])
        return self._engine.local_state.endpoints != before

    def stop(self) -> None:
        """Withdraw the addresses, unless the same identity may listen on the same port again."""
        # A peer that has left is already stopping, and has removed its record.
        if self._is_enabled and not self._may_return and not self._engine.is_stopping:
            self._engine.set_endpoints(())

    def _find_routed_hosts(self) -> list[str]:
        """Return the first usable source address for another peer's address, neighbours first."""
        parts = self._engine.parts
        peers = (peer for peer in (*parts.linked, *parts.records) if peer != parts.name)
        hosts = (each.host for peer in peers for each in parts.records[peer].endpoints)
        remote = islice((host for host in hosts if not _is_loopback(host)), _MAX_ROUTE_LOOKUPS)
        sources = filter(None, map(self._find_source, remote))
        return list(islice(filter(self._is_usable, sources), 1))

    def _is_usable(self, host: str) -> bool:
        """Return True if this host has the underlay address, and other hosts can dial it."""
        address = ip_address(host)
        if address.is_loopback or host in self._loop_guard.overlay_addresses:
            return False
        # A peer record has no field for the zone of an IPv6 link-local address.
        if address.version == 6 and (address.is_link_local or self._listen_host != "::"):
            return False
        return self._find_source(host, source_ip=host) is not None

    def _find_source(self, host: str, source_ip: str = "") -> str | None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return find_source_address((host, self._port), family, self._fwmark, source_ip=source_ip)


def is_foreign_loopback(engine: Engine, target_id: int, host: str) -> bool:
    """Return True if a discovered peer's ``host`` may be the loopback address of another machine.

    Such a peer dials us instead. A peer that advertises loopback itself cannot rely on that.
    """
    target = engine.parts.targets.get(target_id)
    if target is None or target.configured or not _is_loopback(host):
        return False
    if advertised := engine.local_state.endpoints:
        return not any(_is_loopback(each.host) for each in advertised)
    return not all(_is_loopback(link.remote.host) for link in engine.parts.linked.values())


def _is_loopback(host: str) -> bool:
    return ip_address(host).is_loopback


class AdvertisingMesh(Protocol):
    """The part of `Mesh` that `Advertiser` uses."""

    overlay_hosts: Collection[str]

    def set_advertised(self, endpoints: tuple[Endpoint, ...]) -> None: ...


class Advertiser:
    """The task that keeps a peer's advertised addresses equal to those of its configured names."""

    def __init__(self, mesh: AdvertisingMesh, troubles: Troubles) -> None:
        self._mesh = mesh
        self._troubles = troubles
        self._task: asyncio.Task[None] | None = None

    def start(self, texts: tuple[str, ...], listen: tuple[str, int]) -> None:
        """Follow these ``HOST[:PORT]`` instead of the previous ones, if any of them is a name."""
        self.stop()
        if not all(parse_advertise(text, listen[1]) for text in texts):
            self._task = asyncio.create_task(self._run(texts, *listen))

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None
            self._troubles.tell(_SOURCE, ())

    async def _run(self, texts: tuple[str, ...], listen_host: str, port: int) -> NoReturn:
        resolver = Resolver()
        # A name keeps its last addresses while its lookups fail.
        known = {text: [each] if (each := parse_advertise(text, port)) else [] for text in texts}
        names = [text for text, endpoints in known.items() if not endpoints]
        while True:
            troubles = []
            for name in names:
                try:
                    known[name] = await self._resolve(resolver, name, listen_host, port)
                except ResolveError as error:
                    text = f"cannot resolve the advertised name: {error}"
                    advice = "Correct --advertise or the DNS record. The node keeps retrying."
                    troubles.append(
                        Trouble("advertise-unresolved", text, about=name, advice=advice)
                    )
                found = dict.fromkeys(each for endpoints in known.values() for each in endpoints)
                self._mesh.set_advertised(tuple(found)[:MAX_ENDPOINTS])
            self._troubles.tell(_SOURCE, troubles)
            await asyncio.sleep(RETRY_INTERVAL_S if troubles else REFRESH_INTERVAL_S)

    async def _resolve(
        self, resolver: Resolver, text: str, listen_host: str, default_port: int
    ) -> list[Endpoint]:
        """Return the addresses of a name that peers can dial. Raises ResolveError."""
        name, port = split_host_port(text, default_port)
        # Debian's /etc/hosts maps the host's own name to 127.0.1.1.
        allows_loopback = is_loopback_name(name) or ip_address(listen_host).is_loopback
        found = await resolver.resolve(name, port)
        usable = [
            each
            for each in found
            if is_dialable(each)
            and each.host not in self._mesh.overlay_hosts
            and (allows_loopback or not ip_address(each.host).is_loopback)
        ]
        if not usable:
            raise ResolveError(f"{name}: other peers cannot dial its address {found[0].host}")
        return sorted(usable)  # DNS servers rotate records, which must not cause gossip.
