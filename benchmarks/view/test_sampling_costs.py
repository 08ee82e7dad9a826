"""Measures the live view's CPU cost and sampling accuracy; run with `pytest -s`.

A flood of failing connections may take 1 % of a core, 2 % while watched, and 5 MiB.
view/test_usage_costs.py has the host with 100 containers.
"""

import asyncio
import contextlib
import json
import os
import socket
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.cli.lab.hosts import terminate
from meshnet.client import Client
from meshnet.features.view.failure_log import Failure
from meshnet.features.view.lifecycle import TOPIC
from netns.fixtures.attaching import AUTO, Box, Host, Site
from netns.fixtures.policies import attach_labelled
from netns.fixtures.tools import (
    find_skip_reason,
    in_namespace,
    list_listening_sockets,
    tcp_connection,
    tcp_listener,
    udp_socket,
    wait_until,
)
from support.measured_node import run_node_with_peers
from support.node_process import LOCAL
from support.view_client import PageState, run_view
from support.view_costs import ROUNDS, CpuAccounts, iter_variants, report_share, report_view_shares
from support.view_failures import read_failures

PEERS = 40
# Each interval includes one step of the recorder.
INTERVAL_S = 5
STREAM_S = 10
MAX_UNWATCHED_PERCENT, MAX_WATCHED_PERCENT, MAX_GROWTH_MIB = 1, 2, 5

