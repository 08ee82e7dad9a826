"""Benchmarks DNS: zone lookups, query throughput against dnsmasq, and record propagation time."""

import contextlib
import functools
import os
import random
import re
import signal
import statistics
import time
from ipaddress import ip_address

import dns.message
import pytest

from meshnet.cli.lab.hosts import terminate
from meshnet.features.dns.changes import (
    HostRecords,
)
from netns.fixtures import naming
from netns.fixtures.attaching import AUTO, Host, Site
from netns.fixtures.naming import Container
from netns.fixtures.tools import find_skip_reason, udp_socket, wait_until
from support.names import build_entry, build_zone
from targets import check_target

_SKIP_REASON = find_skip_reason() or naming.find_skip_reason("dnsperf")
needs_lab = pytest.mark.skipif(bool(_SKIP_REASON), reason=f"not on this machine: {_SKIP_REASON}")

HOSTS = 10
ROUNDS = 5
NAMES = 1000
FIRST_ADDRESS = ip_address("172.20.0.1")


@pytest.mark.parametrize("count", [100, 100_000])
def test_uncached_lookup(benchmark, count):
    """Each round queries a random sample of 100 names from the zone."""
    zone, _ = build_zone(*(build_entry(f"web-{n}", str(FIRST_ADDRESS + n)) for n in range(count)))
    numbers, packed = random.Random(1), {}

    def build_queries():
        zone.clear_cache()
        for number in (sample := numbers.sample(range(count), 100)):
            name = f"web-{number}.mesh.internal"
            packed[number] = packed.get(number) or dns.message.make_query(name, "A").to_wire()
        return ([packed[number] for number in sample],), {}

    def look_up(sample):
        assert all(zone.answer(query)[7] == 1 for query in sample)

    benchmark.pedantic(look_up, setup=build_queries, rounds=300)


def test_removing_many_names_of_one_address_against_adding_them():
    """The unit test counts lines, which omit quadratic work inside a built-in function."""
    started_at = time.thread_time()
    _, index = build_zone(*(build_entry(f"web-{number}", "10.32.0.7") for number in range(10_000)))
    added_at = time.thread_time()
    for last in range(10_000, 0, -50):
        index.apply(HostRecords("one", dict.fromkeys(map(str, range(last - 50, last)))))
    ratio = (time.thread_time() - added_at) / (added_at - started_at)
    check_target("removing 10,000 names of one address, relative to adding them", ratio, 8)


@pytest.mark.long
@pytest.mark.parametrize("count", [100, 100_000])
@pytest.mark.parametrize("name", ["db", "db.shop-{}"], ids=["short", "qualified"])
def test_uncached_scoped_lookup(benchmark, name, count):
    """Each of ``count`` projects has a `db`. Each round queries it from 100 random projects."""
    addresses = [str(FIRST_ADDRESS + number) for number in range(count)]
    zone, _ = build_zone(
        *(
            build_entry("db", address, project=f"shop-{n}", network="mesh", hostname=f"{n:012x}")
            for n, address in enumerate(addresses)
        )
    )
    numbers = random.Random(1)

    def build_queries():
        zone.clear_cache()
        sample = numbers.sample(range(count), 100)
        queries = (dns.message.make_query(f"{name.format(n)}.mesh.internal", "A") for n in sample)
        return ([(q.to_wire(), addresses[n]) for q, n in zip(queries, sample, strict=True)],), {}

    def look_up(sample):
        assert all(zone.answer(query, False, client)[7] == 1 for query, client in sample)

    benchmark.pedantic(look_up, setup=build_queries, rounds=200, warmup_rounds=1)


def measure_query_rate(host, server, port, query_file, seconds=2):
    """Run dnsperf pinned to the first core, and return the queries per second."""
    command = ["taskset", "-c", "0", "dnsperf", "-s", server, "-p", port, "-d", query_file]
    output = host.namespace.run(*map(str, command), "-l", str(seconds), "-q", "50").stdout
    assert re.search(r"NOERROR \d+ \(100.00%\)", output), output
    return float(re.search(r"Queries per second: +([\d.]+)", output)[1])


def start_hosts_with_names(site):
    """Start two hosts, add the names on the second, and pin the first's DNS server to the second
    core."""
    one, other = site.pair()
    for number in range(NAMES):
        other.call_api(
            "POST", "dns/add", name=f"web-{number}", targets=[str(FIRST_ADDRESS + number)]
        )
    wait_until(lambda: resolves(one, f"web-{NAMES - 1}"), 10, "the last name to resolve")
    os.sched_setaffinity(one.report()["dns"]["pid"], {1})
    (query_file := site.directory / "questions").write_text(
        "".join(f"web-{number}.mesh.internal A\n" for number in range(NAMES))
    )
    return one, other, query_file


