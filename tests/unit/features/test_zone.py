"""The DNS server's authoritative responses. dnspython builds the queries and parses the results."""

import struct
from collections import Counter

import dns.edns
import dns.flags
import dns.message
import dns.reversename
import pytest
from dns.rcode import BADVERS, FORMERR, NOERROR, NOTIMP, NXDOMAIN, REFUSED

from meshnet.features.dns.changes import (
    HostRecords,
    parse_change,
)
from meshnet.features.dns.server import zone as zones
from meshnet.features.dns.server.messages import Query, parse_query, relay_response
from support.line_counter import LineCounter
from support.names import build_entry, build_owner_record, build_response, build_zone

ENTRIES = (
    build_entry("Web www", "10.32.0.7", "fd00::7"),
    build_entry("db.eu.shop", "10.32.0.8"),
    build_entry("host-1 host-1.example.com", "10.32.0.1", kind="host"),
    build_entry("thief", "10.32.1.1"),
    build_entry("alias", "10.32.1.1", "10.32.0.7", "192.168.1.5", kind="added", must_be_held=False),
)
MANY = [f"10.32.0.{number}" for number in range(100, 200)]


@pytest.fixture
def zone():
    return build_zone(*ENTRIES)[0]


def resolve(zone, name, type_="A", over_tcp=False, **options):
    query = dns.message.make_query(name, type_, **options)
    wire = zone.answer(query.to_wire(), over_tcp)
    if isinstance(wire, Query):
        return None
    response = dns.message.from_wire(wire, one_rr_per_rrset=True)
    assert query.is_response(response)
    return response


def list_rdata(response):
    return [record.to_text() for each in response.answer for record in each]


def reverse(address):
    return dns.reversename.from_address(address)


@pytest.mark.parametrize(
    ("name", "type_", "expected"),
    [
        ("web.mesh.internal", "A", ["10.32.0.7"]),
        ("www.mesh.internal", "AAAA", ["fd00::7"]),
        ("web.mesh.internal", "ANY", ["10.32.0.7", "fd00::7"]),
        ("db.eu.shop.mesh.internal", "A", ["10.32.0.8"]),
        ("web", "A", ["10.32.0.7"]),
        ("localhost", "A", ["127.0.0.1"]),
        ("a.LocalHost", "AAAA", ["::1"]),
        ("mesh.internal", "NS", ["mesh.internal."]),
        ("mesh.internal", "SOA", ["mesh.internal. nobody.invalid. 1 3600 1200 604800 1"]),
        (reverse("fd00::7"), "PTR", ["Web.mesh.internal.", "www.mesh.internal."]),
        (reverse("10.32.0.7"), "PTR", [f"{n}.mesh.internal." for n in ("Web", "www", "alias")]),
        (reverse("10.32.1.1"), "PTR", ["alias.mesh.internal."]),
        (reverse("192.168.1.5"), "PTR", ["alias.mesh.internal."]),
    ],
)
def test_existing_records_are_answered_authoritatively(zone, name, type_, expected):
    response = resolve(zone, name, type_)
    assert (response.rcode(), list_rdata(response)) == (NOERROR, expected)
    assert dns.flags.to_text(response.flags) == "QR AA RD RA"
    assert {each.ttl for each in response.answer} == {1}


@pytest.mark.parametrize(
    ("name", "type_", "code", "apex"),
    [
        ("web.mesh.internal", "MX", NOERROR, "mesh.internal."),
        ("db.eu.shop.mesh.internal", "AAAA", NOERROR, "mesh.internal."),
        ("eu.shop.mesh.internal", "A", NOERROR, "mesh.internal."),
        ("mesh.internal", "A", NOERROR, "mesh.internal."),
        ("localhost", "MX", NOERROR, "localhost."),
        ("web.invalid", "A", NXDOMAIN, "invalid."),
        (reverse("10.32.0.7"), "A", NOERROR, "0.32.10.in-addr.arpa."),
        ("nobody.mesh.internal", "A", NXDOMAIN, "mesh.internal."),
        ("nobody.mesh.internal", "TXT", NXDOMAIN, "mesh.internal."),
        ("x.web.mesh.internal", "A", NXDOMAIN, "mesh.internal."),
        ("example.com.mesh.internal", "A", NXDOMAIN, "mesh.internal."),
        ("thief.mesh.internal", "A", NXDOMAIN, "mesh.internal."),
        (r"db\.eu.shop.mesh.internal", "A", NXDOMAIN, "mesh.internal."),
        (r"\000\255*.mesh.internal", "A", NXDOMAIN, "mesh.internal."),
        (reverse("10.32.1.9"), "PTR", NXDOMAIN, "1.32.10.in-addr.arpa."),
    ],
)
def test_negative_responses_carry_an_soa(zone, name, type_, code, apex):
    response = resolve(zone, name, type_)
    [soa] = response.authority
    assert (response.rcode(), response.answer, str(soa.name)) == (code, [], apex)
    assert (soa.ttl, soa[0].minimum) == (1, 1)


