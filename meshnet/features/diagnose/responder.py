"""The server side of the diagnose RPC."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from difflib import get_close_matches
from ipaddress import ip_address
from itertools import dropwhile
from statistics import median

from meshnet._util.hostnames import split_labels
from meshnet.aio import clock
from meshnet.aio.json_codec import load_message, pack_message, read_message
from meshnet.aio.mesh import Mesh
from meshnet.aio.rpc import Question
from meshnet.errors import DeliveryError, MeshError, reason_of
from meshnet.feature import Node
from meshnet.features.attach import provide_ports
from meshnet.features.diagnose import rpc
from meshnet.features.diagnose.container_routes import inspect_container_routes
from meshnet.features.diagnose.model import parse_address
from meshnet.features.diagnose.rpc import (
    TO_HOST,
    Flow,
    PathState,
    ServiceRequest,
    ServiceResponse,
    Trace,
)
from meshnet.features.dns import DOMAIN, PrivateNames, get_local_containers
from meshnet.features.endpoints import HOST_ID, ContainerStatus, Entry, endpoints_of
from meshnet.features.firewall import provide_firewall
from meshnet.features.ipam import to_attachment_id
from meshnet.features.kubernetes import (
    READY,
    fetch_backends,
    provide_cluster,
    provide_service_watch,
)
from meshnet.features.policy import provide_policy, read_guard
from meshnet.features.routes import open_router
from meshnet.features.view import (
    Listener,
    ListenerError,
    provide_failure_log,
    read_container_listeners,
    read_listeners,
)
from meshnet.ids import Address, PeerName
from meshnet.linux.addresses import host_addresses
from meshnet.linux.containers.interfaces import ContainerInterface, read_container_interface
from meshnet.linux.containers.processes import ProcessTable
from meshnet.linux.firewall import inspection, iptables
from meshnet.linux.firewall.forwarding import is_ipv6_enabled
from meshnet.linux.firewall.trace import Probe, trace_probes
from meshnet.linux.links import Link, find_link, find_link_by_index
from meshnet.linux.netlink import pack_u32, parse_u32
from meshnet.linux.routing.routes import lookup_route
from meshnet.report import ExplainCause

# Limits the size of the response, which a container could inflate by opening sockets.
_MAX_LISTENERS = 64
_HOST_TROUBLES = ("bridge-filtered", "dns-not-listening", "long-packets", "services-not-balanced")
# The client waits for 3.5 s.
_LIST_TIMEOUT_S = 3.0
# This many probes miss a loss of 10 % in 3 % of all runs, and fit in the prober's table.
_PROBES = 50
_PROBE_INTERVAL_S = 0.01
_PROBE_TIMEOUT_S = 1.0
_HANDSHAKE_TIMEOUT_S = 0.5
# An on-demand session starts on a relay, and tries the direct path a second later.
_DIRECT_PATH_TIMEOUT_S = 1.5
_PATH_POLL_INTERVAL_S = 0.1


async def handle_rpc(node: Node, question: Question) -> bytes:
    """Serve another peer's request on the diagnose topic. Raises MeshError on failure."""
    return await serve_request(node, question.payload)


async def serve_request(node: Node, payload: bytes) -> bytes:
    """Return the response to an encoded request. Raises MeshError on failure."""
    fields = load_message(payload)
    request = read_message(rpc.InspectRequest, fields)
    if request.method == "inspect":
        return pack_message(await _inspect(node, request))
    if request.method != "service":
        raise DeliveryError("malformed message: its method is unknown")
    query = read_message(rpc.ServiceRequest, fields)
    return pack_message(await fetch_service(node, query))


