"""The DNS server reports a look-up once if all forms of its name fail, and otherwise never."""

import itertools

import dns.message
import dns.rcode
import dns.rrset
import pytest

from meshnet._util.hostnames import split_labels
from meshnet.features.dns.server import lookups
from meshnet.features.dns.server.lookups import LookupTracker

CLIENT = "10.32.0.7"
_IDS = itertools.count()
_DATA = {"A": "192.0.2.1", "AAAA": "2001:db8::1", "SRV": "0 1 80 web."}


@pytest.fixture
def tracker():
    created = LookupTracker()
    created.domains = [split_labels("mesh.internal"), split_labels("corp.example")]
    return created


def build_response(name, result, type_="A"):
    """Build a response. ``@`` in the name stands for the mesh's domain."""
    query = dns.message.make_query(name.replace("@", "mesh.internal"), type_, id=next(_IDS) % 65536)
    response = dns.message.make_response(query)
    if result == "ok":
        record = dns.rrset.from_text(query.question[0].name, 1, "IN", type_, _DATA[type_])
        response.answer.append(record)
    elif result != "NODATA":
        response.set_rcode(dns.rcode.from_text(result))
    return response.to_wire()


def observe(tracker, script, client=CLIENT):
    """Pass each ``NAME[=RESULT][/TYPE]`` to the tracker; by default NXDOMAIN, for A and AAAA."""
    for step in script.split():
        step, _, type_ = step.partition("/")
        name, _, result = step.partition("=")
        for each in [type_] if type_ else ["A", "AAAA"]:
            tracker.observe(client, build_response(name, result or "NXDOMAIN", each))


def drain(tracker):
    return [each[1:] for _ in range(2) for each in tracker.collect()]


@pytest.mark.parametrize(
    "script",
    [
        "example.org.@ example.org.corp.example example.org=ok",
        "db.shop.@.@ DB.shop.@=ok",
        "a.b.shop a.b.shop.@=ok",
        "wiki.@ wiki.unknown.example=ok",
        "wiki.unknown.example wiki.@=ok",
        "wiki=SERVFAIL wiki.corp.example wiki.other.example=ok",
        "old.@=ok/A old.@=NODATA/AAAA",
        "old.@=ok/A old.@=NODATA/AAAA old.corp.example/AAAA",
        "six.@=ok/AAAA six.@=NODATA/A",
        "six.@=NODATA/A six.@=ok/AAAA",
        "9.0.32.10.in-addr.arpa/PTR web.@/TXT example.org/HTTPS",
        "_grpclb._tcp.web.@/SRV",
        "_http._tcp.example.org/SRV _http._tcp.example.org.@/SRV",
    ],
)
def test_misses_that_do_not_fail_the_application_are_not_reported(tracker, script):
    observe(tracker, script)
    assert drain(tracker) == []


@pytest.mark.parametrize(
    ("script", "name", "code"),
    [
        ("cahce.@ cahce.corp.example cahce", "cahce", "NXDOMAIN"),
        ("cahce.@ cahce.corp.example", "cahce", "NXDOMAIN"),
        ("Cahce.@/A", "cahce.mesh.internal", "NXDOMAIN"),
        ("db.shop.@ db.shop.@.@ db.blog.@=ok", "db.shop.mesh.internal", "NXDOMAIN"),
        ("db=SERVFAIL db.@", "db", "NXDOMAIN"),
        ("app.@ app=NODATA", "app", "NXDOMAIN"),
        ("x.org.@ x.org=SERVFAIL x.org=SERVFAIL", "x.org", "SERVFAIL"),
        ("x.org=SERVFAIL x.org=SERVFAIL x.org.@", "x.org", "SERVFAIL"),
        ("api.exmaple.org api.example.org=ok", "api.exmaple.org", "NXDOMAIN"),
        ("x.org=REFUSED", "x.org", "REFUSED"),
        ("shop.@=NODATA", "shop.mesh.internal", "NODATA"),
        ("_80._tcp.web.@/SRV", "_80._tcp.web.mesh.internal", "NXDOMAIN"),
        (r"a\027\.\255.org", r"a\027\046\255.org", "NXDOMAIN"),
    ],
)
def test_a_look_up_whose_forms_all_fail_is_reported_once(tracker, script, name, code):
    observe(tracker, script)
    assert drain(tracker) == [(name, code, 1)]
    assert drain(tracker) == []


@pytest.mark.parametrize("script", ["db.shop.@ db.shop.@.@", "db.shop.@.corp.example db.shop.@"])
def test_a_qualified_name_that_the_mesh_lacks_is_reported_without_waiting(tracker, script):
    observe(tracker, script)
    assert [each[1:] for each in tracker.collect()] == [("db.shop.mesh.internal", "NXDOMAIN", 1)]
    assert drain(tracker) == []


@pytest.mark.parametrize("script", ["wiki.@ wiki", "x.org.@ x.org", "db.shop.@.@"])
def test_a_look_up_with_further_possible_forms_is_not_reported_early(tracker, script):
    observe(tracker, script)
    assert tracker.collect() == []


def test_the_success_of_another_client_does_not_hide_a_failure(tracker):
    observe(tracker, "db.@")
    observe(tracker, "db.@=ok", "10.32.0.8")
    assert drain(tracker) == [("db.mesh.internal", "NXDOMAIN", 1)]


def test_a_client_that_retries_continuously_is_reported_meanwhile_and_counted_exactly(tracker):
    counts = []
    for _ in range(30):
        observe(tracker, "db.@ db db.@ db")
        counts.append(sum(each.attempts for each in tracker.collect()))
    assert all(counts[2:])
    assert sum(counts) + sum(count for _, _, count in drain(tracker)) == 60


@pytest.mark.parametrize(
    ("result", "expected"), [("ok", []), ("SERVFAIL", [("x.org", "SERVFAIL", 1)])]
)
def test_a_look_up_waits_for_a_slow_upstream_server(tracker, result, expected):
    observe(tracker, "x.org.@")
    tracker.hold(CLIENT, response := build_response("x.org", result))
    assert [tracker.collect() for _ in range(8)] == [[]] * 8
    tracker.observe(CLIENT, response)
    tracker.release(CLIENT, response)
    assert drain(tracker) == expected


def test_a_container_is_identified_even_if_it_exits_after_its_query():
    addresses = {"172.18.0.2": CLIENT}
    tracker = LookupTracker(lambda source: addresses.get(source, ""))
    observe(tracker, "db", "172.18.0.2")
    addresses.clear()
    assert [each.client for _ in range(2) for each in tracker.collect()] == [CLIENT]


def test_a_flood_is_bounded_and_hides_no_other_client(tracker):
    flood = [build_response(f"n{number}.@", "NXDOMAIN") for number in range(200)]
    for response in flood * 10:
        tracker.observe("10.32.0.8", response)
    observe(tracker, "db.@")
    failures = drain(tracker)
    assert len(failures) == lookups.MAX_LOOKUPS_PER_CLIENT + 1
    assert ("db.mesh.internal", "NXDOMAIN", 1) in failures
    for number in range(2000):
        tracker.observe(f"10.33.{number // 256}.{number % 256}", flood[0])
    assert len(drain(tracker)) == lookups.MAX_LOOKUPS


def test_truncated_messages_are_ignored(tracker):
    response = build_response("db.@", "NXDOMAIN")
    for size in range(len(response)):
        tracker.observe(CLIENT, response[:size])
    assert drain(tracker) == []
