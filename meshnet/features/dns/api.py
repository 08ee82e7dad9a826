"""Local API handlers for DNS names, which `lifecycle` routes; see docs/reference/http-api.md."""

from __future__ import annotations

import heapq
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import AsyncExitStack, suppress
from ipaddress import ip_address
from typing import Literal, TypedDict

from meshnet._util.hostnames import (
    MAX_NAME_CHARACTERS,
    check_not_loopback,
    split_labels,
    strip_domain,
)
from meshnet.aio import clock
from meshnet.aio.tasks import iter_cooperatively
from meshnet.containers.selectors import strip_host
from meshnet.feature import Node
from meshnet.features.dns import DOMAIN, MERGE_HOSTS, NO_DNS, UNSCOPED, provide_dns_service
from meshnet.features.dns.change_feed import ChangeFeed
from meshnet.features.dns.changes import (
    HostRecords,
    ResolutionPolicy,
    pack_change,
)
from meshnet.features.dns.index import NameIndex, State
from meshnet.features.dns.records import (
    ADDED,
    MESH_WIDE,
    NO_HOST,
    SERVICE,
    NameRecord,
    Scope,
    build_scope,
    parse_name_record,
)
from meshnet.features.dns.registrar import provide_registrar
from meshnet.features.dns.service import DISABLED_MESSAGE, DnsService, LookupBatch, ServerState
from meshnet.features.dns.service_table import parse_derived_name
from meshnet.features.dns.sources import NameChannels, is_bound_to_host
from meshnet.features.dns.static import drop_zone
from meshnet.features.endpoints import Entry, endpoints_of
from meshnet.features.ipam import IPV6_RANGE, PORT_ID_PREFIX
from meshnet.http.json_stream import stream_json, stream_rows, translate_errors
from meshnet.http.messages import CONFLICT, Refused, Request, Stream
from meshnet.http.streams import ANEW, EVENT_STREAM, HEARTBEAT, HEARTBEAT_S, pack_event
from meshnet.ids import TRANSIENT, Address
from meshnet.values import Value

_MAX_SHOWN = 4

_RowState = State | Literal["omitted", "stopped"]
_Handler = Callable[[Node, Request], Awaitable[object]]


class NameReport(TypedDict):
    """A DNS name and address in an API response. ``kind`` is the endpoint's kind, or ``added``.

    A VIP has the kind ``service``. Like a static record, it has no host. The state ``omitted``
    marks a record to which others are preferred, and ``stopped`` a tombstone, which has no address.
    Only the lookup of a name has them, except that a host that cannot balance lists each VIP as
    omitted.
    """

    name: str
    address: str
    kind: str
    host: str
    peer: str
    state: _RowState
    health: str
    network: str
    project: str


class _LookupRequest(Value):
    name: str
    project: str = ""
    network: str = ""


class _UpdateRequest(Value):
    """The request body to add or remove a DNS name. Each target is an IP or a local container."""

    name: str
    targets: tuple[str, ...] = ()
    force: bool = False


class _SavedName(Value):
    name: str
    addresses: tuple[str, ...]


class _ApplyRequest(Value):
    names: tuple[_SavedName, ...] = ()
    dry_run: bool = False
    force: bool = False


def _translate_errors(handler: _Handler) -> _Handler:
    """Make a route's handler raise Refused for its errors, and for any request under --no-dns."""

    async def handle(node: Node, request: Request) -> object:
        if node.settings[NO_DNS]:
            raise Refused(CONFLICT, DISABLED_MESSAGE, "no_dns")
        with translate_errors():
            return await handler(node, request)

    return handle


# Queries. These do not start the DNS server.


@_translate_errors
async def list_names(node: Node, _request: Request) -> object:
    """Stream all registered names."""
    return stream_rows(await _list_records(node))


@_translate_errors
async def look_up(node: Node, request: Request) -> object:
    """Look up a DNS name or an address, including unserved records so that users can see why."""
    body = request.read(_LookupRequest)
    if (address := _try_parse_address(body.name)) is None:
        name = strip_domain(body.name, node.settings[DOMAIN])
        return await look_up_name(node, name, build_scope(body.project, body.network))
    if body.project or body.network:
        raise ValueError(f"{body.name} is an address, which has the same names in every scope")
    index, nicknames = await _load_index(node, [address.packed]), _get_nicknames(node)
    rows = [
        _build_row(record, name, address.packed, index.get_state(record, address.packed), nicknames)
        async for record in iter_cooperatively(index.find_records(address.packed))
        for name in index.list_names(record)
        if record.host in nicknames
    ]
    return sorted(rows, key=_get_sort_key)


