"""Benchmarks services: loading and changing the rules, request rates, and propagation.

Run with `pytest -s` after `tools/engines.sh bench`. Each figure is the median of at least five
rounds, and is printed before its limit is checked. node/test_time_limits.py has the failover times.
"""

import contextlib
import re
import shutil
import statistics
import time
from collections import defaultdict
from ipaddress import ip_address, ip_interface

import pytest

from meshnet.cli.lab.hosts import terminate
from meshnet.features.endpoints import Entry, Membership, Slot
from meshnet.features.services import model, syntax
from meshnet.features.services.balancer.compiler import Compiler
from meshnet.features.services.directory import Directory
from meshnet.ids import PeerName
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.incremental.writer import ModelWriter
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.firewalls import set_br_netfilter
from netns.fixtures.policies import attach_labelled, start_hosts
from netns.fixtures.probes import TIMEOUT_S
from netns.fixtures.tools import find_skip_reason, in_namespace, list_listening_sockets, wait_until
from policy.test_enforcement import report_ms

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}"
    ),
    pytest.mark.timeout(600),
]

ROUNDS = 5
SERVICES, BACKENDS, MAX_LOAD_S, MAX_CHANGE_S = 1000, 10_000, 1.0, 0.010
HOSTS, MAX_PROPAGATION_S = 10, 1.0
MIN_RATE_RATIO, LOAD_S = 0.85, 1
PEERS = [PeerName(bytes((number,)) * 16) for number in range(1, 101)]
OWN_ADDRESSES = ip_interface("10.32.0.1/12"), ip_interface("fd00::1/64")

_DEFAULTS = """
global
  nbthread 1
  maxconn 256
defaults
  timeout connect 5s
  timeout client 30s
  timeout server 30s
"""
SERVER = """
frontend server
  mode http
  bind :8080
  http-request return status 200 content-type text/plain string ok
"""
PROXY = """
listen proxy
  mode tcp
  bind :8080
  server backend {address}:8080
"""
REQUEST_KINDS = {"keep-alive": (), "one connection each": ("--header", "Connection: close")}


@pytest.fixture
def site(tmp_path_factory, request):
    with Site(tmp_path_factory.mktemp("s"), hosts=getattr(request, "param", 2)) as new_site:
        yield new_site


def list_addresses(number):
    return tuple(each.ip + 1 + number for each in OWN_ADDRESSES)


