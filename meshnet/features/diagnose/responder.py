"""The server side of the diagnose RPC."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from statistics import median

from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.errors import DeliveryError, reason_of
from meshnet.feature import Node
from meshnet.features.attach import provide_ports
from meshnet.features.diagnose import rpc
from meshnet.features.diagnose.cluster import fetch_service
from meshnet.features.endpoints import endpoints_of
from meshnet.features.endpoints.host_entry import HOST_ID
from meshnet.features.endpoints.status import ContainerStatus
from meshnet.features.ipam.reserved_ids import PORT_ID_PREFIX
from meshnet.features.policy import provide_policy
from meshnet.features.policy.native.rpc import load_message, pack_message, read_message
from meshnet.features.view import provide_failure_log
from meshnet.features.view.facts import Listener
from meshnet.features.view.failure_log import UNANSWERED
from meshnet.features.view.series import compute_step
from meshnet.features.view.usage.listeners import (
    ListenerError,
    read_container_listeners,
    read_listeners,
)
from meshnet.ids import PeerName
from meshnet.linux.containers.interfaces import ContainerInterface, read_container_interface
from meshnet.linux.containers.processes import ProcessTable
from meshnet.linux.links import Link, find_link_by_index

# This many probes miss a loss of 10 % in 3 % of all runs, and fit in the prober's table.
_PROBES = 50
_PROBE_INTERVAL_S = 0.01
_PROBE_TIMEOUT_S = 1.0
_HANDSHAKE_TIMEOUT_S = 0.5
_TROUBLES = ("bridge-filtered", "long-packets", "services-not-balanced")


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
    if (
        max(map(len, (request.ids, request.peers, request.ports)))
        > rpc.MAX_CLIENTS + rpc.MAX_TARGETS
    ):
        raise DeliveryError("malformed message: it names too many endpoints, peers or ports")
    mesh = node.mesh
    peers = [p for p in mesh.nicknames() if str(p) in request.peers and p != mesh.name]
    paths = await asyncio.gather(*(_measure_path(mesh, peer) for peer in peers))
    table = ProcessTable()
    states = {id_: await _inspect_endpoint(node, id_, table) for id_ in request.ids}
    return rpc.HostState(
        mesh.config.mtu,
        {id_: state for id_, state in states.items() if state is not None},
        dict(zip(map(str, peers), paths, strict=True)),
        tuple(
            rpc.HostTrouble(each.id, each.text, f"{each.advice} {each.command}".strip())
            for each in mesh.troubles.current()
            if each.id in _TROUBLES
        ),
        node.shared(provide_policy).running is not None,
        tuple(_find_unanswered(node, request)),
    )


def _find_unanswered(node: Node, request: rpc.InspectRequest) -> Iterator[rpc.Unanswered]:
    endpoints, failures = (
        node.shared(endpoints_of).running,
        node.shared(provide_failure_log).running,
    )
    if endpoints is None or failures is None:
        return
    entries = filter(None, map(endpoints.get, request.ids))
    clients = {str(address) for entry in entries for address in entry.addresses}
    now = clock.now()
    since = now - rpc.UNANSWERED_WINDOW_S
    for each, series in failures.iter_updated_since(since):
        if each.outcome == UNANSWERED and each.client in clients and each.port in request.ports:
            steps = series.get_range(compute_step(since) + 1, series.last).values()
            count, age_s = round(sum(value for (value,) in steps)), now - series.updated_at
            yield rpc.Unanswered(each.client, each.server, each.protocol, each.port, count, age_s)


async def _measure_path(mesh: Mesh, peer: PeerName) -> rpc.PathState:
    """Probe a peer, because the periodic probes take minutes to measure a loss rate."""
    # A peer queues only a few pings while it establishes a session on demand.
    await mesh.ping(peer, timeout_s=_HANDSHAKE_TIMEOUT_S)
    probes = []
    async with asyncio.TaskGroup() as tasks:
        for _ in range(_PROBES):
            probes.append(tasks.create_task(mesh.ping(peer, timeout_s=_PROBE_TIMEOUT_S)))
            await asyncio.sleep(_PROBE_INTERVAL_S)
    rtts_s = [rtt_s for each in probes if (rtt_s := each.result()) is not None]
    explanation = mesh.explain(peer)
    causes = {str(each["cause"]): each["text"] for each in explanation["causes"]}
    has_route, rtt_ms = explanation["route"] is not None, median(rtts_s or [0.0]) * 1e3
    return rpc.PathState(_PROBES, _PROBES - len(rtts_s), causes, has_route, rtt_ms)


async def _inspect_endpoint(node: Node, id_: str, table: ProcessTable) -> rpc.EndpointState | None:
    endpoints, ports = node.shared(endpoints_of).running, node.shared(provide_ports).running
    entry = endpoints.get(id_) if endpoints else None
    if id_ != HOST_ID and entry is None:
        return None
    status = (endpoints and endpoints.get_status(id_)) or ContainerStatus()
    names = ports.find_names(id_.removeprefix(PORT_ID_PREFIX)) if ports else []
    port = ports.attached[names[0]].link if ports and names else None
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
        listeners,
        error,
        tuple(missing),
        interface_error,
    )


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