async def _inspect(node: Node, request: rpc.InspectRequest) -> rpc.HostState:
    lists = request.ids, request.peers, request.ports, request.outside, request.remotes
    if max(map(len, lists)) > rpc.MAX_ITEMS:
        raise DeliveryError("malformed message: it names too many endpoints, peers or ports")
    if len(request.flows) > rpc.MAX_FLOWS:
        raise DeliveryError("malformed message: it has too many flows")
    mesh, endpoints = node.mesh, node.shared(endpoints_of).running
    if endpoints is None and set(request.ids) - {HOST_ID}:
        raise DeliveryError("its node has not loaded its endpoints yet")
    meter, table = await node.shared(provide_path_meter).start(), ProcessTable()
    peers = [p for p in mesh.nicknames() if str(p) in request.peers and p != mesh.name]

    async def inspect_endpoints() -> dict[str, rpc.EndpointState]:
        states = {i: await _inspect_endpoint(node, i, request.ports, table) for i in request.ids}
        return {id_: state for id_, state in states.items() if state is not None}

    async def inspect_senders() -> tuple[rpc.SenderState, ...]:
        return tuple(filter(None, [await _inspect_sender(node, each) for each in entries]))

    async def inspect_routes() -> dict[str, rpc.ContainerRoutes]:
        remotes, found = list(filter(None, map(parse_address, request.remotes))), {}
        for entry in entries:
            if (port := _find_port(node, entry.id)) is not None:
                arguments = table, port.index, entry.addresses, remotes
                found[entry.id] = await asyncio.to_thread(inspect_container_routes, *arguments)
        return {id_: routes for id_, routes in found.items() if routes is not None}

    entries = list(filter(None, map(endpoints.get, request.ids))) if endpoints else []
    # Each takes long on a busy host, and all share the client's timeout.
    states, senders, paths, traces = await asyncio.gather(
        inspect_endpoints(),
        inspect_senders(),
        asyncio.gather(*map(meter.measure, peers)),
        asyncio.to_thread(trace_flows, mesh, request.flows),
    )
    policy = node.shared(provide_policy).running
    router = await open_router(node) if request.outside else None
    outside = list(filter(None, map(parse_address, request.outside)))
    routes = {str(each): found for each in outside if router and (found := router.look_up(each))}
    return rpc.HostState(
        mesh.config.mtu,
        states,
        dict(zip(map(str, peers), paths, strict=True)),
        tuple(_find_troubles(mesh, entries)),
        policy is not None and (policy.has_policies or policy.wants_rules),
        tuple(_find_unanswered(node, entries, request.ports)),
        traces is not None,
        traces or (),
        senders,
        tuple(_find_private_clients(node, entries, request.name)),
        routes,
        not any(r.state == "active" and ":" in r.prefix for r in routes.values())
        or is_ipv6_enabled(),
        *await asyncio.to_thread(_check_overlay_routes, mesh.interface, request.remotes),
        *await asyncio.to_thread(_inspect_routes, node, outside),
        await inspect_routes(),  # It needs the process table, which `inspect_endpoints` has filled.
    )