@pytest.mark.long
@needs_lab
def test_query_rate_relative_to_dnsmasq(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("n")) as site:
        one, _, query_file = start_hosts_with_names(site)
        (hosts := site.directory / "hosts").write_text(
            "".join(
                f"{FIRST_ADDRESS + number} web-{number}.mesh.internal\n" for number in range(NAMES)
            )
        )
        options = ["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "-z"]
        options += ["-p", "5353", "-a", one.address(), "-H", str(hosts)]
        site.callback(terminate, [one.namespace.start("taskset", "-c", "1", "dnsmasq", *options)])
        wait_until(lambda: ":5353 " in one.namespace.run("ss", "-Hltn").stdout, 10, "dnsmasq")
        # Randomise the case, as some resolvers do (DNS 0x20), so that nearly every query misses the
        # cache.
        rng, varied = random.Random(1), site.directory / "varied"
        text = query_file.read_text().replace(" A", "") * 100
        varied.write_text("".join(rng.choice((c, c.upper())) for c in text).replace("\n", " A\n"))
        for label, file in (("cached", query_file), ("uncached", varied)):
            rounds = [
                [measure_query_rate(one, one.address(), port, file) for port in (53, 5353)]
                for _ in range(ROUNDS)
            ]
            ours, theirs = map(statistics.median, zip(*rounds, strict=True))
            ratio = statistics.median(ours / theirs for ours, theirs in rounds)
            print(f"\n{label}: {ours:.0f} queries/s, dnsmasq {theirs:.0f}, ratio {ratio:.2f}")


@pytest.mark.long
@needs_lab
def test_overlay_rtt_during_query_flood(tmp_path_factory):
    def measure_rtt_ms():
        output = one.namespace.run("ping", "-n", "-c", "400", "-i", "0.005", other.address()).stdout
        times = sorted(map(float, re.findall(r"time=([\d.]+)", output)))
        assert len(times) == 400
        return times[200], times[396]

    def measure_under_load(*command):
        load = one.namespace.start(*command)
        try:
            return measure_rtt_ms()
        finally:
            terminate([load])

    with Site(tmp_path_factory.mktemp("n")) as site:
        one, other, query_file = start_hosts_with_names(site)
        os.sched_setaffinity(one.report()["dns"]["pid"], os.sched_getaffinity(0))
        flood = ("dnsperf", "-s", one.address(), "-d", str(query_file), "-l", "10")
        busy = ("sh", "-c", "while :; do :; done")  # Control: dnsperf also occupies a core.
        rounds = [
            (*measure_rtt_ms(), *measure_under_load(*busy), *measure_under_load(*flood))
            for _ in range(ROUNDS)
        ]
    medians = map(statistics.median, zip(*rounds, strict=True))
    shown = "idle {} and {}, with a busy core {} and {}, in a flood {} and {}".format(*medians)
    print(f"\nping RTT in ms, p50 and p99: {shown}")


def resolves(host, name):
    """Return True if the host resolves ``name``, and False if not or if its DNS server is not
    up."""
    with udp_socket(host.namespace) as udp, contextlib.suppress(ConnectionRefusedError):
        udp.settimeout(10)
        udp.connect((_get_address(host), 53))
        udp.send(dns.message.make_query(f"{name}.mesh.internal", "A").to_wire())
        return bool(dns.message.from_wire(udp.recv(512)).answer)
    return False


_get_address = functools.cache(Host.address)


def seconds_until(hosts, name, should_resolve, event):
    """Trigger ``event``, and time until ``name`` resolves on all hosts, or on none, as expected."""
    started = time.monotonic()
    event()
    for host in hosts:
        wait_until(lambda host=host: resolves(host, name) == should_resolve, 60, "all hosts")
    return time.monotonic() - started


def run_round(directory, idle_s):
    with Site(directory, HOSTS) as site:
        hosts = [site.host(n, *AUTO, target=1 if n > 1 else None) for n in range(1, HOSTS + 1)]
        for number in range(1, HOSTS + 1):
            seconds_until(hosts, f"host-{number}", True, lambda: None)
        web, (*others, powered_off, killed) = Container(site), hosts

        def lose_power():
            powered_off.process.send_signal(signal.SIGSTOP)
            powered_off.namespace.ip("link set eth0 down")

        times = [
            seconds_until(hosts, "web", True, lambda: web.attach(hosts[1], "web")),
            seconds_until(hosts, "web", False, web.stop),
            seconds_until([*others, powered_off], f"host-{HOSTS}", False, killed.kill),
        ]
        time.sleep(idle_s)  # Failure detection is slowest on idle hosts.
        return [*times, seconds_until(others, f"host-{HOSTS - 1}", False, lose_power)]


@pytest.mark.long
@needs_lab
@pytest.mark.timeout(600)
def test_record_propagation_among_ten_hosts(tmp_path_factory):
    rounds = [run_round(tmp_path_factory.mktemp("n"), 11 + 2 * number) for number in range(ROUNDS)]
    labels = ("container attached", "container exited", "node killed", "host powered off")
    for label, times in zip(labels, zip(*rounds, strict=True), strict=True):
        print(f"\n{label}: {statistics.median(times):.2f} s, max {max(times):.2f}")
