"""The live view's inventory of all hosts, endpoints and services, with 15 minutes of history.

It comes from replicated state, so it also covers unreachable hosts and library peers.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
from collections.abc import AsyncIterator
from itertools import islice
from operator import attrgetter

from meshnet.aio import clock
from meshnet.aio.config import DEFAULT_PORT
from meshnet.aio.tasks import iter_cooperatively
from meshnet.feature import Node
from meshnet.features.dns import DOMAIN, provide_dns_service
from meshnet.features.endpoints import endpoints_of, get_catalog
from meshnet.features.kubernetes import NODE_NAME, provide_service_watch
from meshnet.features.view.facts import NETWORK, EndpointFact, Fact, NameFact, NetworkFact, PeerFact
from meshnet.features.view.record import Change, FactStore
from meshnet.ids import PeerName
from meshnet.settings.core import KEY_FILE, PASSWORD, PASSWORD_FILE
from meshnet.settings.core import NETWORK as NETWORK_SETTING
lazy from meshnet.features.dns import NameChannels
lazy from meshnet.features.endpoints import EndpointTable, decode_slot
lazy from meshnet.features.view.kubernetes_services import KubernetesServiceTracker
lazy from meshnet.features.view.services import ServiceTracker

# Grace period for a newly discovered host to become reachable before it is listed as down.
_DISCOVERY_GRACE_S = 4.0
# With this many lost hosts, a scan of peers waits for the interval, unless reachability changes.
_MANY_LOST, _MANY_LOST_INTERVAL_S = 256, 18.0
# Each change of an added name decodes all of them.
MAX_ADDED_NAMES = 500
_SUGGESTED_PASSWORD_FILE = "/root/meshnet.password"
_get_peer_details = attrgetter("nickname", "overlay", "has_left", "role")


class Inventory:
    """Lists hosts, containers and services, decoding containers lazily to avoid copies."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._facts = FactStore()
        self.change_log = self._facts.change_log
        self._since = clock.now()
        self._last_peer_state: object = None
        self._reachable: set[PeerName] = set()
        self._next_scan_at = self._since
        self._discovered_at: dict[PeerName, float] = {}
        self._slots: dict[str, dict[bytes, bytes]] = {}
        self._listed: tuple[EndpointTable, int] | None = None
        """The table and its revision at the start of the last complete refresh."""
        self._names_revision: object = None
        self._services: ServiceTracker | None = None
        self._kubernetes: KubernetesServiceTracker | None = None
        self._lock = asyncio.Lock()

    @property
    def is_throttled(self) -> bool:
        """True between the infrequent scans of a stable mesh that has many lost hosts."""
        return clock.now() < self._next_scan_at

    def close(self) -> None:
        if self._services is not None:
            self._services.close()

    def keys(self) -> list[str]:
        endpoint_keys = (
            _build_endpoint_key(peer, slot) for peer, slots in self._slots.items() for slot in slots
        )
        return [*self._facts.keys(), *endpoint_keys]

    def get(self, key: str) -> Fact | None:
        if not key.startswith("thing/"):
            return self._facts.get(key)
        _, peer, slot = key.split("/")
        return _decode_endpoint(peer, self._slots.get(peer, {}).get(bytes.fromhex(slot)))

    @contextlib.asynccontextmanager
    async def watch(self) -> AsyncIterator[None]:
        """Also list what only a subscribed view justifies: the Services of a Kubernetes cluster."""
        if not self._node.settings[NODE_NAME]:
            yield
            return
        watch = await self._node.shared(provide_service_watch).start()
        self._kubernetes = self._kubernetes or KubernetesServiceTracker(watch, self._facts)
        async with self._kubernetes.track():
            yield

    async def refresh(self) -> None:
        async with self._lock:
            self._facts.put(NETWORK, self._build_network_fact(), clock.now())
            await self._refresh_peers(clock.now())
            if (endpoints := self._node.shared(endpoints_of).running) is not None:
                await self._refresh_endpoints(endpoints.table)
            if (dns := self._node.shared(provide_dns_service).running) is not None:
                await self._refresh_names(dns.channels)
            await self._refresh_services()

    async def _refresh_names(self, channels: NameChannels) -> None:
        revision = channels.revision
        if self._names_revision == revision:
            return
        names = {}
        async for host, entry in iter_cooperatively(islice(channels.iter_added(), MAX_ADDED_NAMES)):
            addresses = tuple(map(str, entry.addresses))
            # A static record has no host, and one address.
            names[f"{host or addresses[0]}/{entry.id}"] = NameFact(entry.id, addresses)
        self._facts.put_all("name", names, clock.now())
        self._names_revision = revision

    async def _refresh_services(self) -> None:
        catalog = get_catalog(self._node.mesh)
        # Until the follower has loaded the backends, every service would appear to have none.
        if not catalog.has_follower or catalog.is_loading:
            return
        if self._services is None:
            self._services = ServiceTracker(catalog, self._facts)
        await self._services.refresh()

    def _build_network_fact(self) -> NetworkFact:
        mesh, settings = self._node.mesh, self._node.settings
        argv, file, note = ["meshnet", "install"], "", ""
        secret_setting = next((each for each in (KEY_FILE, PASSWORD_FILE) if settings[each]), None)
        if secret_setting is not None:
            file = settings[secret_setting][0]
            argv += [secret_setting.option, file]
        elif settings[PASSWORD]:
            note = f"Write the mesh password to {_SUGGESTED_PASSWORD_FILE} on the second host."
            argv += [PASSWORD_FILE.option, _SUGGESTED_PASSWORD_FILE]
        else:
            argv = ["python", "-m", "meshnet.node", "--address", "auto"]
        if mesh.config.network != NETWORK_SETTING.default:
            argv += [NETWORK_SETTING.option, mesh.config.network]
        for address in mesh.advertised[:1]:
            argv.append(address.host if address.port == DEFAULT_PORT else str(address))
        command = "meshnet invite" if mesh.is_locked else shlex.join(argv)
        identity = mesh.config.network, str(mesh.name), self._since
        return NetworkFact(*identity, command, file, note, settings[DOMAIN])

    async def _refresh_peers(self, now: float) -> None:
        mesh = self._node.mesh
        reachable = {mesh.name, *mesh.connected_peers()}
        if reachable == self._reachable and now < self._next_scan_at:
            return
        self._reachable, self._next_scan_at = reachable, now
        nicknames = mesh.nicknames()
        left = set(filter(mesh.has_said_goodbye, nicknames.keys() - reachable))
        roles = {peer: mesh.get_role(peer) for peer in nicknames} if mesh.is_locked else {}
        if self._last_peer_state == (nicknames, reachable, left, roles):
            if len(nicknames) - len(reachable) > _MANY_LOST:
                self._next_scan_at = now + _MANY_LOST_INTERVAL_S
            return
        discovered_at = self._discovered_at = {
            peer: self._discovered_at.get(peer, now) for peer in nicknames
        }
        overlay, peers = mesh.addresses_of_hosts(), {}
        async for peer, nickname in iter_cooperatively(nicknames.items()):
            name, is_up = str(peer), peer in reachable
            previous = self._facts.get(f"peer/{name}")
            if previous is None and not is_up and now - discovered_at[peer] < _DISCOVERY_GRACE_S:
                continue
            details = tuple(overlay.get(peer, ())), peer in left, roles.get(peer) or ""
            if not isinstance(previous, PeerFact) or previous.is_up != is_up:
                peers[name] = PeerFact(name, nickname, is_up, now, *details)
            elif _get_peer_details(previous) != (nickname, *details):
                peers[name] = PeerFact(name, nickname, is_up, previous.since, *details)
            else:
                peers[name] = previous
        self._facts.put_all("peer", peers, clock.now())
        is_complete = len(peers) == len(nicknames)
        self._last_peer_state = (nicknames, reachable, left, roles) if is_complete else None

    async def _refresh_endpoints(self, table: EndpointTable) -> None:
        revision = table.revision
        if self._listed is not None and self._listed[0] is table:
            hosts = {str(host): host for host in table.list_changed_hosts(self._listed[1])}
            peers = set(hosts)
        else:
            hosts = {str(host): host for host in table.hosts()}
            peers = hosts.keys() | self._slots.keys()
        async for peer in iter_cooperatively(peers):
            slots = self._slots.setdefault(peer, {})
            new = table.slots_of(hosts[peer]) if peer in hosts else {}
            changed = [] if new == slots else [s for s in slots | new if slots.get(s) != new.get(s)]
            # A subscriber that leaves cancels its refresh, so each change is logged as it is made.
            async for slot in iter_cooperatively(changed):
                previous = _decode_endpoint(peer, slots.pop(slot, None))
                if slot in new:
                    slots[slot] = new[slot]
                key = _build_endpoint_key(peer, slot)
                self.change_log.append(Change(clock.now(), key, previous))
            if not new:
                del self._slots[peer]
        self._listed = table, revision


def _build_endpoint_key(peer: str, slot: bytes) -> str:
    return f"thing/{peer}/{slot.hex()}"


def _decode_endpoint(peer: str, slot: bytes | None) -> EndpointFact | None:
    if slot is None:
        return None
    if (entry := decode_slot(slot)) is None:
        return None
    addresses, labels = tuple(map(str, entry.addresses)), dict(entry.labels)
    fields = entry.id, entry.kind, entry.since, labels, entry.names, addresses, entry.image
    return EndpointFact(peer, *fields, entry.health, entry.project, entry.hostname)
