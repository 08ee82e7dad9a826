"""Which addresses of an upstream response the DNS server reports, and which responses wait."""

import asyncio
import functools
import threading
from ipaddress import ip_address

import dns.message
import dns.rcode
import dns.rrset

from meshnet.errors import ApiError
from meshnet.features.dns.server.addresses import MAX_ADDRESSES, read_addresses
from meshnet.features.dns.server.listener import Forwarded
from meshnet.features.dns.server.reporter import LookupReporter
from support.polling import until


def build_response(name, *answers, additional=(), rcode=dns.rcode.NOERROR):
    response = dns.message.make_response(dns.message.make_query(name, "A"))
    response.set_rcode(rcode)
    for section, rows in ((response.answer, answers), (response.additional, additional)):
        for owner, class_, type_, data in (row.split(None, 3) for row in rows):
            section.append(dns.rrset.from_text(owner, 60, class_, type_, data))
    return response.to_wire()


def read(response):
    return [str(ip_address(each)) for each in read_addresses(response)[0]]


def test_only_the_answers_on_the_chain_of_the_question_count():
    response = build_response(
        "A.example",
        "c.example. IN A 192.0.2.1",
        "B.Example. IN CNAME c.example.",
        "a.example. IN CNAME b.example.",
        "c.example. IN CNAME a.example.",
        "c.example. IN AAAA ::ffff:192.0.2.2",
        "c.example. IN TXT abc",
        r"c.example. HS A \# 4 c0000203",
        "d.example. IN CNAME a.example.",
        "d.example. IN A 192.0.2.4",
        additional=["c.example. IN A 192.0.2.5"],
    )
    assert (read(response), read_addresses(response)[1]) == (["192.0.2.1", "192.0.2.2"], 60)


def test_errors_truncation_and_excess_are_bounded():
    rows = [f"a.example. IN A 192.0.2.{number}" for number in range(200)]
    assert read(build_response("a.example", *rows[:1], rcode=dns.rcode.NXDOMAIN)) == []
    assert read(build_response("a.example", *rows[:2])[:-1]) == ["192.0.2.0"]
    assert len(read(build_response("a.example", *rows))) == MAX_ADDRESSES
    looping = build_response("a.example", rows[0]).replace(b"\xc0\x0c", b"\xc0\x1b")
    assert read(looping) == []


def run_async(test):
    return functools.wraps(test)(lambda: asyncio.run(test()))


class ScriptedNode:
    """Records the reported names, and responds to an awaited report only when it ``may_commit``."""

    def __init__(self):
        self.names, self.may_commit, self.is_down = [], threading.Event(), False
        self.failures = 0
        self.reporter = LookupReporter(self._post)
        self.reporter.configure(1, ["*.pay.example"], [])

    def _post(self, body):
        if self.is_down:
            self.failures += len(body["lookups"])
            raise ApiError("no node", "no_node")
        self.names += (each["name"] for each in body["lookups"])
        assert not body.get("is_awaited") or self.may_commit.wait(10)

    def report(self, name, timeout_s=10, is_forwarded=False):
        response = build_response(name, f"{name}. IN A 192.0.2.1")
        forwarded = Forwarded("10.32.0.2", response, is_forwarded, 0.0)
        return asyncio.create_task(self.reporter.report(forwarded, timeout_s))


@run_async
async def test_only_a_name_in_a_rule_waits_and_at_most_for_its_timeout():
    node = ScriptedNode()
    first, second = node.report("API.pay.example"), node.report("api.pay.example")
    await until(lambda: node.names)
    for name in ("pay.example", r"api\.pay.example", r"a.api\.pay.example"):
        await node.report(name)
    await node.report("api.pay.example", timeout_s=0.01)
    await until(lambda: "pay.example" in node.names)
    assert (first.done(), second.done()) == (False, False)
    node.may_commit.set()
    await asyncio.gather(first, second)
    await node.report("api.pay.example")
    assert node.names == ["api.pay.example", "pay.example"]


@run_async
async def test_look_up_is_reported_again_after_a_failure_or_a_change():
    node = ScriptedNode()
    node.may_commit.set()
    node.is_down = True
    unadmitted = node.report("api.pay.example")
    await until(lambda: node.failures)
    assert not unadmitted.done()
    node.is_down = False
    await unadmitted
    await node.report("api.pay.example", is_forwarded=True)
    node.reporter.configure(2, ["api.pay.example"], [])
    await node.report("api.pay.example")
    assert node.names == ["api.pay.example"] * 3
