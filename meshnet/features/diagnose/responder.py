"""The server side of the diagnose RPC."""

from __future__ import annotations

import asyncio
from statistics import median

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
from meshnet.features.view.facts import Listener
from meshnet.features.view.usage.listeners import (
    ListenerError,
    read_container_listeners,
    read_listeners,
)
from meshnet.ids import PeerName
from meshnet.linux.containers.processes import ProcessTable
from meshnet.linux.links import find_link_by_index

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
    if max(len(request.ids), len(request.peers)) > rpc.MAX_SOURCES + rpc.MAX_TARGETS:
        raise DeliveryError("malformed message: it names too many endpoints or peers")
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
    )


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
    if id_ != HOST_ID and (endpoints is None or endpoints.get(id_) is None):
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
    mtu = port.mtu if port else 0
    subnets = tuple(map(str, status.interfaces))
    return rpc.EndpointState(status.stopping or "", status.is_up, subnets, mtu, listeners, error)


def _read_port_listeners(table: ProcessTable, port: int) -> tuple[Listener, ...]:
    if not table.cgroup_sizes:
        table.scan()
    link = find_link_by_index(port)
    return read_container_listeners(table, table.find(link.peer_netns_id if link else None))
