"""Local API handlers for attach and detach; docs/reference/http-api.md lists the routes."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Collection, Iterable, Iterator
from ipaddress import ip_address, ip_interface
from pathlib import Path
from typing import Literal

from meshnet._util.hostnames import (
    explain_unserved_names,
    is_servable_name,
    select_names,
    strip_domain,
)
from meshnet.containers.address_spec import (
    AddressSpec,
    InterfaceConfig,
    parse_address_spec,
    parse_subnet,
)
from meshnet.containers.labels import find_project, infer_project, is_publishable, select_labels
from meshnet.containers.targets import NETNS_DIR
from meshnet.errors import ConfigError, MeshError, TapError
from meshnet.feature import Node, Shared
from meshnet.features.attach import provide_attach_hooks
from meshnet.features.attach.members import (
    add_member,
    keep_members,
    list_members,
    merge_names,
    store_members,
)
from meshnet.features.attach.nameserver import choose_dns_server
from meshnet.features.attach.ports import NO_BRIDGE, Ports, find_bridge
from meshnet.features.attach.runtimes import RuntimeWatcher, select_local_addresses
from meshnet.features.attach.store import AttachRequest, Member
from meshnet.features.dns import DOMAIN, NO_DNS, PORT, get_local_containers
from meshnet.features.endpoints import Entry
from meshnet.features.firewall import ACCEPT_ROUTES, provide_firewall
from meshnet.features.ipam import (
    IPV6_RANGE,
    IpamService,
    to_record_id,
    translate_ipam_errors,
)
from meshnet.http.messages import Request
from meshnet.ids import Address, Interface, Network
from meshnet.linux import kernel
from meshnet.linux.attachments import Attachment, AttachmentId
from meshnet.linux.firewall.port_mappings import PortMapping, check_mappings
from meshnet.linux.links import has_ipv6
from meshnet.linux.routing.routes import covers
from meshnet.values import Value

# A port's alias has room for fewer addresses than this.
_MAX_ADDRESS_SPECS = 16
_BLOCKING_TROUBLES = ("bridge-filtered", "host-firewall", "no-way-out")


class AttachBody(Value):
    """The request body of ``POST /v1/attach``.

    ``port`` is the host end of the veth pair, and ``mac`` belongs to the container end.
    ``own_names`` apply if no ``names`` were ever specified. ``dns`` selects the mesh's DNS server
    (None keeps the previous choice, initially True), and ``takes_dns`` says whether the caller can
    configure it. ``subnets`` supply the prefix length for ``addresses`` that lack one. An empty
    ``target`` means that a container runtime manages the attachment. ``multicast_route`` routes
    the container's multicast to the mesh (None keeps the previous choice, initially True).

    ``pools`` are subnets to allocate from if there are no ``addresses``; one outside the range only
    causes a warning. ``wants_ipv6`` pairs every address with an IPv6 address, and not only one
    from the default subnet. ``container`` is ``RUNTIME/SHORT_ID``, and the fields after it are
    those of `Entry`. ``member`` is the text by which the target is already attached, if it is, and
    ``sharers`` are the other attached targets that still run in its network namespace. Without
    ``masquerade``, a plugin's container keeps its source address on egress.
    """

    port: str
    mac: str
    id: str
    target: str
    addresses: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    own_names: tuple[str, ...] = ()
    subnets: tuple[str, ...] = ()
    published: tuple[PortMapping, ...] = ()
    kind: Literal["container", "process"] = "container"
    image: str = ""
    labels: dict[str, str] | None = None
    has_ipv6: bool = False
    needs_gateway: bool = False
    dns: bool | None = None
    takes_dns: bool = False
    multicast_route: bool | None = None
    pools: tuple[str, ...] = ()
    wants_ipv6: bool = False
    member: str = ""
    sharers: tuple[str, ...] = ()
    container: str = ""
    network: str = ""
    project: str = ""
    hostname: str = ""
    health: Literal["", "starting", "healthy", "unhealthy"] = ""
    local_addresses: tuple[str, ...] = ()
    masquerade: bool = True


class _DetachBody(Value):
    """The request body of ``POST /v1/detach``. The record of an unattached ``id`` is deleted.

    With ``sharers``, the port stays attached for these members, and loses all others.
    """

    port: str
    addresses: tuple[str, ...] = ()
    id: str = ""
    sharers: tuple[str, ...] = ()


class _NodeQuery(Value):
    """The query of ``GET /v1/attach``. With a ``port``, the response lists that port's members."""

    port: str = ""


