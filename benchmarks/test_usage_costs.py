"""Measures the node's CPU time for the usage, processes and listeners of 100 containers.

Run with `pytest -s`, as root. The whole view has a budget of 0.3 % of a core unwatched, and 2 %
watched, of which the usage monitor has 0.15 % and 1.2 %.
"""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import terminate
from netns.attaching import AUTO, Site
from netns.cgroups import Cgroup
from netns.tools import list_listening_sockets, wait_until
from support.view_client import run_view

CONTAINERS = 100
UNWATCHED_S, WATCHED_S = 87, 30
# TCP listeners on IPv4 and IPv6, whose tables are the expensive ones to read.
SERVER = """use Socket qw(:all);
socket(A, AF_INET, SOCK_STREAM, 0); bind(A, pack_sockaddr_in(80, INADDR_ANY)); listen(A, 1);
socket(B, AF_INET6, SOCK_STREAM, 0); bind(B, pack_sockaddr_in6(81, IN6ADDR_ANY)); listen(B, 1);
sleep"""
# A benchmark-only feature that measures the CPU time of the monitor's task and threads.
STOPWATCH = """
import contextlib, time
from meshnet.feature import Feature, Parts
from meshnet.features.view import lifecycle
from meshnet.features.view.usage.containers import ContainerMonitor
from meshnet.features.view.usage.host import HostMeter

spent = []

def timed(function):
    def run(*args, **options):
        started = time.thread_time()
        try:
            return function(*args, **options)
        finally:
            spent.append(time.thread_time() - started)
    return run

class Timed:
    def __init__(self, coroutine):
        self.send, self.throw = timed(coroutine.send), coroutine.throw
    def __await__(self):
        return self
    def __next__(self):
        return self.send(None)

async def monitor_usage(*args, original=lifecycle.monitor_usage):
    await Timed(original(*args))

lifecycle.monitor_usage = monitor_usage
ContainerMonitor._measure = timed(ContainerMonitor._measure)
HostMeter.sample = timed(HostMeter.sample)
FEATURE = Feature("stopwatch", lambda _: contextlib.nullcontext(Parts(report=lambda: sum(spent))))
"""

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="not on this machine: needs root")


def start_container(site, host, number):
    cgroup, box = site.enter_context(Cgroup(number)), site.box()
    cgroup.limit(0.1, 2**26)
    cgroup.add(box.pid)
    commands = ("perl", "-e", SERVER), ("sleep", "infinity")
    site.callback(terminate, [box.start(*cgroup.wrap(*each)) for each in commands])
    return host.attach(box, names=[f"c{number}"]), cgroup


def measure(host, span_s):
    """Return the fractions of a core that the monitor and the whole node use."""

    def read():
        tasks = Path(f"/proc/{host.process.pid}/task").glob("*/schedstat")
        return sum(int(each.read_text().split()[0]) for each in tasks) / 1e9

    monitor_s, node_s = host.report()["stopwatch"], read()
    time.sleep(span_s)
    node_s = read() - node_s
    return (host.report()["stopwatch"] - monitor_s) / span_s, node_s / span_s


def time_until(view, name, condition):
    def holds(state):
        item = state.named("things").get(name)
        return item and condition(item, state.usage.get(item["id"]))

    started_at = time.monotonic()
    view.wait_for(holds, f"the change of {name}")
    return time.monotonic() - started_at


@pytest.mark.timeout(600)
def test_cost_and_latency_with_a_hundred_containers(tmp_path):
    (stopwatch := tmp_path / "stopwatch.py").write_text(STOPWATCH)
    with Site(tmp_path, 1) as site:
        host = site.host(1, *AUTO, "--feature", str(stopwatch))
        containers = [start_container(site, host, number) for number in range(CONTAINERS)]
        with run_view(host.api) as view, contextlib.closing(view.events()) as events:
            next(events)

            def is_complete():
                state = view.now()
                items = [each for each in state.items["things"].values() if each.get("ports")]
                return sum(each["id"] in state.usage for each in items) == CONTAINERS

            wait_until(is_complete, 120, "the usage and listeners of all containers")
            time.sleep(15)
            watched = measure(host, WATCHED_S)

            box, cgroup = containers[0]
            busy = box.start(*cgroup.wrap("perl", "-e", "1 while 1"))
            site.callback(terminate, [busy])
            throttled_s = time_until(view, "c0", lambda _, usage: usage and usage[2] > 0.25)
            terminate([busy])
            (client, _), (server, cgroup) = containers[1:3]
            command = cgroup.wrap("iperf3", "--server", "--bind", "127.0.0.1")
            site.callback(terminate, [server.start(*command)])
            wait_until(lambda: ":5201" in list_listening_sockets(server), 10, "the server")
            client.run("iperf3", "--client", server.address)
            refused_s = time_until(view, "c2", lambda item, _: "tcp/5201" in item["ports"])
            start_container(site, host, CONTAINERS)
            listed_s = time_until(view, f"c{CONTAINERS}", lambda item, _: item.get("ports"))
        wait_until(lambda: not host.report()["view"]["watchers"], 60, "the subscription's end")
        unwatched = measure(host, UNWATCHED_S)
    for title, (monitor, node) in (("unwatched", unwatched), ("watched", watched)):
        print(f"\n{title}: the monitor uses {monitor:.3%} of a core, the whole node {node:.2%}")
    print(
        f"throttling shows after {throttled_s:.1f} s, and listeners {listed_s:.1f} s after a start "
        f"and {refused_s:.1f} s after a refusal"
    )
    assert unwatched[0] <= 0.0015
    assert watched[0] <= 0.012
