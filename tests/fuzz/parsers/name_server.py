"""Any bytes get a well-formed DNS response that fits, are forwarded, or are ignored.

The input is used both as a query and as an upstream server's response.
"""

from collections.abc import Iterator

import dns.message
import dns.reversename
import dns.rrset

from meshnet.features.dns.changes import (
    HostRecords,
)
from meshnet.features.dns.server.addresses import read_addresses
from meshnet.features.dns.server.messages import (
    CLASSIC_UDP_BYTES,
    MAX_UDP_BYTES,
    Query,
    parse_query,
    relay_response,
    truncate_response,
)
from support.names import build_entry, build_response, build_zone

COVERS = (
    "meshnet.features.dns.server.addresses:read_addresses",
    "meshnet.features.dns.server.messages:parse_query",
    "meshnet.features.dns.server.messages:pack_response",
    "meshnet.features.dns.server.messages:relay_response",
    "meshnet.features.dns.server.messages:truncate_response",
    "meshnet.features.dns.server.zone:Zone.answer",
    "meshnet.features.dns.server.zone:Zone._find",
    "meshnet.features.dns.server.messages:parse_reverse_name",
)

_ZONE, _INDEX = build_zone(
    build_entry("web a.b", "10.32.0.7", "fd00::7"),
    build_entry("many", *(f"10.32.0.{number}" for number in range(100, 140))),
    *(build_entry("", f"10.32.0.{n}", memberships=[["//api", True, []]]) for n in range(1, 7)),
)
_SERVICE = {"key": "//api", "ports": [[False, 80, 8080]], "unadvertised": []}
_INDEX.apply(
    HostRecords("", {"//api": build_entry("api", "10.32.1.1", kind="service", **_SERVICE)})
)
_UPSTREAM_QUERY = dns.message.make_query("example.com", "A", id=7)
_QUERY = parse_query(_UPSTREAM_QUERY.to_wire())


def check(data: bytes) -> None:
    for response in (_ZONE.answer(data), _ZONE.answer(data), _ZONE.answer(data, True)):
        if response and not isinstance(response, Query):
            assert len(response) <= MAX_UDP_BYTES
            assert response[:2] == data[:2]
            # For opcodes other than QUERY, dnspython expects different sections.
            if not data[2] & 0x78:
                dns.message.from_wire(response)
    assert len(_ZONE.refuse(data)) <= len(data)
    relayed = relay_response(data, b"\0\7", _QUERY)
    assert relayed is None or len(relayed) == len(data)
    if relayed is not None:
        assert all(len(each) in (4, 16) and each in data for each in read_addresses(relayed)[0])
        for query in (_QUERY, _QUERY._replace(edns_bytes=CLASSIC_UDP_BYTES)):
            assert len(truncate_response(relayed, query)) <= CLASSIC_UDP_BYTES


def seeds() -> Iterator[bytes]:
    names = ["web", "example.com", "mesh.internal", "g." * 32 + "ip6.arpa"]
    names += [f"{each}.mesh.internal" for each in ("web", "many", "b", "nobody")]
    names += [str(dns.reversename.from_address(a)) for a in ("10.32.0.7", "10.32.0.9", "fd00::7")]
    for name in names:
        for type_, edns in (("A", -1), ("PTR", 0), ("ANY", 1), ("AXFR", -1)):
            yield dns.message.make_query(name, type_, use_edns=edns, id=7).to_wire()
    for name in ("api", "_tcp.api", "_http._tcp.api", "_80._tcp.tasks.api", "10-32-0-1.tasks.api"):
        for type_ in ("A", "SRV"):
            yield dns.message.make_query(f"{name}.mesh.internal", type_, id=7).to_wire()
    for name in ("localhost", "a.invalid", "nobody"):
        yield dns.message.make_query(name, "A", id=7).to_wire()
    whole = dns.message.make_query("web", "A", use_edns=0, id=7).to_wire()
    yield from (whole[:5], whole[:15], whole[:-1] + b"\5", whole[:12] + b"\xc0\x0c\0\1\0\1")
    yield whole[:2] + b"\x28" + whole[3:]
    yield b"\0\7\x80\1" + bytes(8)
    yield build_response(_UPSTREAM_QUERY).to_wire()
    yield build_response(_UPSTREAM_QUERY).to_wire() + bytes(CLASSIC_UDP_BYTES)
    aliased = dns.message.make_response(_UPSTREAM_QUERY)
    aliased.answer.append(dns.rrset.from_text("example.com.", 1, "IN", "CNAME", "a.example.com."))
    aliased.answer.append(dns.rrset.from_text("a.example.com.", 1, "IN", "A", "192.0.2.1"))
    yield aliased.to_wire()
    oversized = build_response(_UPSTREAM_QUERY)
    oversized.answer.append(dns.rrset.from_text("example.com.", 1, "IN", "TXT", "x " * 300))
    yield oversized.to_wire()
    yield build_response(dns.message.make_query("example.org", "A", id=7)).to_wire()