class _Snapshot(Value):
    """The state of a port before an attach."""

    attachment: Attachment
    entry: Entry | None
    request: AttachRequest


async def handle_request(
    node: Node, shared: Shared[Ports], watcher: Shared[RuntimeWatcher], request: Request
) -> object:
    """Dispatch an API request to attach or detach a container. Raises Refused or MeshError."""
    if request.method != "POST":
        members = {}
        if port := request.read(_NodeQuery).port:
            await watcher.start()  # Its start applies the detaches that the node has missed.
            members["members"] = await _list_targets(port, await shared.start())
        label_keys = sorted((await node.shared(provide_attach_hooks).start()).label_keys)
        return _describe_node(node, shared.running) | members | {"label_keys": label_keys}
    try:
        with translate_ipam_errors():
            body: AttachBody | _DetachBody
            if request.path == "/v1/attach":
                body, ports = request.read(AttachBody), await shared.start()
                runtimes = await watcher.start()
                config = await attach(body, node, ports)
            else:
                body, ports = request.read(_DetachBody), await shared.start()
                runtimes = await watcher.start()
                config = await _detach(body, node, ports)
    except OSError as error:
        raise TapError(f"cannot configure the port: {error.strerror}") from error
    if (found := ports.attached.get(body.port)) is not None:
        entry = ports.get_entry(found.attachment.id)
        # A plugin's repeated ADD is for a container that the runtime has already described.
        if found.attachment.target or not (entry and entry.image):
            runtimes.track(found.attachment.id)
        if isinstance(body, AttachBody) and body.health:
            config["warnings"] += filter(None, [runtimes.explain_missing_api(found.attachment.id)])
    return config


async def _list_targets(port: str, ports: Ports) -> list[str]:
    await ports.sync([port])
    if (found := ports.attached.get(port)) is None:
        return []
    stored = ports.store.get(found.attachment.id)
    return [each.target for each in list_members(found.attachment, stored, None)]


def _describe_node(node: Node, ports: Ports | None) -> dict[str, object]:
    mesh, firewall = node.mesh, node.shared(provide_firewall).running
    reason = firewall.br_netfilter_error if firewall is not None else ""
    command = kernel.BR_NETFILTER.remedy[1] or "modprobe br_netfilter"
    return {
        "refusal": "" if find_bridge(mesh) else NO_BRIDGE,
        "unready": reason and f"{reason}: run `{command}` on the host",
        "follows_podman": get_local_containers(mesh).is_followed["podman"],
        "bridge": mesh.interface,
        "python": sys.executable,
        "pid": os.getpid(),
        "namespace": Path("/proc/self/ns/net").stat().st_ino,
        "mtu": mesh.config.mtu,
        "routes_ipv6": node.settings[IPV6_RANGE] is not None and has_ipv6(mesh.interface),
        "fields": AttachBody.__match_args__,
        "gone": ports.store.build_reattach_commands(ports.ids()) if ports is not None else {},
        "detached_namespaces": (
            ports.store.build_reattach_commands(ports.ids(), for_namespaces=True)
            if ports is not None
            else {}
        ),
    }


