"""Declares the firewall state that the attached containers need."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from ipaddress import IPv6Network
from typing import Any, NamedTuple

from meshnet.features.attach.store import AttachmentStore
from meshnet.features.endpoints import Endpoints
from meshnet.features.firewall import FirewallService
from meshnet.features.ipam import to_record_id
from meshnet.linux import links
from meshnet.linux.attachments import Attachment
from meshnet.linux.firewall.container_rules import Containers, build_container_ruleset
from meshnet.linux.firewall.port_mappings import pack_mapping
from meshnet.linux.firewall.stale_flows import NatState
from meshnet.linux.firewall.tables import is_quotable, pack_ifname


class _Elements(NamedTuple):
    """One container's share of the nftables set elements."""

    port: set[bytes]
    hairpin_port: set[bytes]
    without_gateway: set[tuple[bytes, int]]
    addresses: set[bytes]
    masqueraded: set[bytes]
    published: set[tuple[bytes, bytes]]
    routed: set[bytes]


class ContainerFirewall:
    """Tracks the containers' set elements, and repacks only those of ports that have changed."""

    def __init__(
        self,
        service: FirewallService,
        store: AttachmentStore,
        endpoints: Endpoints,
        ipv6_range: IPv6Network | None,
    ) -> None:
        self._ipv6_range = ipv6_range or ()
        self._service = service
        self._endpoints = endpoints
        self._store = store
        self._by_port: dict[str, _Elements] = {}
        self._counts: list[Counter[Any]] = [Counter() for _ in _Elements._fields]
        """For each field of `_Elements`, the number of ports that have each element."""
        self._is_applied = True
        self._lock = asyncio.Lock()

    async def update(
        self, attached: Mapping[str, tuple[links.Link, Attachment]], names: Collection[str] | None
    ) -> None:
        """Declare the rules for the ``attached`` ports, of which ``names`` (None: all) changed."""
        has_changed = names is None
        for name in {*attached, *self._by_port} if names is None else names:
            before, after = self._by_port.pop(name, None), None
            if name in attached:
                link, attachment = attached[name]
                after = self._by_port[name] = self._pack(name, attachment)
            if before != after:
                self._count(before, -1)
                self._count(after, 1)
                has_changed = True
            if after is not None and after.hairpin_port and not link.is_hairpin:
                with contextlib.suppress(OSError):  # The port has left the bridge; a sync follows.
                    await asyncio.to_thread(links.enable_hairpin, link.index)
        if has_changed:
            containers = self._combine()
            self._service.declare(
                "attach",
                lambda host, policy: build_container_ruleset(
                    containers, host, policy.unmasqueraded
                ),
            )
            self._is_applied = False

    async def reconcile(self) -> None:
        """Return once the declared container rules are in force, or have raised a trouble."""
        async with self._lock:
            if not self._is_applied:
                self._is_applied = True
                await self._service.apply()

    def _pack(self, name: str, attachment: Attachment) -> _Elements:
        own = [each.ip for each in attachment.addresses] if attachment.gateway else []
        masqueraded = [each for each in own if each.version == 4 or each in self._ipv6_range]
        targets = {each.version: each for each in reversed(masqueraded)}.values()
        stored = self._store.get(attachment.id)
        port = {pack_ifname(name)} if is_quotable(name) else set()
        return _Elements(
            port,
            # A runtime publishes ports through the node, or through a chained plugin.
            port if masqueraded and not attachment.target else set(),
            set() if masqueraded else self._pack_sources(attachment),
            {each.ip.packed for each in attachment.addresses},
            {each.packed for each in masqueraded},
            {e for each in stored.published for to in targets for e in pack_mapping(each, to)},
            {each.packed for each in masqueraded if stored.has_no_masquerade},
        )

    def _pack_sources(self, attachment: Attachment) -> set[tuple[bytes, int]]:
        """Return the source addresses with which a container may use its runtime's bridge."""
        entry = self._endpoints.get(to_record_id(attachment.id))
        return {
            (source.packed, own.network.prefixlen)
            for own in attachment.addresses
            for source in (own.ip, *(entry.local_addresses if entry else ()))
            if source.version == own.version
        }

    def _count(self, elements: _Elements | None, step: int) -> None:
        fields: Sequence[Collection[object]] = elements or ()
        for counts, own in zip(self._counts, fields, strict=False):
            for element in own:
                counts[element] += step
                if not counts[element]:
                    del counts[element]

    def _combine(self) -> Containers:
        ports, hairpin, without_gateway, addresses, sources, published, routed = map(
            frozenset, self._counts
        )
        nat = NatState(addresses, sources, dict(published))
        return Containers(ports, hairpin, without_gateway, nat, routed)
