"""Applies a container's ingress policies to the clients of docker-proxy.

Docker translates most connections to a published port, and the forward hook then judges them. Those
over IPv6 and from the container's own bridge end at docker-proxy, which connects to the container
as its own host. The input hook must therefore judge them, by the rules for the container's port.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from ipaddress import ip_network
from typing import NamedTuple

from meshnet.containers.selectors import PortRange
from meshnet.features.policy.engine.address_sets import VERSIONS, pack_service
from meshnet.features.policy.model import Block, Peer, Policy, Rule, Workload, build_selector


class ProxyClients(NamedTuple):
    """The peers that may connect to a published port. Equal values share a chain."""

    peers: tuple[Peer, ...]
    is_audit: bool

    @property
    def policy(self) -> Policy:
        return Policy("", "ingress", build_selector(), (Rule(self.peers, None),))


def list_proxy_elements(
    workload: Workload, rules: Iterable[Rule], *, is_audit: bool
) -> Iterator[tuple[str, bytes, ProxyClients]]:
    """Yield a verdict map, a key and the clients for each published port that ``rules`` limit."""
    itself = [Block(ip_network(each)) for each in workload.addresses + workload.secondary]
    rules = list(rules)
    for protocol, address, host_port, first_port, size in workload.proxied:
        name = f"proxied{VERSIONS[len(address)]}" if address else "proxied"
        for offset in range(size):
            allowing = [
                each.peers for each in rules if _has_port(each, protocol, first_port + offset)
            ]
            if None not in allowing:
                peers = (*itself, *(peer for each in allowing for peer in each or ()))
                key = pack_service(address, protocol, host_port + offset)
                yield name, key, ProxyClients(tuple(dict.fromkeys(peers)), is_audit)


def find_container_port(workload: Workload, address: bytes, protocol: str, port: int) -> int | None:
    """Return the workload's port that Docker publishes at a host's address and port, or None."""
    for each in workload.proxied:
        is_bound = each.protocol == protocol and each.host_address in (b"", address)
        if is_bound and 0 <= port - each.host_port < each.size:
            return each.port + port - each.host_port
    return None


def _has_port(rule: Rule, protocol: str, port: int) -> bool:
    return rule.ports is None or any(
        isinstance(each, PortRange)
        and each.protocol == protocol
        and each.first <= port <= each.last
        for each in rule.ports
    )