@pytest.mark.parametrize(
    "name",
    [
        *("example.com", ".", "internal", "nobody", "web.shop", "xmesh.internal"),
        *(r"x\004mesh.internal", reverse("10.32.2.0"), reverse("fd00::8"), "32.10.in-addr.arpa"),
        *("07.0.32.10.in-addr.arpa", "256.0.32.10.in-addr.arpa", "g." * 32 + "ip6.arpa"),
    ],
)
def test_names_outside_the_zone_are_forwarded(zone, name):
    assert resolve(zone, name, "PTR") is None


@pytest.mark.parametrize("type_", ["NS", "DS", "DNSKEY", "SOA", "MX", "ANY"])
def test_a_single_label_shadows_only_the_addresses_of_a_top_level_domain(zone, type_):
    assert resolve(zone, "web", type_) is None


def test_question_case_is_preserved_even_in_cached_responses(zone):
    for name in ("wEb.MESH.internal.", "WeB.mesh.INTERNAL.") * 2:
        response = resolve(zone, name)
        assert {str(each.name) for each in (*response.question, *response.answer)} == {name}


def test_names_merge_case_insensitively_and_round_robin_survives_changes():
    zone, _ = build_zone(
        build_entry("web", "10.32.0.1", "fd00::1"),
        build_entry("WEB", "10.32.0.2", "fd00::2"),
        build_entry("Web", "10.32.0.3", "10.32.0.1"),
    )
    firsts = Counter()
    for _ in range(12):
        firsts.update(
            list_rdata(resolve(zone, "web.mesh.internal", type_))[0] for type_ in ("A", "AAAA")
        )
        assert len(list_rdata(resolve(zone, "web"))) == 3
        zone.clear_cache()
    assert sorted(firsts.values()) == [4, 4, 4, 6, 6]


@pytest.mark.parametrize(
    ("options", "max_bytes", "count"),
    [
        ({}, 512, 29),
        ({"use_edns": 0, "payload": 100}, 512, 29),
        ({"use_edns": 0, "payload": 700}, 700, 40),
        ({"use_edns": 0, "payload": 4096}, 1232, 74),
    ],
)
def test_large_response_is_truncated_over_udp_and_complete_over_tcp(options, max_bytes, count):
    zone, _ = build_zone(build_entry("many", *MANY))
    wire = zone.answer(dns.message.make_query("many.mesh.internal", "A", **options).to_wire())
    response = dns.message.from_wire(wire)
    assert max_bytes - 16 < len(wire) <= max_bytes
    assert (len(list_rdata(response)), bool(response.flags & dns.flags.TC)) == (count, True)
    assert response.edns == options.get("use_edns", -1)
    complete = resolve(zone, "many.mesh.internal", over_tcp=True, **options)
    assert (sorted(list_rdata(complete)), complete.flags & dns.flags.TC) == (MANY, 0)


def test_tcp_response_is_limited_to_65535_bytes():
    addresses = (f"192.168.{n // 256}.{n % 256}" for n in range(5000))
    zone, _ = build_zone(*(build_entry("many", each) for each in addresses))
    wire = zone.answer(dns.message.make_query("many.mesh.internal", "A").to_wire(), True)
    assert 65535 - 16 < len(wire) <= 65535


@pytest.mark.slow
def test_removing_many_names_of_one_address_is_not_quadratic():
    with LineCounter() as adding:
        _, index = build_zone(*(build_entry(f"web-{n}", "10.32.0.7") for n in range(10_000)))
    with LineCounter() as removing:
        for last in range(10_000, 0, -50):
            index.apply(HostRecords("one", dict.fromkeys(map(str, range(last - 50, last)))))
    assert len(index) == 0
    assert removing.count < 2 * adding.count