async def look_up_name(node: Node, name: str, scope: Scope = MESH_WIDE) -> list[NameReport]:
    """Return the records that a name denotes for a client in ``scope``, served or not."""
    labels = split_labels(name)
    # A record encodes a name after its length. A prefix of the query may be a name that the rest
    # qualifies, or the first label of a host's nickname; the feed includes all hosts.
    prefixes = [b".".join(labels[:end]) for end in range(1, len(labels) + 1)]
    # A runtime may have supplied a name with the domain.
    in_full = [each + f".{node.settings[DOMAIN]}".encode() for each in prefixes]
    prefixes += (each for each in in_full if len(each) <= MAX_NAME_CHARACTERS)
    needles = [bytes((len(each),)) + each for each in prefixes]
    # A service's key, which its members' records hold, ends with its name.
    service = parse_derived_name(labels).service[0]
    needles += (bytes((len(service),)) + service, b"/" + service, b"/" + labels[0])
    index = await _load_index(node, needles)
    records, answers = index.resolve(labels, scope)
    chosen, nicknames = {(id(record), address) for record, address in answers}, _get_nicknames(node)
    rows = []
    async for record in iter_cooperatively(r for r in records if r.host in nicknames):
        spelling = next((each for each in record.names if each.lower() == name.lower()), name)
        for address in record.addresses or (b"",):
            row = _build_row(record, spelling, address, index.get_state(record, address), nicknames)
            if not address and record.kind != SERVICE:
                row["state"] = "stopped"
            elif row["state"] == "ok" and (id(record), address) not in chosen:
                row["state"] = "omitted"
            rows.append(row)
    return sorted(rows, key=_get_sort_key)


async def _load_index(node: Node, needles: Collection[bytes]) -> NameIndex:
    """Return an index of the hosts, and of the records whose encoding contains a needle."""
    index = NameIndex()
    index.apply(_build_policy(node))
    async with _create_feed(node, await _open_channels(node), needles) as feed:
        async for change in feed.changes():
            index.apply(change)
    return index


async def _open_channels(node: Node) -> NameChannels:
    channels = (await node.shared(provide_registrar).start()).channels
    await channels.wait_until_loaded()
    return channels


def _create_feed(node: Node, channels: NameChannels, needles: Collection[bytes]) -> ChangeFeed:
    return ChangeFeed(channels, needles, node.settings[IPV6_RANGE], node.settings[DOMAIN])


def _build_policy(node: Node) -> ResolutionPolicy:
    return ResolutionPolicy(node.settings[UNSCOPED], node.settings[MERGE_HOSTS])


async def _list_records(node: Node) -> Iterator[NameReport]:
    """Return all registered names, merging sorted batches lazily so as not to delay frames."""
    index, batches, nicknames = NameIndex(), list[list[NameReport]](), _get_nicknames(node)

    def get_state(record: NameRecord, address: bytes) -> _RowState:
        is_omitted = record.kind == SERVICE and not index.can_balance
        return "omitted" if is_omitted else index.get_state(record, address)

    async with _create_feed(node, await _open_channels(node), ()) as feed:
        async for change in feed.changes():
            if not isinstance(change, HostRecords):
                index.apply(change)  # Reachability and ownership arrive first.
            elif change.host in nicknames:
                entries = filter(None, change.records.values())
                rows = (
                    _build_row(record, name, address, get_state(record, address), nicknames)
                    for record in (parse_name_record(change.host, each) for each in entries)
                    for name in record.names
                    for address in record.addresses
                )
                batches.append(sorted(rows, key=_get_sort_key))
    return heapq.merge(*batches, key=_get_sort_key)


def _get_nicknames(node: Node) -> dict[str, str]:
    return {NO_HOST: ""} | {str(peer): name for peer, name in node.mesh.nicknames().items()}


def _build_row(
    record: NameRecord, name: str, address: bytes, state: _RowState, nicknames: Mapping[str, str]
) -> NameReport:
    return {
        "name": name,
        "address": str(ip_address(address)) if address else "",
        "kind": record.kind,
        "host": nicknames[record.host],
        "peer": record.host,
        "state": state,
        "health": record.health,
        "network": record.network,
        "project": record.project,
    }


def _get_sort_key(row: NameReport) -> tuple[str, str]:
    return row["name"].lower(), row["host"]