def put_backend(directory, number, state=model.READY):
    """Add or change a dual-stack backend, and return the ids of the affected services."""
    membership = Membership(model.ServiceId(f"s{number % SERVICES}").key, state)
    entry = Entry(f"port/{number}", addresses=list_addresses(number), memberships=(membership,))
    return directory.put_endpoint(Slot(PEERS[number // SERVICES], number.to_bytes(4)), entry)


def build_directory():
    directory, definition = Directory(), syntax.build_definition("80:8080")
    directory.set_reachability(PEERS, ())
    for number in range(SERVICES):
        id_, (vip, twin) = model.ServiceId(f"s{number}"), list_addresses(BACKENDS + number)
        directory.put_service(id_, model.Service(id_, definition, (vip,), (twin,)))
    for number in range(BACKENDS):
        put_backend(directory, number)
    return directory


def measure_rules():
    """Return the times from a directory, and from a changed record, until the kernel has them."""
    directory = build_directory()
    compiler = Compiler(directory, PEERS[0], "meshbr0")
    compiler.set_addresses(OWN_ADDRESSES)
    with contextlib.closing(ModelWriter([compiler.table])) as writer:

        def time_update(update):
            started_at = time.monotonic()
            for id_ in update():
                compiler.compile(id_, started_at)
            writer.write()
            elapsed_s = time.monotonic() - started_at
            assert not writer.errors
            assert not writer.check()
            return elapsed_s

        def load():
            writer.write()  # As the balancer does, it creates the table before it fills it.
            return directory.services

        load_s = time_update(load)
        leave_s = time_update(lambda: put_backend(directory, 0, model.DRAINING))
        assert len(nftables.read_elements(compiler.table.id, "backends6")) == BACKENDS - 1
        join_s = time_update(lambda: put_backend(directory, 0))
    compiler = Compiler(directory, PEERS[0], "meshbr0")
    compiler.set_addresses(OWN_ADDRESSES)
    with contextlib.closing(ModelWriter([compiler.table])) as writer:
        replace_s = time_update(lambda: directory.services)
    nftables.remove_table(compiler.table.id)
    return load_s, leave_s, join_s, replace_s


def test_1000_services_load_within_a_second_and_a_backend_changes_within_10_ms(site):
    rounds = [in_namespace(site.underlay.hosts[0], measure_rules) for _ in range(ROUNDS)]
    labels = "load 1,000 services", "a backend leaves", "a backend joins", "replace the table"
    # An earlier run's table keeps balancing while it is replaced.
    load_s, *changes_s, _ = map(report_ms, labels, zip(*rounds, strict=True))
    assert load_s <= MAX_LOAD_S
    assert max(changes_s) <= MAX_CHANGE_S


def start_haproxy(site, box, config):
    (path := site.directory / f"haproxy-{box.pid}.cfg").write_text(_DEFAULTS + config)
    site.callback(terminate, [box.start("haproxy", "-db", "-f", str(path))])
    wait_until(lambda: ":8080" in list_listening_sockets(box), TIMEOUT_S, "HAProxy")


def measure_rate(client, address, options):
    """Return the number of HTTP requests per second that ``address`` serves."""
    command = "wrk", "--threads=1", "--connections=16", f"--duration={LOAD_S}s", *options
    output = client.run(*command, f"http://{address}:8080/").stdout
    assert "Socket errors" not in output, output
    assert "Non-2xx" not in output, output
    return float(re.search(r"Requests/sec: +([0-9.]+)", output)[1])


def has_rules(host):
    return "meshnet_services" in host.namespace.run("nft", "list", "tables").stdout


@pytest.mark.parametrize("path", ["local", "vxlan", "user"])
def test_a_vip_serves_most_of_the_direct_request_rate(site, path):
    """The baseline has no service and no br_netfilter. The proxy runs beside the client."""
    if not (shutil.which("haproxy") and shutil.which("wrk")):
        pytest.skip("not on this machine: haproxy or wrk; run tools/engines.sh bench")
    for namespace in site.underlay.hosts:  # As the systemd unit leaves it.
        set_br_netfilter(namespace, False)
    hosts = start_hosts(site, "user" if path == "local" else path)
    server = attach_labelled(hosts[0], site.box(), name="web")
    client_host = hosts[path != "local"]
    proxy = attach_labelled(client_host, site.box())
    start_haproxy(site, server, SERVER)
    start_haproxy(site, proxy, PROXY.format(address=server.address))
    rates = defaultdict(list)

    def measure(label, address):
        # A client's TCP timestamps have an offset for each destination. After DNAT, the backend
        # would reject (PAWS) each SYN that meets a TIME-WAIT socket of an earlier measurement.
        client = attach_labelled(client_host, site.box())
        wait_until(lambda: serves(client, address), TIMEOUT_S, label)
        for kind, options in REQUEST_KINDS.items():
            rates[kind, label].append(measure_rate(client, address, options))

    def serves(client, address):
        return client.run("bash", "-c", f": </dev/tcp/{address}/8080").returncode == 0

    for _ in range(ROUNDS):
        wait_until(lambda: not any(map(has_rules, hosts)), TIMEOUT_S, "no host has the rules")
        measure("HAProxy", proxy.address)
        measure("direct", server.address)
        output = hosts[0].run_cli("service", "create", "web", "--port=8080").stdout
        measure("VIP", ip_address(re.search(r"\d+(\.\d+){3}", output)[0]))
        measure("direct, while the service exists", server.address)
        hosts[0].call_api("POST", "services/remove", names=["web"])
    ratios = {}
    for (kind, label), own in rates.items():
        pairs = zip(own, rates[kind, "direct"], strict=True)
        ratios[kind, label] = ratio = statistics.median(rate / direct for rate, direct in pairs)
        print(f"\n{path}, {kind}, {label}: {statistics.median(own):.0f}/s, {ratio:.2f}", end="")
    assert min(ratios[kind, "VIP"] for kind in REQUEST_KINDS) >= MIN_RATE_RATIO


@pytest.mark.parametrize("site", [HOSTS], indirect=True)
def test_a_change_is_in_force_on_ten_hosts_within_a_second(site):
    """A drain returns once all hosts have confirmed that their kernels have it."""
    hosts = [site.host(n, *AUTO, target=1 if n > 1 else None) for n in range(1, HOSTS + 1)]
    first, times_s = hosts[0], []
    attach_labelled(first, site.box(), name="web")
    first.call_api("POST", "services/create", name="web", ports=["80"])

    def is_ready(host):
        return host.report()["services"].get("ready") == {"//web": 1}

    for _ in range(ROUNDS):
        wait_until(lambda: all(map(is_ready, hosts)), TIMEOUT_S, "all hosts know the backend")
        started_at = time.monotonic()
        first.call_api("POST", "services/drain", container="web", force=True)
        times_s.append(time.monotonic() - started_at)
        assert not any(map(is_ready, hosts))
        first.call_api("POST", "services/drain", container="web", undo=True)
    assert report_ms("a drain, 10 hosts", times_s) <= MAX_PROPAGATION_S