def test_edns_version_and_flags_are_negotiated(zone):
    assert resolve(zone, "web", use_edns=1).rcode() == BADVERS
    response = resolve(zone, "web", want_dnssec=True, options=[dns.edns.GenericOption(65001, b"x")])
    assert (response.payload, response.ednsflags, response.options) == (1232, dns.flags.DO, ())


def test_names_are_served_only_if_host_is_reachable_and_owns_the_address():
    zone, index = build_zone(*ENTRIES)

    def after(*change):
        index.apply(parse_change(*change))
        zone.clear_cache()
        return [list_rdata(resolve(zone, f"{name}.mesh.internal")) for name in ("web", "thief")]

    assert after("reachable", []) == [[], []]
    assert after("reachable", ["one"]) == [["10.32.0.7"], []]
    assert after("owners", [build_owner_record("10.32.0.0", "10.32.0.7", "two")]) == [
        [],
        ["10.32.1.1"],
    ]
    assert after("listed", ["one", dict.fromkeys("01234")]) == [[], []]
    assert len(index) == 0
    assert resolve(zone, "shop.mesh.internal").rcode() == NXDOMAIN


def header(flags=0, questions=1, additions=0):
    return struct.pack(">HHHHHH", 7, flags, questions, 0, 0, additions)


WEB, OPT = b"\3web\0\0\1\0\1", b"\0\0\x29\2\0\0\0\0\0\0\0"


@pytest.mark.parametrize(
    ("message", "code"),
    [
        (b"\0" * 11, None),
        (header(0x8000) + WEB, None),
        (header(5 << 11) + WEB, NOTIMP),
        (header() + b"\3web\0\0\1\0\3", NOTIMP),
        (header() + b"\3web\0\0\xfc\0\1", NOTIMP),
        (header(questions=0), FORMERR),
        (header(questions=2) + WEB + WEB, FORMERR),
        (header() + WEB[:-1], FORMERR),
        (header() + b"\xc0\x0c\0\1\0\1", FORMERR),
        (header() + b"\1a" * 126 + b"\2ab\0\0\1\0\1", FORMERR),
        (header(additions=1) + WEB + OPT[:-1] + b"\5", FORMERR),
        (header(additions=2) + WEB + OPT + OPT, FORMERR),
    ],
)
def test_malformed_query_is_rejected_without_amplification(zone, message, code):
    wire = zone.answer(message)
    assert len(wire) <= len(message)
    assert (dns.message.from_wire(wire).rcode() if wire else None) == code


def test_maximum_length_name_is_accepted(zone):
    assert isinstance(zone.answer(header() + b"\1a" * 127 + b"\0\0\1\0\1"), Query)


def test_each_query_is_counted_once_by_type_and_result():
    counts = Counter()
    zone, _ = build_zone(*ENTRIES, build_entry("many", *MANY), counts=counts)
    for name, type_ in [
        ("web", "A"),
        ("web", "A"),
        ("web.mesh.internal", "NS"),
        ("many", "A"),
        ("a.b", "A"),
    ]:
        resolve(zone, name, type_)
    resolve(zone, "x.mesh.internal", "AAAA")
    assert dns.message.from_wire(zone.refuse(header() + WEB)).rcode() == REFUSED
    assert counts == {
        ("A", "found"): 2,
        ("other", "no_data"): 1,
        ("A", "truncated"): 1,
        ("AAAA", "no_name"): 1,
        ("A", "refused"): 1,
    }


def test_response_cache_is_bounded(zone, monkeypatch):
    monkeypatch.setattr(zones, "MAX_CACHE_BYTES", 5000)
    for number in range(200):
        zone.answer(header() + WEB + b"%500d" % number)
    assert 0 < sum(len(key) for view in zone._views.values() for key in view.responses) < 10_000


def test_only_matching_response_is_relayed_with_the_original_question():
    query = parse_query(dns.message.make_query("ExAmPlE.com", "HTTPS", id=1).to_wire())

    def relay(name="example.com", type_="HTTPS", id_=2):
        wire = build_response(dns.message.make_query(name, type_, id=id_)).to_wire()
        return relay_response(wire, b"\0\2", query)

    response = dns.message.from_wire(relay())
    assert (response.id, str(response.question[0].name)) == (1, "ExAmPlE.com.")
    # Type 97 is type 65 (HTTPS) if wrongly lower-cased as ASCII.
    assert [relay(id_=3), relay("example.org"), relay(type_="TYPE97")] == [None] * 3
    assert relay_response(b"\0\2" + query.message[2:], b"\0\2", query) is None
