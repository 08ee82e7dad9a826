"""Measures the live view's CPU cost and sampling accuracy; run with `pytest -s`.

The budget is 0.1 % of a core in an idle mesh, and 1 % at full traffic. A flood of failing
connections may take 1 % of a core, 2 % while watched, and 5 MiB.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.cli.lab.hosts import terminate
from meshnet.client import Client
from meshnet.features.view.failure_log import Failure
from meshnet.features.view.lifecycle import TOPIC
from netns.attaching import AUTO, Box, Host, Site
from netns.tools import (
    in_namespace,
    list_listening_sockets,
    tcp_connection,
    tcp_listener,
    udp_socket,
    wait_until,
)
from support.limits import report_measurement
from support.measured_node import run_node_with_peers
from support.node_process import LOCAL
from support.view_client import PageState, run_view
from support.view_failures import read_failures

PEERS = 40
ROUNDS = 5
SPAN_S = 10

# A benchmark-only feature that measures the CPU time spent in the view's tasks.
STOPWATCH = """
import asyncio, contextlib, time
from meshnet.feature import Feature, Parts
from meshnet.features.view.recorder import Recorder
from meshnet.features.view.sampler import Sampler

spent_s = 0.0

class Timed:
    def __init__(self, coroutine):
        self.coroutine = coroutine

    def __await__(self):
        global spent_s
        resume, value = self.coroutine.send, None
        while True:
            started = time.thread_time()
            try:
                awaited = resume(value)
            except StopIteration as stop:
                return stop.value
            finally:
                spent_s += time.thread_time() - started
            try:
                resume, value = self.coroutine.send, (yield awaited)
            except BaseException as error:
                resume, value = self.coroutine.throw, error

def timed(method):
    async def run(*args):
        return await Timed(method(*args))
    return run

Recorder.run, Sampler.run = timed(Recorder.run), timed(Sampler.run)
Sampler._read_loop = timed(Sampler._read_loop)
# A shielded read runs in a task of its own, so it would escape the stopwatch.
Sampler.read = Sampler._read
FEATURE = Feature("stopwatch", lambda node: contextlib.nullcontext(Parts(report=lambda: spent_s)))
"""

# Opens about 5000 connections per second to the ports in a range, each with one short request.
FLOOD = """
import itertools, socket, sys, time
address, first, last = sys.argv[1], *map(int, sys.argv[2:])
ports, due = itertools.cycle(range(first, last + 1)), time.monotonic()
while True:
    for port in itertools.islice(ports, 50):
        with socket.socket() as connection:
            connection.setblocking(False)
            connection.connect_ex((address, port))
            try:
                connection.send(b"request")
            except OSError:
                pass
    due += 0.01
    time.sleep(max(0, due - time.monotonic()))
"""
SINK = """
import socket, sys
listener = socket.create_server(("", int(sys.argv[1])), backlog=4096)
while True:
    listener.accept()[0].close()
