"""Benchmarks what 1,000 DNS names in policy rules cost the DNS server's clients."""

import statistics
import time

import dns.message
import pytest

from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.outside import PORT, UPSTREAM, Outside, connects
from netns.fixtures.policies import attach_labelled, post_policy
from netns.fixtures.tools import udp_socket
from services.test_dns import measure_query_rate, needs_lab, start_hosts_with_names
from targets import check_target

pytestmark = [pytest.mark.long, needs_lab]

NAMES = [f"api-{number}.example" for number in range(1000)]
# A policy's record has room for about 300 rules.
POLICIES = 4
ROUNDS = 9


def build_policies(names):
    """Return policies that isolate the container `api`, and allow it ``names``."""
    rules = [f'{{ to = "{name}", ports = [{PORT}] }}' for name in names]
    parts = (", ".join(rules[number::POLICIES]) for number in range(POLICIES))
    return "".join(f'[p{n}]\nselect = "name=api"\nconnect = [{p}]\n' for n, p in enumerate(parts))


def test_cached_query_rate_with_names_in_rules(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("n")) as site:
        host, _, query_file = start_hosts_with_names(site)
        attach_labelled(host, site.box(), name="api")

        def measure(names):
            assert post_policy(host, build_policies(names))["is_in_force"]
            return measure_query_rate(host, host.address(), 53, query_file)

        rounds = [(measure([]), measure(NAMES)) for _ in range(ROUNDS)]
    without, with_names = map(statistics.median, zip(*rounds, strict=True))
    print(f"\ncached queries/s: {without:.0f} without names, {with_names:.0f} with them")
    ratio = statistics.median(after / before for before, after in rounds)
    check_target("cached queries with 1,000 names, relative to none", ratio, 0.95, is_minimum=True)


def test_first_look_up_of_an_allowed_name(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("n")) as site:
        outside = Outside(site)
        outside.route(site.underlay.hosts[0])
        host = site.host(1, *AUTO, "--dns-upstream", UPSTREAM)
        api = attach_labelled(host, site.box(), name="api")
        client = site.enter_context(udp_socket(api))
        client.connect((host.address(), 53))
        client.settimeout(10)

        def measure_ms(names):
            times = []
            for number, name in enumerate(names):
                outside.publish(name, f"198.51.100.{number}")
                query, started = dns.message.make_query(name, "A").to_wire(), time.perf_counter()
                client.send(query)
                response = client.recv(512)
                times.append((time.perf_counter() - started) * 1000)
                assert dns.message.from_wire(response).answer
            return statistics.median(times), statistics.quantiles(times, n=100)[98]

        post_policy(host, build_policies([]))
        before = measure_ms([f"before-{name}" for name in NAMES[::5]])
        assert post_policy(host, build_policies(NAMES))["is_in_force"]
        other = measure_ms([f"other-{name}" for name in NAMES[::5]])
        assert not connects(api, "198.51.100.199")
        allowed = measure_ms(NAMES[::5])
        assert connects(api, "198.51.100.199")
    for label, times in {"no rules": before, "other names": other, "allowed": allowed}.items():
        print("\nfirst look-up, {}: p50 {:.2f} ms, p99 {:.2f} ms".format(label, *times))
    check_target("added to an allowed name's first look-up, p50 ms", allowed[0] - before[0], 20)
    check_target("added to an allowed name's first look-up, p99 ms", allowed[1] - before[1], 20)
