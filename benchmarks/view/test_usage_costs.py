"""Measures the whole CPU cost of the live view on a host with 100 containers.

Run with `pytest -s`, as root. Three equal hosts run at the same time, each in a mesh of its own:
one without the view, one unwatched, and one that serves an open page.
"""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshnet.cli.lab.hosts import terminate
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.cgroups import Cgroup
from netns.fixtures.policies import attach_labelled
from netns.fixtures.tools import find_skip_reason, list_listening_sockets, wait_until
from support.view_client import run_view
from support.view_costs import ROUNDS, CpuAccounts, iter_variants, report_share, report_view_shares

CONTAINERS, SERVICES, REPLICAS = 100, 10, 3
# With two peers, a watched node pings at its highest rate.
PEERS = 2
MAX_UNWATCHED_PERCENT, MAX_WATCHED_PERCENT = 0.3, 2.0
# Each interval includes the view's rarest periodic work, the unwatched sample of the usage.
INTERVAL_S = 30
SETTLE_S = 20
# Answers each request with 1,200 bytes. It listens on IPv4 and IPv6, which doubles the tables.
SERVER = """use IO::Select; use Socket qw(:all);
socket($v4, AF_INET, SOCK_STREAM, 0); bind($v4, pack_sockaddr_in(80, INADDR_ANY)); listen($v4, 99);
socket($v6, AF_INET6, SOCK_STREAM, 0); bind($v6, pack_sockaddr_in6(81, IN6ADDR_ANY));
listen($v6, 99);
$sockets = IO::Select->new($v4);
while (1) {
  for $ready ($sockets->can_read) {
    if ($ready == $v4) { accept(my $new, $v4); $sockets->add($new) }
    elsif (sysread($ready, $request, 4096)) { syswrite($ready, "x" x 1200) }
    else { $sockets->remove($ready); close($ready) }
  }
}"""
# Sends a request per second on a keep-alive connection, and one to a VIP on a new one every 5 s.
CLIENT = """use Socket qw(:all);
sub dial {
  socket(my $new, AF_INET, SOCK_STREAM, 0);
  connect($new, pack_sockaddr_in(80, inet_aton($_[0]))) or die; $new
}
sub request { syswrite($_[0], "x" x 200); sysread($_[0], $response, 4096) or die }
select(undef, undef, undef, rand 5);
$kept = dial($ARGV[0]);
while (1) { request(dial($ARGV[1])); for (1..5) { request($kept); sleep 1 } }"""

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}"
    ),
]


class LoadedHost:
    """A host with `PEERS` idle peers, whose containers exchange requests over its bridge.

    The node forwards none of them, as that cost would drown the view's. It samples them alike.
    """

    def __init__(self, site, *options):
        self.site = site
        self.host = site.host(1, *AUTO, *options)
        for number in range(PEERS):
            site.host(2 + number, *AUTO, target=1)
        self.containers, self.clients = [], []

    def start_container(self):
        number = len(self.containers)
        cgroup = self.site.enter_context(Cgroup(f"{self.host.process.pid}-{number}"))
        box = self.site.box()
        cgroup.limit(0.1, 2**26)
        cgroup.add(box.pid)
        self.containers.append((box, cgroup))
        self.start_process(number, "perl", "-e", SERVER)
        attach_labelled(self.host, box, name=f"c{number}", app=f"s{number // REPLICAS}")

    def start_process(self, number, *command):
        box, cgroup = self.containers[number]
        process = box.start(*cgroup.wrap(*command))
        self.site.callback(terminate, [process])
        return process

    def start_application(self):
        for _ in range(CONTAINERS):
            self.start_container()
        vips = [self._create_service(f"s{number}") for number in range(SERVICES)]
        wait_until(self._are_services_ready, 60, "the backends of all services")
        for number in range(CONTAINERS):
            server, _ = self.containers[(number + 1) % CONTAINERS]
            vip = vips[(number // REPLICAS + 2) % SERVICES]
            command = "perl", "-e", CLIENT, server.address, vip
            self.clients.append(self.start_process(number, *command))

    def _create_service(self, name):
        body = {"name": name, "ports": ["80"], "select": [f"app={name}"]}
        return self.host.call_api("POST", "services/create", **body)["service"]["addresses"][0]

    def _are_services_ready(self):
        ready = self.host.report()["services"].get("ready", {})
        return sum(ready.values()) == SERVICES * REPLICAS


def is_complete(state):
    """Return True if the page has each container's usage, listeners, and both kinds of flows."""
    things, flows = state.items["things"].values(), state.items["flows"].values()
    counts = (
        sum(each["id"] in state.usage for each in things if each.get("ports")),
        len({each["from"] for each in flows if each.get("service")}),
        len({each["from"] for each in flows if not each.get("service")}),
    )
    return counts == (CONTAINERS,) * 3


def time_until(view, name, condition):
    def holds(state):
        item = state.named("things").get(name)
        return item and condition(item, state.usage.get(item["id"]))

    started_at = time.monotonic()
    view.wait_for(holds, f"the change of {name}")
    return time.monotonic() - started_at


def report_latencies(loaded, view):
    busy = loaded.start_process(0, "perl", "-e", "1 while 1")
    throttled_s = time_until(view, "c0", lambda _, usage: usage and usage[2] > 0.25)
    terminate([busy])
    (client, _), (server, _) = loaded.containers[1:3]
    loaded.start_process(2, "iperf3", "--server", "--bind", "127.0.0.1")
    wait_until(lambda: ":5201" in list_listening_sockets(server), 10, "the server")
    client.run("iperf3", "--client", server.address)
    refused_s = time_until(view, "c2", lambda item, _: "tcp/5201" in item["ports"])
    loaded.start_container()
    listed_s = time_until(view, f"c{CONTAINERS}", lambda item, _: item.get("ports"))
    print(
        f"\nthrottling shows after {throttled_s:.1f} s, and listeners {listed_s:.1f} s after a "
        f"start and {refused_s:.1f} s after a refusal"
    )


@pytest.mark.timeout(900)
def test_whole_cost_with_a_hundred_containers(tmp_path):
    with CpuAccounts() as accounts, ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
        hosts = {}
        for name, directory, options in iter_variants(tmp_path):
            site = stack.enter_context(Site(directory, 1 + PEERS))
            hosts[name] = LoadedHost(site, *options)
            accounts.add(name, hosts[name].host.process.pid)
        list(pool.map(LoadedHost.start_application, hosts.values()))
        view = stack.enter_context(run_view(hosts["watched"].host.api))
        accounts.add("server", view.pid)
        time.sleep(SETTLE_S)
        view.wait_for(is_complete, "all containers and flows", 120)
        until = time.monotonic() + ROUNDS * INTERVAL_S
        page = pool.submit(view.wait_for, lambda _: time.monotonic() > until, "the end", 900)
        shares = accounts.measure(INTERVAL_S)
        page.result()
        unwatched, watched = report_view_shares(f"{CONTAINERS} containers", shares)
        report_share("the view's server process", shares["server"])
        report_latencies(hosts["watched"], view)
        assert all(client.poll() is None for each in hosts.values() for client in each.clients)
        assert "view" not in hosts["off"].host.report()
        assert hosts["unwatched"].host.report()["view"]["flows"] >= 2 * CONTAINERS
    assert unwatched <= MAX_UNWATCHED_PERCENT
    assert watched <= MAX_WATCHED_PERCENT
