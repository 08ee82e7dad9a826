"""EDNS in the DNS server's error responses, and the truncation of relayed responses."""

import dns.flags
import dns.message
import dns.opcode
import dns.rrset
import pytest
from dns.rcode import FORMERR, NOTIMP

from meshnet.features.dns.server.messages import parse_query, truncate_response
from support.names import build_zone

SOA = dns.rrset.from_text("web.", 1, "IN", "SOA", "a. b. 1 1 1 1 1")


def build_unsupported_queries(edns):
    def build(type_="A"):
        return dns.message.make_query("web", type_, use_edns=edns, want_dnssec=edns == 0)

    status, empty, double, answered, transfer = build(), build(), build(), build(), build("IXFR")
    status.set_opcode(dns.opcode.STATUS)
    empty.question.clear()
    double.question += build("AAAA").question
    answered.answer.append(SOA)
    transfer.authority.append(SOA)
    yield from ((each, NOTIMP) for each in (status, transfer, build("AXFR")))
    yield from ((each, FORMERR) for each in (empty, double, answered))


@pytest.mark.parametrize("edns", [-1, 0])
def test_error_response_has_an_opt_record_only_if_the_query_has_one(edns):
    for query, code in build_unsupported_queries(edns):
        wire = build_zone()[0].answer(query.to_wire())
        response = dns.message.from_wire(wire)
        assert (response.rcode(), response.edns) == (code, edns), query
        assert response.ednsflags == query.ednsflags
        assert len(wire) <= len(query.to_wire())


def test_invalid_opt_record_is_a_format_error_with_an_opt_record():
    wire = dns.message.make_query("web", "A", use_edns=0).to_wire()
    opt = wire[-11:]
    twice, named = wire[:11] + b"\2" + wire[12:] + opt, wire[:-11] + b"\1a" + opt
    for invalid in (twice, named, wire[:-1] + b"\5"):
        response = dns.message.from_wire(build_zone()[0].answer(invalid))
        assert (response.rcode(), response.edns) == (FORMERR, 0)


def relay(payload, *, answers=0, additionals=0):
    query = dns.message.make_query("example.com", "A", use_edns=0 if payload else -1)
    if payload:
        query.use_edns(payload=payload)
    response = dns.message.make_response(query)
    for section, count in ((response.answer, answers), (response.additional, additionals)):
        if addresses := [f"198.51.100.{number}" for number in range(count)]:
            section.append(dns.rrset.from_text("example.com.", 60, "IN", "A", *addresses))
    wire = truncate_response(response.to_wire(max_size=65535), parse_query(query.to_wire()))
    return dns.message.from_wire(wire), len(wire)


@pytest.mark.parametrize(("payload", "max_bytes"), [(0, 512), (100, 512), (700, 700), (1400, 1400)])
def test_oversized_response_keeps_the_whole_records_that_fit(payload, max_bytes):
    response, size = relay(payload, answers=150)
    assert max_bytes - 16 < size <= max_bytes
    assert response.flags & dns.flags.TC
    assert response.edns == (0 if payload else -1)


def test_response_is_not_marked_as_truncated_if_only_additional_records_are_omitted():
    for payload, additionals in ((0, 0), (4096, 1)):
        response, _ = relay(payload, answers=2, additionals=150)
        assert not response.flags & dns.flags.TC
        assert (len(response.answer[0]), len(response.additional)) == (2, additionals)


def test_oversized_malformed_response_is_reduced_to_its_question():
    query = dns.message.make_query("example.com", "A")
    wire = query.to_wire()
    garbage = wire[:2] + b"\x81\x80\0\1\0\5\0\0\0\0" + wire[12:] + b"\x3f" * 1000
    response = dns.message.from_wire(truncate_response(garbage, parse_query(wire)))
    assert (response.question, response.answer) == (query.question, [])
    assert response.flags & dns.flags.TC
