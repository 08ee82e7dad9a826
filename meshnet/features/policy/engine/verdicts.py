"""Predicts what the compiled rules do with a new connection, and explains why."""

from __future__ import annotations

from collections.abc import Collection

from meshnet.containers.selectors import KIND, PortRange
from meshnet.features.dns import PORT as DNS_PORT
from meshnet.features.dns import WELL_KNOWN_ADDRESS
from meshnet.features.policy import MASQUERADED_CLIENT
from meshnet.features.policy.engine.address_sets import AddressSets, pack_service
from meshnet.features.policy.engine.compiler import Compiler, Subject
from meshnet.features.policy.model import (
    Block,
    Direction,
    NamedPort,
    Peer,
    Reason,
    Verdict,
    Workload,
)

_THIS_HOST = Workload("", {KIND: ("host",)}, ())


def judge_connection(
    compiler: Compiler,
    direction: Direction,
    source: bytes,
    destination: bytes,
    protocol: str,
    port: int,
    host_addresses: Collection[bytes],
) -> Verdict:
    """Return the verdict for this host's end: the destination's ingress or the source's egress.

    ``host_addresses`` are the addresses of all this host's interfaces.
    """
    own, peer = (destination, source) if direction == "ingress" else (source, destination)
    subject, other = find_subject(compiler, own), find_subject(compiler, peer)
    if subject is not None and subject.is_blocked:
        names = (n for group in subject.groups.values() for n in group.policies + group.undecided)
        return Verdict("blocked", tuple(sorted(set(names))))
    if subject is None or (group := subject.groups.get(direction)) is None:
        return Verdict("open")
    is_dns = port == DNS_PORT and protocol in ("tcp", "udp")
    if other is not None:
        counterpart: Workload | None = other.workload
    else:
        is_resolver = is_dns and peer == destination == WELL_KNOWN_ADDRESS.packed
        counterpart = _THIS_HOST if peer in host_addresses or is_resolver else None
    if counterpart is not None:
        ends = subject.workload, counterpart
        client, server = reversed(ends) if direction == "ingress" else ends
        if reason := _find_exemption(client, server, is_dns=is_dns):
            return Verdict(reason)
    for key in group.keys:
        for rule in compiler.policies[key].rules:
            has_peer = rule.peers is None or any(
                _matches_peer(compiler.sets, each, peer) for each in rule.peers
            )
            has_port = rule.ports is None or any(
                _matches_port(compiler.sets, each, destination, protocol, port)
                for each in rule.ports
            )
            if has_peer and has_port:
                return Verdict("rule", key[:1], rule.text)
    return Verdict(group.mode, group.policies + group.undecided)


def find_subject(compiler: Compiler, address: bytes) -> Subject | None:
    """Return the local workload that has an address, or None."""
    for subject in reversed(compiler.subjects.values()):
        workload = subject.workload
        if address in workload.addresses + workload.secondary + workload.underlay:
            return subject
    return None


def _find_exemption(client: Workload, server: Workload, *, is_dns: bool) -> Reason | None:
    """Return why a connection between two local workloads needs no rule, or None."""
    if client is server or (client.is_host and server.is_host):
        return "itself"
    if client.is_host:
        return "own-host"
    return "dns" if is_dns and server.is_host and not client.is_pod else None


def _matches_peer(sets: AddressSets, peer: Peer, address: bytes) -> bool:
    if address == MASQUERADED_CLIENT.packed:
        return isinstance(peer, Block) and peer.is_universal and peer.covers(address)
    if not isinstance(peer, Block):
        return sets.contains(peer, address)
    nodes = peer.excepted_nodes
    return peer.covers(address) and not (nodes is not None and sets.contains(nodes, address))


def _matches_port(
    sets: AddressSets, ports: PortRange | NamedPort, address: bytes, protocol: str, port: int
) -> bool:
    if isinstance(ports, NamedPort):
        return sets.contains(ports, address, pack_service(address, protocol, port))
    return ports.protocol == protocol and ports.first <= port <= ports.last