async def attach(body: AttachBody, node: Node, ports: Ports) -> InterfaceConfig:
    """Attach a container's veth and return its config. Raises MeshError, OSError or ValueError."""
    service, domain = ports.service, node.settings[DOMAIN]
    body = body.replaced(names=tuple(strip_domain(name, domain) for name in body.names))
    check_mappings(body.published, has_ipv6=service.addresses.ipv6_range is not None)
    # Explicit names are never omitted for lack of space: the request fails instead.
    unserved = (name for name in body.names if not is_servable_name(name))
    warnings = explain_unserved_names(unserved if body.names else body.own_names)
    if body.pools:
        body = await _apply_pools(body, service, warnings)
    subnets = list(map(parse_subnet, body.subnets))
    mac = bytes.fromhex(body.mac.replace(":", ""))
    new = Attachment(AttachmentId(body.id), body.target, mac, int(time.time()))
    async with ports.updating(body.port, new) as found:
        id_, lost = to_record_id(found.id), ports.displaced.get(found.id, ())
        previous = ports.store.get(found.id) if body.port in ports.attached else AttachRequest()
        replacements = _build_replacement_specs(lost, service)
        body = body.replaced(addresses=body.addresses or tuple(replacements))
        addresses = {each.ip: each for each in found.addresses}
        for spec in _parse_specs(body.addresses) or ([] if addresses else [AddressSpec()]):
            address = await _assign_address(spec, id_, service, subnets)
            if spec.network is not None or address.ip not in addresses:
                addresses[address.ip] = address
            paired = service.addresses.twin_of(address.ip)
            if paired is not None and body.has_ipv6 and (body.wants_ipv6 or spec == AddressSpec()):
                addresses[paired.ip] = paired
        attachment = found.replaced(mac=mac, addresses=tuple(addresses.values()), gateway=None)
        stored, keys = _merge_request(body, found, previous), ports.hooks.label_keys
        if body.sharers or previous.members:
            published = ports.endpoints.get(id_) or Entry(id_, body.kind)
            stored, entry = _share(body, found, published, previous, stored, keys)
            attachment = attachment.replaced(target=stored.members[0].target, is_shared=True)
        else:
            entry = _build_entry(body, id_, ports.endpoints.get(id_), previous, keys)
            if body.target and found.target and not body.member:  # Its predecessor has exited.
                attachment = attachment.replaced(target=body.target)
        wants_dns = not (stored.has_no_dns or node.settings[NO_DNS])
        if body.needs_gateway or (wants_dns and body.takes_dns):
            await ports.ensure_host_address(attachment)
        server = None
        if wants_dns:
            server = await choose_dns_server(attachment.addresses, node, ports, found.name_server)
        # A chained plugin's earlier result may list another interface on the mesh.
        local = select_local_addresses(entry.local_addresses, service)
        entry = entry.replaced(local_addresses=local)
        attachment = attachment.replaced(
            gateway=ports.choose_gateway(attachment) if body.needs_gateway else None,
            name_server=server if body.takes_dns else None,
        )
        _check_dns_port(stored.published, server)
        ports.check_port_conflicts(stored.published, found.id)
        before = _Snapshot(found, ports.endpoints.get(id_), ports.store.get(found.id))
        is_new = body.port not in ports.attached
        await ports.write(body.port, attachment, entry)
        await ports.store.put(found.id, stored, ports.ids())
    try:
        await ports.admit(body.port)
    except Exception:
        with contextlib.suppress(MeshError, OSError):  # The container has exited meanwhile.
            await _roll_back(body.port, before, ports, is_new=is_new)
        raise
    if len(ports.attached) == 1:  # The firewall is not checked while no container is attached.
        await ports.mesh.troubles.look_anew()
    warnings += _collect_warnings(body, attachment, ports)
    if wants_dns and body.takes_dns and server is None:
        warnings.append(
            "no DNS server listens in the container's subnet: see `meshnet status -v`, and reattach"
        )
    return _build_config(attachment.replaced(name_server=server), node, ports, warnings)


async def _roll_back(port: str, before: _Snapshot, ports: Ports, *, is_new: bool) -> None:
    """Undo an attach that was not admitted. The closing sync releases its addresses and record."""
    async with ports.updating(port, before.attachment):
        await (ports.remove(port) if is_new else ports.write(port, before.attachment, before.entry))
        await ports.store.put(before.attachment.id, before.request, ports.ids())


async def _apply_pools(body: AttachBody, service: IpamService, warnings: list[str]) -> AttachBody:
    """Request an address from each pool within the range, and add a warning for each other pool."""
    range_, usable = await service.addresses.known_range(), []
    for text in body.pools[:_MAX_ADDRESS_SPECS]:
        if any(covers(each, parse_subnet(text)) for each in service.addresses.ranges):
            usable.append(text)
        else:
            warnings.append(f"ipam subnet {text} is ignored: use one within the range {range_}")
    return body.replaced(
        addresses=body.addresses or tuple(usable),
        subnets=(*body.subnets, *usable),
        wants_ipv6=body.wants_ipv6 or not body.addresses,
    )


def _share(
    body: AttachBody,
    found: Attachment,
    entry: Entry,
    previous: AttachRequest,
    merged: AttachRequest,
    label_keys: Collection[str],
) -> tuple[AttachRequest, Entry]:
    """Add a target to a port that others use too; return the port's stored request and record."""
    before = list_members(found, previous, entry)
    new = Member(body.member or body.target, body.names, body.container)
    # The record has room for one host name, and podman gives a sidecar its own.
    hostnames = select_names([body.hostname] if entry.hostname not in ("", body.hostname) else [])
    members = add_member(before, new, select_names(body.own_names), hostnames, body.sharers)
    names = merged.names if new.target == found.id else previous.names
    stored = store_members(merged._replace(names=names), found.id, members)
    if stored.container != previous.container:
        entry = entry.replaced(health="")
    if body.container == stored.container and (body.container or new.target == members[0].target):
        entry = _add_metadata(entry, body, label_keys)
    return stored, entry.replaced(names=merge_names(entry.names, before, members))