"""


@pytest.fixture
def stopwatch(tmp_path: Path) -> tuple[str, str]:
    (file := tmp_path / "stopwatch.py").write_text(STOPWATCH)
    return "--feature", str(file)


def test_idle_cost_with_forty_peers(tmp_path: Path, stopwatch: tuple[str, str]) -> None:
    async def test() -> None:
        async with run_node_with_peers(tmp_path, PEERS - 1, "--degree", "64", *stopwatch) as node:

            async def spent_s() -> float:
                return (await asyncio.to_thread(Client(node.api).report))["stopwatch"]

            await asyncio.sleep(10)
            shares = []
            for _ in range(ROUNDS):
                before = await spent_s()
                await asyncio.sleep(SPAN_S)
                shares.append((await spent_s() - before) / SPAN_S)
            print(
                f"\nidle, {PEERS} peers: the view uses {statistics.median(shares):.3%} of a core; "
                f"the node has {node.memory_bytes() / 2**20:.1f} MiB"
            )

    asyncio.run(test())


@pytest.mark.skipif(os.geteuid() != 0, reason="not on this machine: needs root")
@pytest.mark.timeout(400)
@pytest.mark.parametrize("by", ["node", "kernel"])
def test_full_traffic(tmp_path: Path, stopwatch: tuple[str, str], by: str) -> None:
    with Site(tmp_path, 2) as site:
        one, send = _set_up_stream(site, by, *stopwatch)
        shares, errors, rates, counted = [], [], [], 0.0
        for _ in range(ROUNDS):
            before = one.report()["stopwatch"]
            arrived = send(SPAN_S)
            shares.append((one.report()["stopwatch"] - before) / SPAN_S)
            time.sleep(6)  # Wait for the last step to complete.
            with run_view(one.api) as view:
                view.wait_for(lambda seen: any(seen.rest["history"]["total"]), "the history")
                series = view.get("/v1/live/series", of="service:db")
            whole = sum(series["values"]) * series["step"] / 8
            errors.append((whole - counted) / arrived["bytes"] - 1)
            rates.append(arrived["bits_per_second"])
            counted = whole
    print(
        f"\nforwarding by the {by}, {statistics.median(rates) / 1e9:.1f} Gb/s: the view uses "
        f"{statistics.median(shares):.2%} of a core; error relative to iperf3:",
        *(f"{error:+.1%}" for error in errors),
    )


@pytest.mark.timeout(400)
def test_subscriber_cost_with_forty_peers(tmp_path: Path) -> None:
    """Measure the node's total CPU time, alternately without and with a remote subscriber."""

    async def test() -> None:
        async with run_node_with_peers(tmp_path, PEERS - 2, "--degree", "64") as node:
            listen = (await asyncio.to_thread(Client(node.api).report))["listen"]
            config = MeshConfig(network="crowd", listen=LOCAL, peers=[listen], discovery=False)

            async def share() -> float:
                before = _cpu_s(node.pid)
                await asyncio.sleep(SPAN_S)
                return (_cpu_s(node.pid) - before) / SPAN_S

            async def watch() -> None:
                async for _ in mesh.ask(mesh.connected_peers()[0], TOPIC, b"2"):
                    pass

            async with Mesh(config) as mesh:
                await asyncio.sleep(10)
                baseline, watched = [], []
                for _ in range(ROUNDS):
                    baseline.append(await share())
                    watching = asyncio.create_task(watch())
                    await asyncio.sleep(1)
                    watched.append(await share())
                    assert not watching.done()
                    watching.cancel()
        medians = [f"{statistics.median(each):.2%}" for each in (baseline, watched)]
        print("\nwhole node, {} peers: {} of a core, {} with a subscriber".format(PEERS, *medians))

    asyncio.run(test())