def _check_overlay_routes(
    interface: str, remotes: Sequence[str]
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the ``remotes`` that the host does not route to the overlay, and its addresses."""
    with suppress(OSError):  # The other checks still apply.
        if interface and (link := find_link(interface)) is not None:
            entries = host_addresses()
            local = {each.address for each in entries}
            # An operator may have made the interface a port of another bridge.
            devices = {pack_u32(index) for index in (link.index, link.master)}
            addresses = (each for each in map(parse_address, remotes) if each and each not in local)
            unrouted = (
                str(a) for a in addresses if devices.isdisjoint(lookup_route(str(a), 0)[:1])
            )
            own = (str(e.cidr) for e in entries if e.interface == interface and e.is_usable)
            return tuple(unrouted), tuple(own)[: rpc.MAX_ITEMS]
    return (), ()


def _find_private_clients(node: Node, entries: Sequence[Entry], name: str) -> Iterator[str]:
    def is_overlay(packed: bytes) -> bool:
        endpoints = node.shared(endpoints_of).running
        return endpoints is not None and endpoints.holder_of(ip_address(packed)) is not None

    names = PrivateNames()
    names.update(get_local_containers(node.mesh).endpoints)
    labels = split_labels(name.lower().removesuffix(".").removesuffix(f".{node.settings[DOMAIN]}"))
    for entry in entries:
        own = [address.packed for address in entry.addresses]
        if own and labels in (names.collect(own[0], is_overlay) or ()):
            yield entry.id


def _find_troubles(mesh: Mesh, entries: Sequence[Entry]) -> Iterator[rpc.HostTrouble]:
    """Yield the troubles that affect all containers, and the conflicts that involve ``entries``."""
    addresses = {str(address) for entry in entries for address in entry.addresses}
    addresses |= {entry.mac.hex(":") for entry in entries if entry.mac}
    for each in mesh.troubles.current():
        is_conflict = each.id in rpc.CONFLICTS and each.about.partition(" ")[0] in addresses
        drops_queries = each.id == "host-firewall" and "DNS queries" in each.text
        if is_conflict or drops_queries or each.id in _HOST_TROUBLES:
            yield rpc.HostTrouble(each.id, each.text, f"{each.advice} {each.command}".strip())


def _find_unanswered(
    node: Node, entries: Sequence[Entry], ports: Collection[int]
) -> Iterator[rpc.Unanswered]:
    if (failures := node.shared(provide_failure_log).running) is None:
        return
    clients = {str(address) for entry in entries for address in entry.addresses}
    now = clock.now()
    for each, count, updated_at in failures.iter_unanswered(now - rpc.UNANSWERED_WINDOW_S):
        if each.client in clients and each.port in (0, *ports):  # ARP and ND have no port.
            age_s = now - updated_at
            yield rpc.Unanswered(each.client, each.server, each.protocol, each.port, count, age_s)


async def _inspect_endpoint(
    node: Node, id_: str, wanted_ports: Collection[int], table: ProcessTable
) -> rpc.EndpointState | None:
    endpoints = node.shared(endpoints_of).running
    entry = endpoints.get(id_) if endpoints else None
    if id_ != HOST_ID and entry is None:
        return None
    status = (endpoints and endpoints.get_status(id_)) or ContainerStatus()
    port = _find_port(node, id_)
    listeners, error = None, "it has no bridge port, so the node cannot find its processes"
    try:
        if id_ == HOST_ID:
            listeners, error = await asyncio.to_thread(read_listeners), ""
        elif port is not None:
            listeners, error = await asyncio.to_thread(_read_port_listeners, table, port.index), ""
    except ListenerError as failure:
        error = str(failure)
    except OSError as failure:
        error = reason_of(failure)
    mtu, missing, interface_error = port.mtu if port else 0, [], ""
    if entry is not None and id_ != HOST_ID:
        if isinstance(interface := await asyncio.to_thread(_read_interface, port), str):
            interface_error = interface
        else:
            mtu = interface.mtu
            missing = [str(each) for each in entry.addresses if each not in interface.addresses]
    return rpc.EndpointState(
        status.stopping or "",
        status.is_up,
        tuple(map(str, status.interfaces)),
        mtu,
        None if listeners is None else _select_listeners(listeners, wanted_ports),
        error,
        tuple(missing),
        interface_error,
    )


def _find_port(node: Node, id_: str) -> Link | None:
    ports = node.shared(provide_ports).running
    found = ports.list_ports(to_attachment_id(id_)) if ports else []
    return found[0].link if found else None


async def _inspect_sender(node: Node, entry: Entry) -> rpc.SenderState | None:
    """Return how a container sends, or None if its interface or its guard cannot be read."""
    endpoints, port = node.shared(endpoints_of).running, _find_port(node, entry.id)
    status = (endpoints and endpoints.get_status(entry.id)) or ContainerStatus()
    if port is None or isinstance(inner := await asyncio.to_thread(_read_interface, port), str):
        return None
    try:
        mac, drop_age_s = await asyncio.to_thread(read_guard, node.mesh.interface, port.name)
    except OSError:
        return None
    foreign = (a for a in inner.addresses if a not in entry.addresses and not a.is_link_local)
    return rpc.SenderState(
        entry.id,
        "off" if not mac else "on" if mac == inner.mac else "wrong-mac",
        drop_age_s,
        tuple(sorted(map(str, foreign))[: rpc.MAX_ITEMS]),
        status.has_gateway,
    )


def _select_listeners(
    listeners: Sequence[Listener], wanted_ports: Collection[int]
) -> tuple[Listener, ...]:
    """Return up to `_MAX_LISTENERS` listeners, preferring the wanted ports, then wildcards."""
    ranked = sorted(
        listeners, key=lambda e: (e.port not in wanted_ports, e.address not in ("0.0.0.0", "::"))
    )
    return tuple(ranked[:_MAX_LISTENERS])


def _read_interface(port: Link | None) -> ContainerInterface | str:
    """Return the container's end of a veth pair, or the reason why it cannot be read."""
    if port is None:
        return "it has no bridge port"
    try:
        return read_container_interface(port.index) or "its port leads to no other namespace"
    except OSError as failure:
        return reason_of(failure)


def _read_port_listeners(table: ProcessTable, port: int) -> tuple[Listener, ...]:
    if not table.cgroup_sizes:
        table.scan()
    link = find_link_by_index(port)
    return read_container_listeners(table, table.find(link.peer_netns_id if link else None))


async def fetch_service(node: Node, query: ServiceRequest) -> ServiceResponse:
    """Return the Service that has a name or a ClusterIP. Raises MeshError."""
    if (cluster := node.shared(provide_cluster).running) is None:
        raise DeliveryError("it does not run the Kubernetes add-on")
    watch = await node.shared(provide_service_watch).start()
    async with watch.subscribe(_LIST_TIMEOUT_S):
        if not watch.status.is_synced:
            reason = watch.status.error or "the API server did not respond in time"
            raise DeliveryError(f"it cannot list the Services: {reason}")
        services = dict(watch.services)
    owners = (key for key, each in services.items() if query.address in each.addresses)
    key = next(owners, f"{query.namespace}/{query.name}")
    if (service := services.get(key)) is None:
        return ServiceResponse({}, similar=_find_similar(services, query))
    ready = [address for address, state, _ in service.backends if state == READY]
    if any(reason == "ExternalName" for _, _, reason in service.backends):
        return ServiceResponse({}, key, external_name=ready[0])
    # A client of a headless Service connects to the pods directly, on any port.
    targets = {(p, port): target for p, port, target in service.ports if service.addresses}
    target = targets.get((query.protocol, query.port), query.port)
    backends = dict.fromkeys(ready, target)
    if query.port and not target:  # The pods give a named target port different numbers.
        found = await fetch_backends(cluster.request, key, query.protocol, query.port)
        backends = {address: port for address, port in found if address in backends}
    return ServiceResponse(
        backends,
        key,
        addresses=service.addresses,
        ports=tuple(f"{port}/{protocol}" for protocol, port, _ in service.ports),
        unready=tuple(address for address, state, _ in service.backends if state != READY),
    )


def _find_similar(keys: Collection[str], query: ServiceRequest) -> str:
    """Return ``NAME.NAMESPACE`` of a namesake elsewhere, or of a similar name in the namespace."""
    known = [key.split("/") for key in keys]
    local = [name for namespace, name in known if namespace == query.namespace]
    namesakes = [f"{name}.{namespace}" for namespace, name in known if name == query.name]
    close = [f"{name}.{query.namespace}" for name in get_close_matches(query.name, local, 1)]
    return next(iter(namesakes + close), "")


def trace_flows(mesh: Mesh, flows: Sequence[Flow]) -> tuple[Trace, ...] | None:
    """Return a trace for each flow, or None if the host has no firewall. Raises DeliveryError."""
    if (port := mesh.port) is None:
        return None
    try:
        unseen = inspection.list_link_layer_tables()
        # `has_foreign_rules` ignores iptables-legacy on a kernel without nftables.
        has_legacy = any(map(iptables.is_legacy_in_use, (4, 6)))
        if not (unseen or has_legacy or inspection.has_foreign_rules()):
            return None
        if (link := find_link(mesh.interface)) is None:
            return (Trace("unknown", f"{mesh.interface} does not exist"),) * len(flows)
        probes = {
            flow: probe
            for flow in flows
            for probe in [_build_probe(flow, link.mac)]
            if not flow.is_bridged or inspection.is_bridge_filtered(link, probe.source.version)
        }
        fates = trace_probes(link.name, [*probes.values()], port.write_frames) if probes else []
    except ValueError:
        raise DeliveryError("malformed message: a flow is invalid") from None
    except (OSError, MeshError) as error:
        return (Trace("unknown", reason_of(error)),) * len(flows)
    passed = Trace("passed")
    if unseen:
        passed = Trace("unknown", f"the probe does not cover the table {' '.join(unseen[0])}")
    lost = Trace("unknown", "the host has no route for the probe, or discarded it before routing")
    traces = {
        flow: passed if fate.has_passed else Trace("dropped", fate.rule) if fate.rule else lost
        for flow, fate in zip(probes, fates, strict=True)
    }
    return tuple(traces.get(flow, passed) for flow in flows)


def _inspect_routes(
    node: Node, outside: Sequence[Address]
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the `HostState.next_hops` and the `HostState.isolated` of outside addresses."""
    next_hops, isolated = {}, []
    for address in outside:
        index, next_hop, *_ = lookup_route(str(address), 0) or (None, None)
        if next_hop:
            next_hops[str(address)] = str(ip_address(next_hop))
        if index and _is_isolated(node, address, parse_u32(index)):
            isolated.append(str(address))
    return next_hops, tuple(isolated)


def _is_isolated(node: Node, address: Address, index: int) -> bool:
    """Return True if the node drops the overlay's packets for ``address`` on the device ``index``.

    A probe cannot show that, because it ends before the postrouting hook.
    """
    service = node.shared(provide_firewall).running
    if service is None or service.outcome is None or (host := service.interfaces) is None:
        return False
    boundary, device = service.outcome.boundaries[address.version], find_link_by_index(index)
    if device is None or device.kind != "bridge" or not boundary.guards_bridges:
        return False
    is_exempt = any(address in each for each in boundary.list_bridge_exemptions(host))
    return not is_exempt and device.name not in (host.overlay.name, *host.uplinks.bridges)


def _build_probe(flow: Flow, host_mac: bytes) -> Probe:
    source, destination = ip_address(flow.source), ip_address(flow.destination)
    mac = host_mac if flow.via == TO_HOST else b""
    if flow.is_bridged and len(mac := bytes.fromhex(flow.via)) != len(host_mac):
        raise ValueError(flow.via)
    if source.version != destination.version or not 0 < flow.port < 2**16:
        raise ValueError(flow)
    return Probe(source, destination, flow.protocol, flow.port, mac)


class PathMeter:
    """Runs one measurement per peer at a time, which concurrent requests share.

    Overlapping measurements would evict each other's probes from the prober's table, and report
    them as lost.
    """

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._locks: defaultdict[PeerName, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._latest: dict[PeerName, tuple[float, PathState]] = {}

    async def measure(self, peer: PeerName) -> PathState:
        """Return the result of a measurement that ends after this call begins."""
        requested_at = clock.now()
        async with self._locks[peer]:
            if peer not in self._latest or self._latest[peer][0] <= requested_at:
                state = await self._probe(peer)
                self._latest[peer] = clock.now(), state
            return self._latest[peer][1]

    async def _probe(self, peer: PeerName) -> PathState:
        mesh, probes = self._mesh, []
        deadline = clock.now() + _DIRECT_PATH_TIMEOUT_S
        had_session = await mesh.ping(peer, timeout_s=_HANDSHAKE_TIMEOUT_S) is not None
        while clock.now() < deadline and self._may_become_direct(peer):  # noqa: ASYNC110
            await asyncio.sleep(_PATH_POLL_INTERVAL_S)
        async with asyncio.TaskGroup() as tasks:
            for _ in range(_PROBES):
                probes.append(tasks.create_task(mesh.ping(peer, timeout_s=_PROBE_TIMEOUT_S)))
                await asyncio.sleep(_PROBE_INTERVAL_S)
        results = [each.result() for each in probes]
        rtts_s = [each for each in results if each is not None]
        if rtts_s and not had_session:  # The probes that preceded the session were never sent.
            results = list(dropwhile(lambda each: each is None, results))
        explanation = mesh.explain(peer)
        causes = {str(each["cause"]): each["text"] for each in explanation["causes"]}
        if (route := explanation["route"]) and route.get("force_tcp"):
            causes[rpc.FORCE_TCP] = ""
        has_route, rtt_ms = route is not None, median(rtts_s or [0.0]) * 1e3
        return PathState(len(results), len(results) - len(rtts_s), causes, has_route, rtt_ms)

    def _may_become_direct(self, peer: PeerName) -> bool:
        """Return True if the session is relayed, although no direct handshake has failed."""
        causes = {each["cause"] for each in self._mesh.explain(peer, troubles=False)["causes"]}
        return ExplainCause.RELAYED in causes and ExplainCause.NO_UDP_ANSWER not in causes


@asynccontextmanager
async def provide_path_meter(node: Node) -> AsyncIterator[PathMeter]:
    """Provide the node's `PathMeter` as a shared resource."""
    yield PathMeter(node.mesh)