async def _detach(body: _DetachBody, node: Node, ports: Ports) -> InterfaceConfig:
    specs, twins = _parse_specs(body.addresses), ports.service.addresses.twins
    if AddressSpec() in specs:
        raise ValueError("specify the addresses to remove, or none to remove all")
    await ports.sync([body.port])
    if body.port not in ports.attached:
        if body.id not in ports.ids():
            await ports.store.put(AttachmentId(body.id), AttachRequest())
        return _build_config(Attachment(AttachmentId(body.id), "", b"", 0), node, ports, ())
    async with ports.updating(body.port, ports.attached[body.port].attachment) as found:
        if body.sharers:
            found = await keep_members(body.port, found, body.sharers, ports)
            return _build_config(found, node, ports, ())
        remaining = tuple(
            each
            for each in (found.addresses if specs else ())
            if not any(
                spec.matches(each.ip) or spec.matches(twins.original(each.ip)) for spec in specs
            )
        )
        attachment, stored = found.replaced(addresses=remaining), ports.store.get(found.id)
        if found.gateway is not None:
            attachment = attachment.replaced(gateway=ports.choose_gateway(attachment))
        if found.name_server is not None:
            server = await choose_dns_server(remaining, node, ports, found.name_server)
            attachment = attachment.replaced(name_server=server)
        await (ports.write(body.port, attachment) if remaining else ports.remove(body.port))
        stored = stored._replace(addresses=_filter_satisfied(stored.addresses, attachment))
        await ports.store.put(found.id, stored if remaining else AttachRequest())
    unmatched = sorted(set(body.addresses).difference(_filter_satisfied(body.addresses, found)))
    warnings = (f"no such address: {text}" for text in unmatched)
    return _build_config(attachment, node, ports, warnings)


def _check_dns_port(published: Iterable[PortMapping], server: Address | None) -> None:
    """Reject a mapping of the DNS server's port, which may have been free until this request."""
    if server is not None:
        ours = [PortMapping(protocol, str(server), PORT, PORT) for protocol in ("udp", "tcp")]
        if any(each.conflicts_with(one) for each in published for one in ours):
            raise ConfigError(
                f"cannot publish host port {PORT}, as meshnet's DNS server listens on {server}: "
                "use another host port or host address"
            )


def _filter_satisfied(texts: Iterable[str], attachment: Attachment) -> tuple[str, ...]:
    return tuple(
        t for t in texts if any(parse_address_spec(t).matches(a.ip) for a in attachment.addresses)
    )


def _merge_request(body: AttachBody, before: Attachment, previous: AttachRequest) -> AttachRequest:
    """Merge a container's attach request with earlier ones, so that one command can reattach it."""
    if not body.target:  # The container runtime stores the addresses and names.
        return AttachRequest(
            has_no_dns=body.dns is False,
            published=body.published,
            has_no_multicast_route=body.multicast_route is False,
            has_no_masquerade=not body.masquerade,
        )
    existing = _filter_satisfied(previous.addresses, before)
    if not existing and before.addresses and body.addresses:
        existing = ("auto",)
    addresses = tuple(dict.fromkeys(existing + body.addresses))
    from_runtime = previous.from_runtime or bool(body.image)
    is_named = body.kind == "container" and body.target in (before.id, str(NETNS_DIR / before.id))
    has_no_dns = previous.has_no_dns if body.dns is None else not body.dns
    merged = previous._replace(
        addresses=addresses,
        names=body.names or previous.names,
        from_runtime=from_runtime,
        has_no_dns=has_no_dns,
        published=(),
        container=body.container or (previous.container if body.member else ""),
        is_record_lost=previous.is_record_lost and body.target != before.target,
        is_namespace=previous.is_namespace or (is_named and not (from_runtime or body.container)),
    )
    if body.multicast_route is None:
        return merged
    return merged._replace(has_no_multicast_route=not body.multicast_route)


def _build_replacement_specs(lost: Iterable[Interface], service: IpamService) -> Iterator[str]:
    """Yield a same-subnet request for each IP lost in a conflict, except paired IPv6 addresses."""
    for each in lost:
        if (range_ := service.addresses.range_with(each.ip)) is not None:
            is_subnet = each.network.prefixlen > range_.prefixlen and each.network != service.subnet
            yield str(each.network) if is_subnet else "auto"


def _parse_specs(texts: tuple[str, ...]) -> list[AddressSpec]:
    if len(texts) > _MAX_ADDRESS_SPECS:
        raise ValueError(f"too many addresses for one container: {len(texts)}")
    return list(map(parse_address_spec, texts))


