"""Decides which conntrack entries contradict the desired address translation. Sans-IO.

NAT rules see only the first packet of a connection. An entry therefore keeps its translation, or
the lack of one, for as long as packets refresh it, which a UDP sender with one socket does forever.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection, Mapping
from ipaddress import ip_address

from meshnet.ids import Network
from meshnet.linux.firewall.conntrack import Flow, build_port_hint
from meshnet.values import Value

ADDRESS_BYTES = {4: 4, 6: 16}
"""The size of a packed address of each IP version."""
_SERVICE, _PORT = struct.Struct(">B3xH2x"), struct.Struct(">H2x")


def pack_host_port(address: bytes, protocol: int, port: int) -> bytes:
    """Return the nftables key of a published port. An address of zeros stands for any."""
    return address + _SERVICE.pack(protocol, port)


def pack_target(address: bytes, port: int) -> bytes:
    """Return the nftables map data of a published port: the container's address and port."""
    return address + _PORT.pack(port)


class NatState(Value):
    """The containers' packed ``addresses``, those ``masqueraded``, and the ``published`` ports."""

    addresses: frozenset[bytes] = frozenset()
    masqueraded: frozenset[bytes] = frozenset()
    published: Mapping[bytes, bytes] = frozendict()

    def merged(self, other: NatState) -> NatState:
        """Return the union of two features' address translation."""
        return NatState(
            self.addresses | other.addresses,
            self.masqueraded | other.masqueraded,
            {**self.published, **other.published},
        )

    def select(self, version: int) -> NatState:
        """Return the address translation of one IP version."""
        size = ADDRESS_BYTES[version]
        return NatState(
            frozenset(each for each in self.addresses if len(each) == size),
            frozenset(each for each in self.masqueraded if len(each) == size),
            {key: to for key, to in self.published.items() if len(to) == size + _PORT.size},
        )


class StaleFlows:
    """A predicate for the conntrack entries that a change of address translation has invalidated.

    ``before`` is None if it is unknown, and no address then counts as released. With
    ``is_rewritten``, the rules may have been missing, so that any entry may lack its translation.
    ``local`` holds the host's packed addresses, and ``overlay`` the networks that need no NAT.
    """

    def __init__(
        self,
        before: NatState | None,
        after: NatState,
        local: Collection[bytes],
        overlay: Collection[Network],
        *,
        is_rewritten: bool,
    ) -> None:
        before = after if before is None else before
        self._published = after.published
        self._local = local
        self._overlay = overlay
        self._released = before.addresses - after.addresses
        self._masqueraded = after.masqueraded if is_rewritten else frozenset()
        self._ports = {key for key, _ in before.published.items() ^ after.published.items()}
        self._ports.update(after.published if is_rewritten else ())
        self.hints = {*self._released, *self._masqueraded}
        """Byte strings of which every stale entry contains one; empty if no entry is stale."""
        services = (_SERVICE.unpack(key[-_SERVICE.size :]) for key in self._ports)
        self.hints.update(build_port_hint(port) for _, port in services)

    def __call__(self, flow: Flow) -> bool:
        return (
            flow.original.source in self._released
            or flow.reply.source in self._released
            or self._has_wrong_target(flow)
            or self._lacks_masquerade(flow)
        )

    def _has_wrong_target(self, flow: Flow) -> bool:
        address, port = flow.original.destination, flow.original.destination_port
        if address not in self._local:
            return False
        if flow.protocol == socket.IPPROTO_TCP and flow.has_reply:
            return False  # The connection still works, and no other listener could continue it.
        keys = [
            pack_host_port(each, flow.protocol, port) for each in (address, bytes(len(address)))
        ]
        if self._ports.isdisjoint(keys):
            return False
        target = next(filter(None, map(self._published.get, keys)), pack_target(address, port))
        return target != pack_target(flow.reply.source, flow.reply.source_port)

    def _lacks_masquerade(self, flow: Flow) -> bool:
        source, server = flow.original.source, flow.reply.source
        return (
            source in self._masqueraded
            and flow.reply.destination == source
            and server not in self._local
            and not any(ip_address(server) in network for network in self._overlay)
        )
