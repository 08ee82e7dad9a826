"""Reconciles addresses, endpoints and firewall rules with the containers' bridge ports.

The ports are the only source of truth. Anything without a port is released, whether the container
exited, the host lost power, or an `attach` was killed halfway.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import re
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, KeysView
from itertools import chain, count

from meshnet._util.hostnames import is_valid_name
from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import iter_cooperatively
from meshnet.containers.labels import POD_NAME, POD_UID
from meshnet.containers.run_states import RunState, RunStates
from meshnet.containers.targets import NETNS_DIR
from meshnet.errors import ConfigError
from meshnet.feature import Node
from meshnet.features.attach import AttachHooks, Port, Preview, provide_attach_hooks
from meshnet.features.attach.firewall import ContainerFirewall
from meshnet.features.attach.store import AttachmentStore, AttachRequest
from meshnet.features.endpoints import ContainerStatus, Endpoints, Entry, endpoints_of
from meshnet.features.firewall import provide_firewall
from meshnet.features.ipam import (
    DOCKER_PREFIX,
    PLUGIN_PREFIXES,
    PORT_ID_PREFIX,
    IpamService,
    service_of,
    to_attachment_id,
    to_record_id,
)
from meshnet.ids import Address, Interface, Network
from meshnet.linux import links
from meshnet.linux.attachments import (
    MAX_BRIDGE_PORTS,
    PORT_PREFIX,
    Attachment,
    AttachmentId,
    pack_alias,
    parse_alias,
)
from meshnet.linux.firewall.port_mappings import PortMapping
from meshnet.linux.links import Link
from meshnet.linux.routing.routes import MIN_NETWORK_PREFIX

NO_BRIDGE = "this node has no bridge: start the node with --address auto or --bridge meshbr0"

# Longer than a mesh takes to initialise its range.
_HOST_ADDRESS_TIMEOUT_S = 5.0
# Longer than any update of a port that does not wait for IPAM, such as the node's own repairs.
_BUSY_PORT_TIMEOUT_S = 5.0
# Matches a podman container id as shortened by `InterfaceKey.id`. The ids of ctr,
# nerdctl and Nomad have another form.
_PODMAN_ID = re.compile(r"/([0-9a-f]{12})-[0-9a-f]+/[^/]+$")
_CNI_PREFIX, _NETAVARK_PREFIX = PLUGIN_PREFIXES


@contextlib.asynccontextmanager
async def open_ports(node: Node) -> AsyncIterator[Ports]:
    """Start IPAM and the endpoint registry; build the container port table. Raises MeshError."""
    service = await node.shared(service_of).start()
    endpoints = await node.shared(endpoints_of).start()
    store = await asyncio.to_thread(AttachmentStore, node.mesh.state)
    firewall = ContainerFirewall(
        await node.shared(provide_firewall).start(), store, endpoints, service.addresses.ipv6_range
    )
    ports = Ports(
        service, endpoints, store, firewall, await node.shared(provide_attach_hooks).start()
    )
    try:
        with (
            service.addresses.expected_claims.subscribe(lambda ip: ip in store.static_addresses),
            endpoints.status_sources.subscribe(ports.get_status),
            endpoints.local_changes.subscribe(ports.watch_backend),
        ):
            yield ports
    finally:
        ports.run_states.close()


def find_bridge(mesh: Mesh) -> Link | None:
    """Return the node's bridge, or None if it has none. Raises OSError on a netlink error."""
    device = links.find_link(mesh.interface) if mesh.interface else None
    return device if device is not None and device.kind == "bridge" else None


def find_podman_id(id_: AttachmentId, entry: Entry | None) -> str:
    """Return the short container id in a plugin's attachment id if it may be podman's, or ""."""
    is_pod = entry is not None and POD_UID in dict(entry.labels)
    return found[1] if not is_pod and (found := _PODMAN_ID.search(id_)) else ""


