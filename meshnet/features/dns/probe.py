"""Resolves an outside name through this host's DNS server, as its containers do."""

from __future__ import annotations

import asyncio
from ipaddress import ip_address

from meshnet._util.hostnames import is_valid_name, split_labels
from meshnet.errors import DeliveryError
from meshnet.feature import Node
from meshnet.features.dns import provide_dns_service
from meshnet.features.dns.server.addresses import read_addresses
from meshnet.features.dns.server.forwarder import Forwarder
from meshnet.features.dns.server.messages import AAAA, A, pack_query, parse_query
from meshnet.ids import Address


async def resolve_outside_name(node: Node, name: str) -> list[Address]:
    """Return the addresses of ``name``, if it has any. Raises DeliveryError."""
    if not is_valid_name(name):
        raise DeliveryError("it is not a valid DNS name")
    service = node.shared(provide_dns_service).running
    own = list(filter(service.is_listening, service.list_bind_addresses())) if service else []
    if not own:
        raise DeliveryError("its DNS server is not running")
    forwarder = Forwarder()
    forwarder.configure([(str(own[0].address), own[0].port)], ())
    queries = (parse_query(pack_query(split_labels(name), type_)) for type_ in (A, AAAA))
    responses = await asyncio.gather(*(forwarder.forward(each, over_tcp=False) for each in queries))
    if not any(responses):
        raise DeliveryError("its DNS server has no response from upstream")
    return [ip_address(a) for each in filter(None, responses) for a in read_addresses(each)[0]]