def _cpu_s(pid: int) -> float:
    """Return the CPU time of a process's main thread, at a finer resolution than clock ticks."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9


@pytest.mark.skipif(os.geteuid() != 0, reason="not on this machine: needs root")
@pytest.mark.parametrize("by", ["node", "kernel"])
def test_throughput_relative_to_no_sampling(tmp_path: Path, by: str) -> None:
    with contextlib.ExitStack() as stack:
        pairs = []
        for name, options in (("with", ()), ("without", ("--no-sampling",))):
            (tmp_path / name).mkdir()
            site = stack.enter_context(Site(tmp_path / name, 2))
            pairs.append(_set_up_stream(site, by, *options)[1])
        ratios = [pairs[0](1)["bytes"] / pairs[1](1)["bytes"] for _ in range(5 * ROUNDS)]
    print(f"\nforwarding by the {by}: {statistics.median(ratios):.2f} of unsampled throughput")


@pytest.mark.skipif(os.geteuid() != 0, reason="not on this machine: needs root")
@pytest.mark.parametrize("outcome", ["refused", "unanswered"])
def test_flood_of_failing_connections(
    tmp_path: Path, stopwatch: tuple[str, str], outcome: str
) -> None:
    """Scan all ports, so that each attempt is a different failure."""
    with Site(tmp_path, 1) as site:
        host = site.host(1, *AUTO, *stopwatch)
        scanner, web, db = (host.attach(site.box()) for _ in range(3))
        if outcome == "unanswered":
            chain = "add chain ip t c { type filter hook input priority 0; policy drop; }"
            assert not db.run("nft", f"add table ip t; {chain}").returncode

        def measure_share() -> float:
            time.sleep(2)
            before = host.report()["stopwatch"]
            time.sleep(SPAN_S)
            return 100 * (host.report()["stopwatch"] - before) / SPAN_S

        read_failures(host.api, outcome)  # The first subscription imports modules.
        memory_bytes = _read_memory_bytes(host.process.pid)
        flood = scanner.start(sys.executable, "-c", FLOOD, db.address, "1", "65535")
        site.callback(terminate, [flood])
        report_measurement("unwatched, % of a core", measure_share(), 1)
        with run_view(host.api) as view, contextlib.closing(view.events()) as events:
            next(events)
            assert host.report()["view"]["watchers"]
            report_measurement("watched, % of a core", measure_share(), 2)
        _attempt(web, db.address, 6379)
        expected = Failure(outcome, "tcp", web.address, db.address, 6379)
        wait_until(lambda: read_failures(host.api, outcome).get(expected) == 1, 10, "the failure")
        growth_bytes = _read_memory_bytes(host.process.pid) - memory_bytes
        report_measurement("memory, MiB", growth_bytes / 2**20, 5)


@pytest.mark.skipif(os.geteuid() != 0, reason="not on this machine: needs root")
def test_single_requests_are_sampled_on_a_busy_host(
    tmp_path: Path, stopwatch: tuple[str, str]
) -> None:
    with Site(tmp_path, 1) as site:
        host = site.host(1, *AUTO, *stopwatch)
        names = "busy", "new", "keep-alive", "datagram", "db"
        busy, new, keep_alive, datagram, db = (host.attach(site.box(), names=[n]) for n in names)
        servers = [db.start("iperf3", "--server"), db.start(sys.executable, "-c", SINK, "80")]
        site.callback(terminate, servers)
        site.enter_context(tcp_listener(db, db.address, 81))
        site.enter_context(udp_socket(db, db.address, 81))
        wait_until(lambda: list_listening_sockets(db).count("LISTEN") == 3, 10, "the servers")
        established = site.enter_context(tcp_connection(keep_alive, db.address, 81))
        loads = [
            busy.start("iperf3", "-c", db.address, "-t", "60", "-b", "2G", "--logfile", os.devnull),
            busy.start(sys.executable, "-c", FLOOD, db.address, "80", "80"),
        ]
        site.callback(terminate, loads)
        time.sleep(3)
        before = host.report()["stopwatch"]
        site.enter_context(tcp_connection(new, db.address, 81)).send(b"request")
        established.send(b"request")
        site.enter_context(udp_socket(datagram)).sendto(b"request", (db.address, 81))
        _attempt(busy, db.address, 82)
        time.sleep(SPAN_S)
        share = 100 * (host.report()["stopwatch"] - before) / SPAN_S
        report_measurement("unwatched, % of a core", share, 1)
        assert host.report()["view"]["one_of"] > 20
        with run_view(host.api) as view:

            def list_clients(state: PageState) -> set[str]:
                flows = state.items["flows"].values()
                return {state.name(flow["from"]) for flow in flows if flow["port"] == 81}

            view.wait_for(lambda s: list_clients(s) == set(names[1:4]), "the flows", window=60)
        refused = Failure("refused", "tcp", busy.address, db.address, 82)
        assert read_failures(host.api, "refused") == {refused: 1}
        assert not read_failures(host.api, "unanswered")


def _attempt(client: Box, address: str, port: int) -> None:
    with in_namespace(client, socket.socket) as connection:
        connection.setblocking(False)
        connection.connect_ex((address, port))


def _read_memory_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def _set_up_stream(
    site: Site, by: str, *options: str
) -> tuple[Host, Callable[[int], dict[str, float]]]:
    """Return the sending host, and a function that runs iperf3 from `web` to `db`."""
    fast = ("--fastpath", "vxlan", "--trusted-subnets", "0.0.0.0/0") if by == "kernel" else ()
    one, two = site.pair(*options, *fast)
    web, db = one.attach(site.box(), names=["web"]), two.attach(site.box(), names=["db"])
    site.callback(terminate, [db.start("iperf3", "--server")])
    wait_until(lambda: ":5201" in list_listening_sockets(db), 10, "the iperf3 server")
    assert web.reaches(db.address, 20)

    def send(seconds: int) -> dict[str, float]:
        output = web.run("iperf3", "--json", "-c", db.address, "-t", str(seconds)).stdout
        return json.loads(output)["end"]["sum_received"]

    return one, send