class Ports:
    """The bridge ports of one node's containers. Its methods raise OSError on netlink errors.

    Its collaborators and tables are for this package. Other features use only its methods,
    ``has_synced`` and ``run_states``.
    """

    def __init__(
        self,
        service: IpamService,
        endpoints: Endpoints,
        store: AttachmentStore,
        firewall: ContainerFirewall,
        hooks: AttachHooks,
    ) -> None:
        self.mesh = endpoints.mesh
        self.service = service
        self.endpoints = endpoints
        self.store = store
        self.firewall = firewall
        self.hooks = hooks
        self.bridge: Link | None = None
        self.attached: dict[str, Port] = {}
        """The ports by name, as of the last sync."""
        self.displaced: dict[AttachmentId, tuple[Interface, ...]] = {}
        """Addresses lost in a conflict, by attachment id, until the container is reattached."""
        self.needs_full_sync = True
        """True if the next sync must scan all ports."""
        self.has_synced = False
        """True once a full sync has completed."""
        self.previews: dict[AttachmentId, Preview] = {}
        """By attachment id. A preview is obsolete once its container is described."""
        self.run_states = RunStates(lambda id_: endpoints.notify(to_record_id(id_)))
        self._lock = asyncio.Condition()
        """Serialises the syncs, and signals the end of each update."""
        self._updating: dict[str, AttachmentId] = {}
        """Maps ports being updated to their ids. They may have addresses not yet in the alias."""
        # These indexes keep the cost of one attachment independent of the number of ports.
        self._ids: Counter[AttachmentId] = Counter()
        self._names_by_id: dict[AttachmentId, set[str]] = {}
        self._names_by_index: dict[int, str] = {}
        self._names_by_claim: dict[str, str] = {}

    def ids(self) -> KeysView[AttachmentId]:
        """Return a live view of the ids of all attachments, including those in progress."""
        return self._ids.keys()

    def find_port(self, name: str) -> Port | None:
        """Return the port with this interface name as of the last sync, or None."""
        return self.attached.get(name)

    def iter_ports(self) -> Iterator[Port]:
        """Iterate over the ports as of the last sync. The caller must not await meanwhile."""
        return iter(self.attached.values())

    def list_ports(self, id_: AttachmentId) -> list[Port]:
        """Return the ports of an attachment, sorted by name; usually at most one."""
        return [self.attached[name] for name in sorted(self.find_names(id_))]

    def get_entry(self, id_: AttachmentId) -> Entry | None:
        """Return the endpoint record of an attachment, or None."""
        return self.endpoints.get(to_record_id(id_))

    def find_names(self, id_: AttachmentId) -> list[str]:
        """Return the names of the ports that have the attachment ``id_``; usually at most one."""
        return list(self._names_by_id.get(id_, ()))

    def find_name(self, index: int) -> str | None:
        """Return the name under which the port with this interface index is known, or None."""
        return self._names_by_index.get(index)

    def find_route_claimant(self, claim: str) -> str | None:
        """Return the name of the port whose attachment has this route claim, or None."""
        return self._names_by_claim.get(claim)

    def get_display_name(self, id_: AttachmentId) -> str:
        """Return a human-readable name for an attached container."""
        entry = self.get_entry(id_)
        return entry.names[0] if entry is not None and entry.names else id_

    def is_undescribed(self, id_: AttachmentId) -> bool:
        """Return True if a container may have labels, names or addresses that its record lacks.

        The result depends only on persistent state, so a restart of the node does not change it.
        """
        record_id = to_record_id(id_)
        if (entry := self.endpoints.get(record_id)) is None:
            return True
        if entry.image:  # A runtime's description sets it together with all other metadata.
            return False
        if record_id.startswith((DOCKER_PREFIX, _NETAVARK_PREFIX)):
            return True
        # Through CNI, podman always passes a name, and never a pod.
        is_named = bool(entry.names) and POD_NAME not in dict(entry.labels)
        is_podman = record_id.startswith(_CNI_PREFIX) and is_named and find_podman_id(id_, entry)
        return bool(is_podman) or self.store.get(id_).is_record_lost

    def find_container(self, id_: AttachmentId) -> tuple[str, str]:
        """Return the runtime and the short id of an attached container, or two empty strings.

        Docker's network driver does not learn either.
        """
        if to_record_id(id_).startswith(PLUGIN_PREFIXES):
            container = find_podman_id(id_, self.get_entry(id_))
            return "podman" if container else "", container
        runtime, _, container = self.store.get(id_).container.partition("/")
        return runtime, container

    def watch_backend(self, record_id: str) -> None:
        """Watch the main process of a record's container, if a service selects it."""
        id_ = to_attachment_id(record_id)
        if self.run_states.get(id_) and (e := self.endpoints.get(record_id)) and e.memberships:
            self.run_states.watch_process(id_)

    def get_status(self, record_id: str) -> ContainerStatus | None:
        """Return the status of a record's container, or None if it has no port."""
        id_ = to_attachment_id(record_id)
        if id_ == record_id or not (names := self.find_names(id_)):
            return None
        (link, attachment), run = self.attached[min(names)], self.run_states.get(id_)
        container = self.find_container(id_)[1]
        awaits_runtime = run is None and (container or record_id.startswith(DOCKER_PREFIX))
        return ContainerStatus(
            attachment.addresses,
            tuple(each.ip for each in self.service.host.all),
            has_gateway=attachment.gateway is not None,
            is_up=link.is_up and link.has_carrier,
            # Without its runtime's API, a container has all the metadata that it will get.
            is_described=(run is not None and not run.container) or not self.is_undescribed(id_),
            container=(run or RunState()).container or container,
            started_at=(run or RunState()).started_at,
            stopping=None if awaits_runtime else (run or RunState()).stopping,
        )

    def get_preview(self, id_: AttachmentId) -> Preview | None:
        """Return what is known of an undescribed container, or None."""
        return self.previews.get(id_)

    def set_preview(self, record_id: str, preview: Preview) -> None:
        """Note what is known of the undescribed container that has this endpoint record."""
        id_ = to_attachment_id(record_id)
        if id_ in self._ids and self.previews.get(id_) != preview:
            self.previews[id_] = preview
            self.hooks.on_change.emit()

    def get_proxied(self, id_: AttachmentId) -> tuple[PortMapping, ...]:
        """Return the ports that Docker publishes for the attachment ``id_``."""
        return self.store.get(id_).proxied

    async def set_proxied(self, id_: AttachmentId, proxied: tuple[PortMapping, ...]) -> None:
        """Store the ports that Docker publishes for the attachment ``id_``."""
        if id_ in self._ids and (stored := self.store.get(id_)).proxied != proxied:
            await self.store.put(id_, stored._replace(proxied=proxied), self.ids())
            self.hooks.on_change.emit()

    async def admit(self, name: str) -> None:
        """Run the admission hooks for a port. Raises whatever a hook raises."""
        for hook in tuple(self.hooks.admission_hooks):
            await hook(self, name)

    async def update_record(self, entry: Entry) -> None:
        """Publish a runtime's metadata for an attached container."""
        if (previous := self.endpoints.get(entry.id)) is None or entry == previous:
            return
        try:
            await self.endpoints.put(entry)
        finally:
            self.hooks.on_change.emit()
        if entry.local_addresses != previous.local_addresses:  # The firewall depends on them.
            await self.sync(self.find_names(to_attachment_id(entry.id)))

    def list_egress_pairs(self, attachment: Attachment) -> list[tuple[Address, Address]]:
        """Return the (host address, container address) pairs that can serve for egress.

        IPv4 comes first. IPv6 needs --ipalloc-ipv6-range, because a host that forwards it ignores
        router advertisements (accept_ra).
        """
        routed = self.service.addresses.ipv6_range or ()
        own = [each for each in self.service.host.all if each.version == 4 or each.ip in routed]
        own.sort(key=lambda each: each.version)
        return [(a.ip, b.ip) for a in own for b in attachment.addresses if b.ip in a.network]

    def list_default_routes(self, attachment: Attachment) -> list[tuple[Address, Address]]:
        """Return the gateway and the source of each default route of a container via this host."""
        routes: dict[int, tuple[Address, Address]] = {}
        for gateway, source in self.list_egress_pairs(attachment):
            if attachment.gateway in (gateway, self.service.addresses.twins.original(gateway)):
                routes.setdefault(gateway.version, (gateway, source))
        return list(routes.values())

    def list_ipv6_routes(
        self, attachment: Attachment, accepted: Iterable[Network]
    ) -> dict[Network, Address]:
        """Map the IPv6 networks of --accept-routes to this host's address on a container's link.

        Most containers have no IPv6 default route via their host, and the node cannot add a route
        to a running container.
        """
        own = (each.ip for each in self.service.host.all if each.version == 6)
        hop = next((a for a in own for each in attachment.addresses if a in each.network), None)
        networks = (n for n in accepted if n.version == 6 and n.prefixlen >= MIN_NETWORK_PREFIX)
        return dict.fromkeys(networks, hop) if hop else {}

    def choose_gateway(self, attachment: Attachment) -> Address | None:
        """Return a usable gateway for a container, preferring its current one, or None."""
        usable = [gateway for gateway, _ in self.list_egress_pairs(attachment)]
        return attachment.gateway if attachment.gateway in usable else next(iter(usable), None)

    async def ensure_host_address(self, attachment: Attachment | None = None) -> None:
        """Allocate a host address to serve as gateway or DNS server, unless one is usable."""
        service, range_ = self.service, self.service.addresses.range
        if attachment is None:
            is_needed = not any(each.ip in range_ for each in service.host.all)
        else:
            is_in_range = any(each.ip in range_ for each in attachment.addresses)
            is_needed = is_in_range and self.choose_gateway(attachment) is None
        if is_needed:
            await service.host.require_address(_HOST_ADDRESS_TIMEOUT_S)

    def list_publishers(self, mapping: PortMapping) -> list[AttachmentId]:
        """Return the attachments that publish a host port which conflicts with ``mapping``."""
        return [id_ for id_, _ in self.store.find_conflicts([mapping]) if id_ in self._ids]

    def check_port_conflicts(self, requested: Collection[PortMapping], id_: AttachmentId) -> None:
        """Raise ConfigError if another container already publishes one of these host ports."""
        for other, theirs in self.store.find_conflicts(requested):
            if not _is_same_container(other, id_) and other in self.ids():
                port, name = theirs.host_port, self.get_display_name(other)
                raise ConfigError(f"host port {port} is already published by {name}")

    def is_published_by_sibling(self, mappings: Collection[PortMapping], id_: AttachmentId) -> bool:
        """Return True if an interface of the same container has the ports and the default route."""
        others = {other for other, _ in self.store.find_conflicts(mappings)}
        names = (
            n for each in others if _is_same_container(each, id_) for n in self.find_names(each)
        )
        return any(self.attached[name].attachment.gateway for name in names)

    @contextlib.asynccontextmanager
    async def updating(self, name: str, new: Attachment) -> AsyncIterator[Attachment]:
        """Reserve a container's port for an update; yield its state, or ``new`` with a unique id.

        Addresses allocated to the id within the block are released afterwards, unless `write` has
        recorded them. Raises ConfigError if the port stays busy or belongs to another bridge.
        """
        await self.sync([name, *self.find_names(new.id)])
        if name in self._updating:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_BUSY_PORT_TIMEOUT_S), self._lock:
                    await self._lock.wait_for(lambda: name not in self._updating)
        if name in self._updating:
            raise ConfigError("an earlier command is still waiting for an address: try again")
        if name in self.attached:
            found = self.attached[name].attachment
        elif (link := _find_port(name)).master and not self._is_on_bridge(link):
            raise ConfigError(f"{name} is a port of another bridge: detach it there first")
        else:
            ids, taken = (
                chain([new.id], (AttachmentId(f"{new.id}~{n}") for n in count(2))),
                self.ids(),
            )
            found = new.replaced(id=next(id_ for id_ in ids if id_ not in taken))
        self._updating[name] = found.id
        self._ids[found.id] += 1
        try:
            yield found
        finally:
            await self.sync([name], done=name)

    async def write(self, name: str, attachment: Attachment, entry: Entry | None = None) -> None:
        """Record a container's attachment and bridge its veth. Raises ValueError or MeshError."""
        bridge, alias = self.bridge, pack_alias(attachment)
        if bridge is None:
            raise ConfigError(NO_BRIDGE)
        await self._publish_endpoint(attachment, entry)
        await asyncio.to_thread(_add_to_bridge, name, bridge, alias)
        self.displaced.pop(attachment.id, None)

    async def remove(self, name: str) -> None:
        await asyncio.to_thread(links.delete_link, _find_port(name).index)

    async def sync(self, names: Collection[str] = (), *, done: str = "") -> None:
        """Reconcile node state with these container veths; ``done`` has finished its update."""
        async with self._lock:
            finished = {self._updating.pop(done)} if done in self._updating else set()
            for id_ in finished:
                self._uncount(id_)
                self._lock.notify_all()
            if names or self.needs_full_sync:
                try:
                    await self._sync(names, finished)
                except BaseException:
                    self.needs_full_sync = True
                    raise
                finally:
                    self.hooks.on_change.emit()
        await self.firewall.reconcile()

    async def _sync(self, names: Collection[str], ids_before: set[AttachmentId]) -> None:
        is_full, self.needs_full_sync = self.needs_full_sync, False
        self.bridge, found = await asyncio.to_thread(self._read, None if is_full else names)
        ours = {port.link.name: port for port in found if self._is_ours(port)}
        for name in list(self.attached) if is_full else (*names, *ours):
            if name in self.attached:
                ids_before.add(self._forget(name))
        for port in ours.values():
            self._remember(port)
        changed = {*ids_before, *(port.attachment.id for port in ours.values())}
        self.endpoints.notify(*(to_record_id(id_) for id_ in changed))
        async for name in iter_cooperatively(ours):
            if name not in self._updating:
                await self._reconcile_port(*ours[name])
        if is_full:
            known = chain(self.service.addresses.ids(PORT_ID_PREFIX), self.endpoints.ids())
            ids_before = {to_attachment_id(id_) for id_ in known if id_.startswith(PORT_ID_PREFIX)}
        await self._release({id_ for id_ in ids_before if id_ not in self._ids})
        if self.bridge is not None:
            await self.firewall.update(self.attached, None if is_full else {*names, *ours})
        self.has_synced |= is_full

    def _remember(self, port: Port) -> None:
        name, attachment = port.link.name, port.attachment
        self.attached[name] = port
        self._ids[attachment.id] += 1
        self._names_by_id.setdefault(attachment.id, set()).add(name)
        self._names_by_index[port.link.index] = name
        self._names_by_claim |= dict.fromkeys(attachment.route_claims, name)

    def _forget(self, name: str) -> AttachmentId:
        """Remove a port from `attached` and the indexes, and return the id of its attachment."""
        link, attachment = self.attached.pop(name)
        self._uncount(attachment.id)
        self._names_by_id[attachment.id].remove(name)
        if not self._names_by_id[attachment.id]:
            del self._names_by_id[attachment.id]
        # A renamed port is briefly listed under both names.
        if self._names_by_index.get(link.index) == name:
            del self._names_by_index[link.index]
        for claim in attachment.route_claims:
            if self._names_by_claim.get(claim) == name:
                del self._names_by_claim[claim]
        return attachment.id

    def _uncount(self, id_: AttachmentId) -> None:
        self._ids[id_] -= 1
        if not self._ids[id_]:
            del self._ids[id_]

    def _read(self, names: Collection[str] | None) -> tuple[Link | None, list[Port]]:
        """Read the bridge and container veths (None: all); track renamed or unaliased by index."""

        def find_known(link: Link) -> Attachment | None:
            name = self._names_by_index.get(link.index)
            return self.attached[name].attachment if name else None

        def find_link(name: str) -> Link | None:
            port = self.attached.get(name)
            by_index = links.find_link_by_index(port.link.index) if port else None
            return by_index or links.find_link(name)

        bridge = find_bridge(self.mesh)
        found = links.list_links() if names is None else filter(None, map(find_link, names))
        return bridge, [
            Port(link, attachment)
            for link in found
            if (attachment := parse_alias(link.alias) or find_known(link))
        ]

    def _is_on_bridge(self, link: Link) -> bool:
        return self.bridge is not None and link.master == self.bridge.index

    def _is_ours(self, port: Port) -> bool:
        """Return True if a container's veth is on this node's bridge or has addresses from it."""
        held = self.service.addresses.lookup(to_record_id(port.attachment.id))
        return self._is_on_bridge(port.link) or any(a.ip in held for a in port.attachment.addresses)

    async def _reconcile_port(self, link: Link, attachment: Attachment) -> None:
        addresses, id_ = self.service.addresses, to_record_id(attachment.id)
        held = addresses.lookup(id_)
        used = {each: addresses.twins.original(each.ip) for each in attachment.addresses}
        for address in set(held).difference(used.values()):
            await addresses.release(id_, address)
        retained = tuple(each for each, address in used.items() if address in held)
        if retained != attachment.addresses:
            # An older allocation won an address. Keep the port down until it is reattached.
            attachment = attachment.replaced(addresses=retained)
            lost = (each for each in used if each not in retained)
            self.displaced[attachment.id] = (*self.displaced.get(attachment.id, ()), *lost)
            await asyncio.to_thread(links.set_link, link.index, up=False)
        if link.alias != (alias := pack_alias(attachment)):
            await asyncio.to_thread(links.set_link, link.index, alias=alias)
        if not link.master and self.bridge is not None:
            with contextlib.suppress(ConfigError):  # The bridge is full; each full sync retries.
                await asyncio.to_thread(_join_bridge, link.index, self.bridge)
        await self._publish_endpoint(attachment)

    async def _publish_endpoint(self, attachment: Attachment, entry: Entry | None = None) -> None:
        id_ = to_record_id(attachment.id)
        published = self.endpoints.get(id_)
        if entry is None and published is None and _is_container(attachment):
            lost = self.store.get(attachment.id)._replace(is_record_lost=True)
            await self.store.put(attachment.id, lost, self.ids())
        entry = (entry or published or _build_fallback_entry(id_, attachment.target)).replaced(
            mac=attachment.mac,
            addresses=tuple(each.ip for each in attachment.addresses),
            since=attachment.since,
        )
        if entry != published:
            await self.endpoints.put(entry)

    async def _release(self, ids: set[AttachmentId]) -> None:
        for id_ in ids:
            self.displaced.pop(id_, None)
            self.previews.pop(id_, None)
            self.run_states.discard(id_)
        if stale := [to_record_id(id_) for id_ in ids]:
            ours = (id_ for id_ in stale if not id_.startswith(DOCKER_PREFIX))
            await asyncio.gather(*map(self.service.addresses.release, ours))
            for id_ in ids:
                if "/" in id_:  # A plugin attachment, which its runtime stores.
                    await self.store.put(id_, AttachRequest())
            await self.endpoints.remove(*stale)


