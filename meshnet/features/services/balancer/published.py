"""Checks what published ports depend on: the other hosts, other users of a port, and policies."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Collection, Iterable, Iterator, Sequence, Set
from functools import partial
from ipaddress import IPv4Address, ip_address
from typing import NamedTuple

from meshnet.aio import clock
from meshnet.aio.shield import call_in_thread
from meshnet.aio.tasks import iter_cooperatively
from meshnet.errors import StateError
from meshnet.features.endpoints import HOST_ID, Endpoints, Entry, publish_taken_ports
from meshnet.features.policy import MASQUERADED_CLIENT
from meshnet.features.services.balancer import rules
from meshnet.features.services.balancer.compiler import Publication, pack_port
from meshnet.features.services.model import PublishedPort
from meshnet.ids import SUPPORTS_SERVICES, PeerName
from meshnet.linux import sock_diag
from meshnet.linux.firewall.port_mappings import PortMapping
from meshnet.linux.sock_diag import Listener
from meshnet.ports import JournalPort, StatePort
from meshnet.troubles import Trouble
lazy from meshnet.features.attach import Ports
lazy from meshnet.features.policy import PolicyService

_IPV6 = "::"
RESTART_GRACE_S = 5.0
"""An earlier user keeps its port while it is absent for this long, so that it can restart."""
BOOT_GRACE_S = 120.0
"""The same after a reboot, when the node may start before a daemon such as sshd."""


def name_user(uid: int) -> str:
    """Return the `PortUser.owner` of a socket."""
    return f"a program of user {uid}"


class PortUser(NamedTuple):
    """A container or a socket's uid, and what it occupies: "" for the whole port, ``::`` for only
    its IPv6 side, or else a loopback address."""

    owner: str
    scope: str = ""


class EarlierUsers:
    """The earlier users of each published port, by frontend key.

    A port gains one only while the host boots: if it has no record by then, root's daemons count as
    earlier although they start after the node.

    A journal record is the JSON array ``[key, users]``, with the key in hexadecimal.
    """

    def __init__(self) -> None:
        self._expires_at: dict[bytes, dict[PortUser, float]] = {}
        self._unrecorded: set[bytes] = set()
        self._journal: JournalPort | None = None
        self._stored: list[bytes] = []

    def load(self, state: StatePort | None, expires_at: float) -> None:
        """Load the users of the previous run, blocking on disk I/O. A failure loses them."""
        with contextlib.suppress(StateError):
            self._journal = state.journal_of("published") if state is not None else None
            self._stored = list(self._journal.records()) if self._journal is not None else []
        for key, users, *_ in map(json.loads, self._stored):
            self._expires_at[bytes.fromhex(key)] = {PortUser(*u[:2]): expires_at for u in users}

    def update(
        self, key: bytes, present: Set[PortUser], later: Set[PortUser], now: float
    ) -> list[PortUser]:
        """Return a port's earlier users. For a new port, those are the ``present`` but not
        ``later`` ones. ``now`` is the time since the boot, as `clock.now` returns it."""
        known = self._expires_at.get(key, dict.fromkeys(present - later, now))
        if now < BOOT_GRACE_S and (key in self._unrecorded or key not in self._expires_at):
            self._unrecorded.add(key)
            known |= {user: now for user in present if user.owner == name_user(0)}
        self._expires_at[key] = {
            user: now + RESTART_GRACE_S if user in present else expires_at
            for user, expires_at in known.items()
            if user in present or now < expires_at
        }
        return sorted(self._expires_at[key])

    async def save(self, keys: Collection[bytes]) -> None:
        """Forget all ports but ``keys``, and store any change. The next call retries a failure."""
        self._expires_at = {key: users for key, users in self._expires_at.items() if key in keys}
        records = [json.dumps([k.hex(), sorted(u)]).encode() for k, u in self._expires_at.items()]
        if self._journal is not None and records != self._stored:
            with contextlib.suppress(StateError):
                await call_in_thread(partial(self._journal.compact, records))
                self._stored = records


class PortConflicts:
    """Decides between the published ports and this host's processes and containers.

    An earlier user keeps its port, as a service must not take a port such as 22 from every host.
    A later one gets no clients, as any local user could otherwise impersonate the service.
    """

    def __init__(self, ports: Ports, state: StatePort | None) -> None:
        self.taken: set[bytes] = set()
        """The keys of the ports that the host does not publish."""
        self.taken_on_loopback: set[bytes] = set()
        """The keys of the loopback addresses that are excepted from ports that it publishes."""
        self.reserved: dict[str, set[bytes]] = {name: set() for name in rules.RESERVED_SETS}
        """The elements of the sets that keep the clients of a published port from later users."""
        self._ports = ports
        self._state = state
        self._earlier = EarlierUsers()
        self._inherited: Collection[bytes] = ()
        self._conflicts: list[tuple[Publication, str]] = []
        self._shadowed: list[tuple[Publication, PortUser, str]] = []
        self._owners: dict[Listener, str] = {}
        """Caches `describe_owner`, which scans all processes."""

    async def load(self, inherited: Collection[bytes] | None) -> None:
        """Continue from the previous run, given the keys that its table publishes, if it has one.

        The table stands in for a journal that a full disk has kept the node from writing.
        """
        self._inherited = inherited or ()
        expires_at = clock.now() + (BOOT_GRACE_S if inherited is None else RESTART_GRACE_S)
        await asyncio.to_thread(self._earlier.load, self._state, expires_at)

    async def update(self, publications: Sequence[Publication], local: Collection[bytes]) -> None:
        """Check the ports that a host with the packed ``local`` addresses publishes."""
        here = [p for p in publications if not p.port.address or p.port.address.packed in local]
        ports = [each.port for each in here]
        processes = await asyncio.to_thread(self._find_processes, ports) if ports else {}
        shadowed, self._shadowed, self._conflicts = self._shadowed, [], []
        self.taken_on_loopback, self.reserved = set(), {name: set() for name in self.reserved}
        for publication in here:
            port, key = publication.port, _pack_frontend(publication.port)
            present = self._find_containers(port) | processes.get(port, {})
            # A change of the service's host address does not promote a later user.
            later = {user for other, user, _ in shadowed if other.port[:2] == port[:2]}
            later.update(user for user in present if key in self._inherited and not user.scope)
            earlier = self._earlier.update(key, present.keys(), later, clock.now())
            self._assign(publication, present, earlier)
        self._inherited = ()
        self.taken = {pack_port(publication.port) for publication, _ in self._conflicts}
        await self._earlier.save({_pack_frontend(each.port) for each in publications})

    def _assign(
        self, publication: Publication, present: dict[PortUser, str], earlier: list[PortUser]
    ) -> None:
        """Leave a port, or parts of it, to its ``earlier`` users, and reserve the rest."""
        port, scopes = publication.port, {user.scope for user in earlier}
        if holder := next((user for user in earlier if not user.scope), None):
            self._conflicts.append((publication, present.get(holder, holder.owner)))
            return
        self.reserved["reserved4" if port.address else "reserved_any"].add(_pack_frontend(port))
        if not port.address and _IPV6 not in scopes:
            self.reserved["reserved_any6"].add(pack_port(port))
        loopbacks = (ip_address(scope).packed for scope in scopes - {_IPV6})
        self.taken_on_loopback.update(each + pack_port(port) for each in loopbacks)
        self._shadowed += [(publication, u, n) for u, n in present.items() if u.scope not in scopes]

    async def announce(self, endpoints: Endpoints) -> None:
        """Tell the other hosts which ports this host does not publish."""
        ports = {(p.port.protocol == "udp", p.port.host_port) for p, _ in self._conflicts}
        await publish_taken_ports(endpoints, ports)

    def iter_troubles(self) -> Iterator[Trouble]:
        for (service, port, *_), user in self._conflicts:
            name = f"{port.host_port}/{port.protocol}"
            text = (
                f"this host does not publish port {name} of the service {service}: {user} uses it"
            )
            advice = "Free the port, or publish the service on another port or host address."
            yield Trouble("service-port-taken", text, about=f"{service} {name}", advice=advice)
        for (service, port, *_), _, user in self._shadowed:
            name = f"{port.host_port}/{port.protocol}"
            text = f"{user} gets no clients on port {name}, which the service {service} had first"
            advice = "Move it to another port, or publish the service on another one."
            yield Trouble("service-port-shadows", text, about=f"{service} {name}", advice=advice)

    def _find_containers(self, port: PublishedPort) -> dict[PortUser, str]:
        mapping = PortMapping(port.protocol, str(port.address or ""), port.host_port, port.port)
        names = map(self._ports.get_display_name, self._ports.list_publishers(mapping))
        return {PortUser(each): each for each in (f"the container {name}" for name in names)}

    def _find_processes(
        self, ports: Sequence[PublishedPort]
    ) -> dict[PublishedPort, dict[PortUser, str]]:
        """Return the users that have a socket on each port, with a description of the process."""
        listeners: dict[tuple[str, int], list[Listener]] = {}
        for protocol in {port.protocol for port in ports}:
            for each in sock_diag.list_listeners(protocol):
                listeners.setdefault((protocol, each.port), []).append(each)
        found: dict[PublishedPort, dict[PortUser, Listener]] = {port: {} for port in ports}
        for port in ports:
            for each in listeners.get((port.protocol, port.host_port), ()):
                if (scope := _find_scope(each, port)) is not None:
                    found[port][PortUser(name_user(each.user), scope)] = each
        self._owners = {
            each: self._owners.get(each) or sock_diag.describe_owner(each)
            for users in found.values()
            for each in users.values()
        }
        return {p: {u: self._owners[each] for u, each in found[p].items()} for p in ports}


def _pack_frontend(port: PublishedPort) -> bytes:
    return (port.address.packed if port.address else b"") + pack_port(port)


def _find_scope(listener: Listener, port: PublishedPort) -> str | None:
    """Return the `PortUser.scope` of a socket on a published port, or None if they are disjoint."""
    if port.address is not None:
        return "" if listener.overlaps(port.address) else None
    if not listener.overlaps(IPv4Address(0)):
        return _IPV6
    return str(listener.address) if listener.address.is_loopback else ""


class OtherHosts:
    """Tracks the overlay addresses at which the other hosts publish ports, and the exceptions."""

    def __init__(self, endpoints: Endpoints) -> None:
        self.addresses: set[bytes] = set()
        """The packed IPv4 addresses. A host without services publishes no port."""
        self.taken: set[bytes] = set()
        """The keys of the ports that are not published at those addresses."""
        self._endpoints = endpoints
        self._capabilities: dict[PeerName, int] = {}
        self._records: dict[PeerName, Entry | None] = {}
        self._is_stale = True

    def invalidate(self, hosts: Iterable[PeerName]) -> bool:
        """Note that these hosts' endpoints have changed; return True if a host's own record has."""
        self._is_stale, table = True, self._endpoints.table
        return any(self._records.get(host) != table.get(host, HOST_ID) for host in hosts)

    async def update(self, *, is_needed: bool) -> None:
        """Read the hosts' records if they may have changed."""
        endpoints = self._endpoints
        capabilities = endpoints.mesh.get_capabilities() if is_needed else {}
        if not self._is_stale and capabilities == self._capabilities:
            return
        self._is_stale, self._capabilities = False, capabilities
        self.addresses, self.taken, self._records = set(), set(), {}
        async for host, bits in iter_cooperatively(capabilities.items()):
            record = self._records[host] = endpoints.table.get(host, HOST_ID)
            if record is not None and host != endpoints.mesh.name and bits & SUPPORTS_SERVICES:
                self._add_host(host, record)

    def _add_host(self, host: PeerName, record: Entry) -> None:
        ports = [
            rules.PORT.pack(rules.PROTOCOLS["udp" if is_udp else "tcp"], number)
            for is_udp, number in record.taken_ports
        ]
        for address in record.addresses:
            if address.version == 4 and self._endpoints.holder_of(address) in (host, None):
                self.addresses.add(address.packed)
                self.taken.update(address.packed + port for port in ports)


async def find_policy_troubles(
    policy: PolicyService, publications: Sequence[Publication], local: Collection[bytes]
) -> list[Trouble]:
    """Return a trouble for each published port whose local backend refuses masqueraded clients."""
    troubles = []
    for service, port, target, prefers_local in publications:
        if target is None or prefers_local or (port.address and port.address.packed in local):
            continue
        [number] = rules.TARGET_PORT.unpack(target.data[len(target.address) :])
        end = str(ip_address(target.address)), port.protocol, number
        if not (await policy.judge("ingress", str(MASQUERADED_CLIENT), *end)).is_allowed:
            name = f"{port.host_port}/{port.protocol}"
            text = (
                f"the policy of {target.backend.name} refuses outside clients of the published "
                f"port {name} of the service {service} on other hosts"
            )
            advice = (
                "Other hosts masquerade such clients, so only a rule for any source accepts them. "
                f"If port {number} is public, accept it from 0.0.0.0/0. Otherwise, "
                "use --prefer-local, and send clients only to hosts that have a backend."
            )
            troubles.append(
                Trouble("service-policy-refuses", text, about=f"{service} {name}", advice=advice)
            )
    return troubles