# Opens about 5000 connections per second to the ports in a range, each with one short request.
FLOOD = """
import itertools, socket, sys, time
first, last = map(int, sys.argv[1:3])
ports, due = itertools.cycle(range(first, last + 1)), time.monotonic()
for address in itertools.cycle(sys.argv[3:]):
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

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}"
    ),
    pytest.mark.timeout(400),
]


def test_cost_with_forty_idle_peers(tmp_path: Path) -> None:
    """The subscriber is another peer, as if the page were served by another host."""

    async def watch(mesh: Mesh) -> None:
        async for _ in mesh.ask(mesh.connected_peers()[0], TOPIC, b"2"):
            pass

    async def measure(accounts: CpuAccounts) -> dict[str, list[float]]:
        async with contextlib.AsyncExitStack() as stack:
            for name, directory, options in iter_variants(tmp_path):
                node = await stack.enter_async_context(
                    run_node_with_peers(directory, PEERS - 2, "--degree", "64", *options)
                )
                accounts.add(name, node.pid)
                listen = (await asyncio.to_thread(Client(node.api).report))["listen"]
                config = MeshConfig(network="crowd", listen=LOCAL, peers=[listen], discovery=False)
                mesh = await stack.enter_async_context(Mesh(config))
            await asyncio.sleep(INTERVAL_S)
            watching = asyncio.create_task(watch(mesh))
            stack.callback(watching.cancel)
            await asyncio.sleep(INTERVAL_S)
            shares = await asyncio.to_thread(accounts.measure, INTERVAL_S)
            assert not watching.done()
            return shares

    with CpuAccounts() as accounts:
        report_view_shares(f"{PEERS} idle peers", asyncio.run(measure(accounts)))


@pytest.mark.parametrize("by", ["node", "kernel"])
def test_accuracy_at_full_traffic(tmp_path: Path, by: str) -> None:
    with Site(tmp_path, 2) as site:
        one, send = _set_up_stream(site, by)
        clients = {f"c{n}": one.attach(site.box(), names=[f"c{n}"]) for n in range(ROUNDS)}
        arrived = {name: send(client, STREAM_S) for name, client in clients.items()}
        time.sleep(INTERVAL_S + 1)  # Wait for the last step to complete.
        with run_view(one.api) as view:
            view.wait_for(lambda seen: any(seen.rest["history"]["total"]), "the history")
            series = {name: view.get("/v1/live/series", of=name) for name in clients}
    rate = statistics.median(each["bits_per_second"] for each in arrived.values())
    errors = [
        sum(each["values"]) * each["step"] / 8 / arrived[name]["bytes"] - 1
        for name, each in series.items()
    ]
    print(
        f"\nforwarding by the {by}, {rate / 1e9:.1f} Gb/s: error relative to iperf3:",
        *(f"{error:+.1%}" for error in errors),
    )


@pytest.mark.parametrize("by", ["node", "kernel"])
def test_throughput_relative_to_no_sampling(tmp_path: Path, by: str) -> None:
    with contextlib.ExitStack() as stack:
        pairs = []
        for name, options in (("with", ()), ("without", ("--no-sampling",))):
            (tmp_path / name).mkdir()
            site = stack.enter_context(Site(tmp_path / name, 2))
            one, send = _set_up_stream(site, by, *options)
            pairs.append(partial(send, one.attach(site.box()), 1))
        ratios = [pairs[0]()["bytes"] / pairs[1]()["bytes"] for _ in range(2 * ROUNDS + 1)]
    print(f"\nforwarding by the {by}: {statistics.median(ratios):.2f} of unsampled throughput")


def test_flood_of_failing_connections(tmp_path: Path) -> None:
    """Scan all ports, so that each attempt is a different failure. Half of them are refused."""
    with CpuAccounts() as accounts, contextlib.ExitStack() as stack:
        labs = {}
        for name, directory, options in iter_variants(tmp_path):
            site = stack.enter_context(Site(directory, 1))
            host = site.host(1, *AUTO, *options)
            accounts.add(name, host.process.pid)
            scanner, web, refusing, silent = (host.attach(site.box()) for _ in range(4))
            chain = "add chain ip t c { type filter hook input priority 0; policy drop; }"
            assert not silent.run("nft", f"add table ip t; {chain}").returncode
            servers = {"refused": refusing.address, "unanswered": silent.address}
            labs[name] = host, scanner, web, servers
        view = stack.enter_context(run_view(labs["watched"][0].api))
        next(stack.enter_context(contextlib.closing(view.events())))
        host, _, web, servers = labs["watched"]
        memory_bytes = _read_memory_bytes(host.process.pid)
        floods = [
            scanner.start(sys.executable, "-c", FLOOD, "1", "65535", *targets.values())
            for _, scanner, _, targets in labs.values()
        ]
        stack.callback(terminate, floods)
        time.sleep(INTERVAL_S)
        unwatched, watched = report_view_shares("a port scan", accounts.measure(INTERVAL_S))
        assert host.report()["view"]["watchers"]
        for outcome, address in servers.items():
            _attempt(web, address, 6379)
            _wait_for_failure(host, Failure(outcome, "tcp", web.address, address, 6379))
        growth_mib = (_read_memory_bytes(host.process.pid) - memory_bytes) / 2**20
        print(f"\na port scan, watched: the node grows by {growth_mib:.1f} MiB")
    assert unwatched <= MAX_UNWATCHED_PERCENT
    assert watched <= MAX_WATCHED_PERCENT
    assert growth_mib <= MAX_GROWTH_MIB


def test_flood_of_refusals_behind_a_vip(tmp_path: Path) -> None:
    """Each refusal causes a conntrack event, from which the node learns the VIP."""
    with CpuAccounts() as accounts, contextlib.ExitStack() as stack:
        hosts = {}
        for name, directory, options in iter_variants(tmp_path):
            site = stack.enter_context(Site(directory, 1))
            host = hosts[name] = site.host(1, *AUTO, *options)
            accounts.add(name, host.process.pid)
            client = host.attach(site.box())
            attach_labelled(host, site.box(), name="db-1", app="db")
            body = {"name": "db", "ports": ["80"], "select": ["app=db"]}
            vip = host.call_api("POST", "services/create", **body)["service"]["addresses"][0]
            stack.callback(terminate, [client.start(sys.executable, "-c", FLOOD, "80", "80", vip)])
        view = stack.enter_context(run_view(hosts["watched"].api))
        view.wait_for(
            lambda seen: any("backend" in each for each in seen.items["failures"].values()),
            "a refusal by the backend",
        )
        next(stack.enter_context(contextlib.closing(view.events())))
        time.sleep(INTERVAL_S)
        unwatched, watched = report_view_shares("refusals at a VIP", accounts.measure(INTERVAL_S))
    assert unwatched <= MAX_UNWATCHED_PERCENT
    assert watched <= MAX_WATCHED_PERCENT


def test_single_requests_are_sampled_on_a_busy_host(tmp_path: Path) -> None:
    with CpuAccounts() as accounts, Site(tmp_path, 1) as site:
        host = site.host(1, *AUTO, "--flow-cache", "off")  # The stream must reach the sampler.
        accounts.add("node", host.process.pid)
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
            busy.start(sys.executable, "-c", FLOOD, "80", "80", db.address),
        ]
        site.callback(terminate, loads)
        time.sleep(3)
        site.enter_context(tcp_connection(new, db.address, 81)).send(b"request")
        established.send(b"request")
        site.enter_context(udp_socket(datagram)).sendto(b"request", (db.address, 81))
        _attempt(busy, db.address, 82)
        share = report_share("a busy host, the whole node", accounts.measure(INTERVAL_S)["node"])
        assert host.report()["view"]["one_of"] > 20
        with run_view(host.api) as view:

            def list_clients(state: PageState) -> set[str]:
                flows = state.items["flows"].values()
                return {state.name(flow["from"]) for flow in flows if flow["port"] == 81}

            view.wait_for(lambda s: list_clients(s) == set(names[1:4]), "the flows", window=60)
        refused = Failure("refused", "tcp", busy.address, db.address, 82)
        assert read_failures(host.api, "refused") == {refused: 1}
        assert not read_failures(host.api, "unanswered")
    assert share <= MAX_UNWATCHED_PERCENT


def _wait_for_failure(host: Host, failure: Failure) -> None:
    wait_until(lambda: read_failures(host.api, failure.outcome).get(failure) == 1, 10, "a failure")


def _attempt(client: Box, address: str, port: int) -> None:
    with in_namespace(client, socket.socket) as connection:
        connection.setblocking(False)
        connection.connect_ex((address, port))


def _read_memory_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def _set_up_stream(
    site: Site, by: str, *options: str
) -> tuple[Host, Callable[[Box, int], dict[str, float]]]:
    """Return the sending host, and a function that runs iperf3 from one of its containers."""
    fast = ("--fastpath", "vxlan", "--trusted-subnets", "0.0.0.0/0") if by == "kernel" else ()
    one, two = site.pair(*options, *fast)
    db = two.attach(site.box(), names=["db"])
    site.callback(terminate, [db.start("iperf3", "--server")])
    wait_until(lambda: ":5201" in list_listening_sockets(db), 10, "the iperf3 server")
    assert one.attach(site.box()).reaches(db.address, 20)

    def send(client: Box, seconds: int) -> dict[str, float]:
        output = client.run("iperf3", "--json", "-c", db.address, "-t", str(seconds)).stdout
        return json.loads(output)["end"]["sum_received"]

    return one, send