def _is_container(attachment: Attachment) -> bool:
    """Return True if a runtime's container is attached, and not a namespace or a process."""
    target = attachment.target
    return not target or not (target.isdecimal() or "/" in target or (NETNS_DIR / target).exists())


def _build_fallback_entry(id_: str, target: str) -> Entry:
    """Build a minimal registry record for an attached container, after state was lost."""
    if target.isdecimal():
        return Entry(id_, "process")
    return Entry(id_, "container", names=(target,) if is_valid_name(target) else ())


def _is_same_container(one: AttachmentId, other: AttachmentId) -> bool:
    """Compare ids, of which a plugin's have the form PLUGIN/NETWORK/CONTAINER/INTERFACE.

    A runtime passes all of a container's port mappings to the plugin of each of its networks.
    """
    is_plugins = one.count("/") == other.count("/") == 3
    return one.split("/")[::2] == other.split("/")[::2] if is_plugins else one == other


def _find_port(name: str) -> Link:
    link = links.find_link(name) if name.startswith(PORT_PREFIX) else None
    if link is None or link.kind != links.VETH:
        raise ConfigError(f"container veth {name!r} not found: has the container exited?")
    return link


def _add_to_bridge(port: str, bridge: Link, alias: str) -> None:
    index = _find_port(port).index
    links.disable_link_local(index)
    # Unless its MTU is set explicitly, a bridge takes the lowest MTU of its ports.
    links.set_link(index, mtu=bridge.mtu)
    _join_bridge(index, bridge)
    # The alias is set last, because it makes a port count as attached.
    links.set_link(index, alias=alias)


def _join_bridge(index: int, bridge: Link) -> None:
    """Make a device a port of ``bridge``. Raises ConfigError if the bridge is full, or OSError."""
    try:
        links.set_link(index, master=bridge.index)
    except OSError as error:
        if error.errno != errno.EXFULL:
            raise
        raise ConfigError(
            f"bridge {bridge.name} is full, as a Linux bridge has at most {MAX_BRIDGE_PORTS:,} "
            "ports: remove a container, or use another host"
        ) from None
