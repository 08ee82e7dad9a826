"""Tests the first packets of connections against this host's firewall."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_address

from meshnet.aio.mesh import Mesh
from meshnet.errors import DeliveryError, MeshError, reason_of
from meshnet.feature import Node
from meshnet.features.diagnose.rpc import TO_HOST, Flow, Trace
from meshnet.features.firewall import provide_firewall
from meshnet.ids import Address
from meshnet.linux.firewall import inspection, iptables
from meshnet.linux.firewall.trace import Probe, trace_probes
from meshnet.linux.links import find_link, find_link_by_index
from meshnet.linux.netlink import parse_u32
from meshnet.linux.routing.routes import lookup_route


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


def inspect_routes(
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