@_translate_errors
async def add_name(node: Node, request: Request) -> object:
    """Add a name for addresses or local containers."""
    body = request.read(_UpdateRequest)
    name = _parse_new_name(node, body.name)
    if not body.targets:
        raise ValueError("specify an address, or a container attached to this host")
    addresses, containers = _resolve_targets(node, body.targets)
    if addresses:
        registrar = await node.shared(provide_registrar).start()
        await registrar.add({name: addresses}, force=body.force)
    service = await node.shared(provide_dns_service).start()
    for entry in containers:
        await _set_container_name(node, entry.id, name, present=True)
    await service.reconcile()
    addresses += [address for entry in containers for address in entry.addresses]
    result = _build_result(node, name, addresses)
    if "." in name and name == body.name:
        result["warnings"] = [
            f"query {result['name']}: resolvers try {name} alone on upstream servers first"
        ]
    return result


@_translate_errors
async def remove_name(node: Node, request: Request) -> object:
    """Remove a name's static records and this host's others, or those of the given targets."""
    body = request.read(_UpdateRequest)
    name = strip_domain(body.name, node.settings[DOMAIN])
    addresses, containers = _resolve_targets(node, body.targets)
    channels, unwanted = await _open_channels(node), addresses if body.targets else None
    registrar = await node.shared(provide_registrar).start()
    removed = await registrar.remove(name, unwanted, force=body.force)
    removed += await channels.remove(name, unwanted)
    was_reserved = not body.targets and await channels.release(name)
    for entry in containers if body.targets else _list_containers(node):
        if name.lower() in map(str.lower, entry.names):
            await _set_container_name(node, entry.id, name, present=False)
            removed += entry.addresses

    result = _build_result(node, name, removed)
    remaining = [row for row in await look_up_name(node, name) if row["address"]]
    added = [row for row in remaining if row["kind"] == ADDED and row["peer"]]
    if not (removed or was_reserved):
        detail = f"it has {_describe_locations(remaining)}" if remaining else "the name is unknown"
        result["warnings"] = [f"no record of {name} was removed: {detail}"]
    elif added:
        result["warnings"] = [f"{name} still has {_describe_locations(added)}: remove it there"]
    return result


async def export_names(node: Node, _request: Request) -> object:
    """Return the names that all hosts have added, which a node replicates even with --no-dns."""
    mesh, omissions = node.mesh, []
    if not mesh.has_synced and (mesh.is_syncing or len(mesh.nicknames()) > 1):
        omissions.append("this host has not synced with the mesh since it started")
    capabilities = mesh.get_capabilities()
    hosts = {peer for peer in mesh.nicknames() if not capabilities.get(peer, 0) & TRANSIENT}
    channels, added = await _open_channels(node), dict[str, set[Address]]()
    async for host, entry in iter_cooperatively(channels.iter_added()):
        if host is None or host in hosts:
            added.setdefault(entry.id, set()).update(entry.addresses)
    unreadable = (key for key in channels.static.list_names() if not channels.static.get(key))
    omissions += (f"this release cannot read the static DNS record {key!r}" for key in unreadable)
    rows = [
        {"name": name, "addresses": sorted(map(str, added[name]))}
        async for name in iter_cooperatively(sorted(added))
    ]
    return stream_json({"names": rows, "omissions": omissions})


@_translate_errors
async def apply_names(node: Node, request: Request) -> object:
    """Validate all names of a backup, and then add the static records that are missing."""
    body, mesh = request.read(_ApplyRequest), node.mesh
    channels, reachable = await _open_channels(node), {mesh.name, *mesh.connected_peers()}
    # A running program's address must not become permanent. One that 0.5 has stored must.
    served = {
        (entry.id, address)
        async for host, entry in iter_cooperatively(channels.iter_added())
        if host is None or (host in reachable and is_bound_to_host(entry))
        for address in entry.addresses
    }
    missing: dict[str, list[Address]] = {}
    async for saved in iter_cooperatively(body.names):
        name = _parse_new_name(node, saved.name).lower()
        if name in missing or not saved.addresses:
            raise ValueError(f"list the name {name} once, with at least one address")
        missing[name] = [a for a in map(ip_address, saved.addresses) if (name, a) not in served]
    changes = [{"name": n, "action": "added" if missing[n] else "unchanged"} for n in missing]

    if added := {name: addresses for name, addresses in missing.items() if addresses}:
        registrar = await node.shared(provide_registrar).start()
        await registrar.add(added, dry_run=body.dry_run, force=body.force)
        if not body.dry_run:
            await (await node.shared(provide_dns_service).start()).reconcile()
    return stream_json({"changes": changes, "warnings": []})