async def _assign_address(
    spec: AddressSpec, id_: str, service: IpamService, subnets: Iterable[Network]
) -> Interface:
    addresses, address = service.addresses, spec.address
    if address is None:
        address = await addresses.allocate(id_, spec.network or service.subnet)
    else:
        await addresses.claim(id_, address)
    networks = (spec.network, *subnets, service.subnet, *addresses.ranges, addresses.twins.network)
    for network in networks:
        if network is not None and address in network:
            return ip_interface((address, network.prefixlen))
    advice = "use an address in that range, or specify a prefix length if possible"
    raise ConfigError(f"{address} is outside the range {addresses.range}: {advice}")


def _build_entry(
    body: AttachBody,
    id_: str,
    previous: Entry | None,
    stored: AttachRequest,
    label_keys: Collection[str],
) -> Entry:
    """Build a container's registry record, keeping metadata that a pid or plugin reattach lacks."""
    entry, own = previous or Entry(id_, body.kind), select_names(body.own_names)
    added = (name for name in entry.names if name not in (stored.names or own))  # From `dns add`.
    names = tuple(dict.fromkeys((*body.names, *added))) if body.names else entry.names or own
    return _add_metadata(entry.replaced(names=names), body, label_keys)


def _add_metadata(entry: Entry, body: AttachBody, label_keys: Collection[str]) -> Entry:
    """Copy a request's metadata into a container's record, keeping what the request lacks."""
    labels = tuple((body.labels or {}).items())
    is_less_informed = bool(entry.image and not body.image)  # The runtime has described it.
    if is_less_informed:
        labels = select_labels(dict(entry.labels + labels), label_keys, entry.labels)
    network, hostname = (t if is_publishable(t) else "" for t in (body.network, body.hostname))
    local = (ip_address(text) for text in body.local_addresses[:_MAX_ADDRESS_SPECS])
    project = body.project or find_project(body.labels or {}) or entry.project
    return entry.replaced(
        labels=labels or entry.labels,
        image=body.image or entry.image,
        network=network or entry.network,
        project=project or ("" if is_less_informed else infer_project(body.own_names)),
        hostname=entry.hostname if is_less_informed else hostname or entry.hostname,
        health=body.health if body.container else entry.health,
        local_addresses=tuple(local) or entry.local_addresses,
    )


def _build_config(
    attachment: Attachment, node: Node, ports: Ports, warnings: Iterable[str]
) -> InterfaceConfig:
    addresses = ports.service.addresses
    routes = {
        gateway.version: {"gateway": str(gateway), "source": str(source)}
        for gateway, source in ports.list_default_routes(attachment)
    }
    accepted = ports.list_ipv6_routes(
        attachment, () if 6 in routes else node.settings[ACCEPT_ROUTES]
    )
    return {
        "addresses": list(map(str, attachment.addresses)),
        "route": routes.get(4),
        "ipv6_route": routes.get(6),
        "subnet_routes": {str(network): str(hop) for network, hop in accepted.items()},
        "mtu": ports.mesh.config.mtu,
        "name_server": str(attachment.name_server or ""),
        "domain": node.settings[DOMAIN],
        "warnings": list(warnings),
        "ranges": [str(each) for each in (*addresses.ranges, addresses.twins.network)],
        "multicast_route": not ports.store.get(attachment.id).has_no_multicast_route,
    }


def _collect_warnings(body: AttachBody, attachment: Attachment, ports: Ports) -> Iterator[str]:
    yield from filter(None, (ports.service.doubt_of(each.ip) for each in attachment.addresses))
    has_ipv4 = any(each.version == 4 for each in attachment.addresses)
    if body.needs_gateway and has_ipv4 and attachment.gateway is None:
        yield "the container gets no default route, as this host has no IPv4 address in its subnet"
    if body.published and attachment.gateway is None:
        if not ports.is_published_by_sibling(body.published, attachment.id):
            cause = "its default route is not via the mesh"
            yield f"the container's ports are not published, as {cause}"
    elif body.published:
        versions = {gateway.version for gateway, _ in ports.list_default_routes(attachment)}
        for address in {each.host_address for each in body.published} - {""}:
            if ip_address(address).version not in versions:
                yield f"no port is published on {address}, as the container lacks that IP version"
    for trouble in ports.mesh.troubles.current():
        if trouble.id in _BLOCKING_TROUBLES:
            yield trouble.text + (f"; to fix it, run: {trouble.command}" if trouble.command else "")