def _parse_new_name(node: Node, text: str) -> str:
    name = strip_domain(text, node.settings[DOMAIN])
    if _try_parse_address(text) is not None:
        raise ValueError(f"{text} is an address: specify the name first")
    check_not_loopback(name)
    return name


def _describe_locations(rows: list[NameReport]) -> str:
    locations = set()
    for row in rows:
        host = f" at {row['host']}" if row["peer"] else ""
        locations.add(f"{row['address']}{host} ({row['kind']})")
    return ", ".join(sorted(locations)[:_MAX_SHOWN])


def _build_result(node: Node, name: str, addresses: list[Address]) -> dict[str, object]:
    return {"name": f"{name}.{node.settings[DOMAIN]}", "addresses": list(map(str, addresses))}


def _try_parse_address(text: str) -> Address | None:
    with suppress(ValueError):
        return ip_address(text)
    return None


def _resolve_targets(node: Node, targets: tuple[str, ...]) -> tuple[list[Address], list[Entry]]:
    """Split a DNS name's targets into IPs and local containers. Raises ValueError for others."""
    addresses, containers = [], []
    for text in (strip_host(each, node.mesh.nicknames()[node.mesh.name]) for each in targets):
        if (address := _try_parse_address(text)) is not None:
            addresses.append(drop_zone(address))
            continue
        found = [
            e for e in _list_containers(node) if e.id == PORT_ID_PREFIX + text or text in e.names
        ]
        if not found:
            raise ValueError(f"{text!r} is neither an address nor a locally attached container")
        containers += found
    return addresses, containers


def _list_containers(node: Node) -> list[Entry]:
    if (endpoints := node.shared(endpoints_of).running) is None:
        return []
    entries = (endpoints.get(id_) for id_ in endpoints.ids() if id_.startswith(PORT_ID_PREFIX))
    return list(filter(None, entries))


async def _set_container_name(node: Node, id_: str, name: str, *, present: bool) -> None:
    """Add or remove a DNS name in a container's registry record, whose lifetime it shares."""
    endpoints = await node.shared(endpoints_of).start()
    if (entry := endpoints.get(id_)) is not None:  # The container may have just exited.
        others = [each for each in entry.names if each.lower() != name.lower()]
        if present != (len(others) < len(entry.names)):
            await endpoints.put(entry.replaced(names=(*others, name) if present else tuple(others)))


@_translate_errors
async def stream_changes(node: Node, _request: Request) -> object:
    """Stream the change feed to the DNS server's process."""
    return Stream(_generate_events(node, _require_service(node)), EVENT_STREAM)


async def _generate_events(node: Node, service: DnsService) -> AsyncGenerator[bytes]:
    """Stream the DNS change feed: a reset, settings, current names, ``ready``, then updates."""
    yield pack_event(ANEW, None)
    sent_settings, sent_policy, heartbeat_at = None, None, clock.now()
    sent_watched = None
    await service.domains.is_loaded.wait()
    async with AsyncExitStack() as stack:
        feed = await stack.enter_async_context(_create_feed(node, service.channels, ()))
        stack.enter_context(service.domains.on_change.subscribe(lambda _: feed.wake()))
        stack.enter_context(service.on_watch.subscribe(feed.wake))
        while True:
            is_first = sent_settings is None
            if (settings := service.build_server_settings()) != sent_settings:
                yield pack_event("settings", sent_settings := settings)
            if (policy := _build_policy(node)) != sent_policy:
                sent_policy = policy
                yield pack_event(*pack_change(policy))
            if service.watched != sent_watched:
                version, patterns = (sent_watched := service.watched) or (0, ())
                yield pack_event("watched", sent_watched and [version, sorted(patterns)])
            async for change in feed.changes():
                yield pack_event(*pack_change(change))
            if is_first:
                yield pack_event("ready", None)
            elif clock.now() > heartbeat_at + HEARTBEAT_S:
                heartbeat_at = clock.now()
                yield HEARTBEAT
            await feed.wait()


@_translate_errors
async def receive_server_state(node: Node, request: Request) -> object:
    """Accept the counters and the failed look-ups of the DNS server's process."""
    _require_service(node).update_server_state(request.read(ServerState))
    return {}


@_translate_errors
async def receive_lookups(node: Node, request: Request) -> object:
    """Accept the addresses to which the DNS server's process has resolved outside names."""
    await _require_service(node).receive_lookups(request.read(LookupBatch))
    return {}


def _require_service(node: Node) -> DnsService:
    if (service := node.shared(provide_dns_service).running) is None:
        raise Refused(
            CONFLICT, "no DNS server is running: see `meshnet status --verbose`", "no_dns"
        )
    return service
