"""Measures the live view's CPU cost and sampling accuracy; run with `pytest -s`.

The budget is 0.1 % of a core in an idle mesh, and 1 % at full traffic.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import statistics
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.cli.lab.hosts import terminate
from meshnet.client import Client
from meshnet.features.view.lifecycle import TOPIC
from netns.attaching import Host, Site
from netns.tools import list_listening_sockets, wait_until
from support.measured_node import run_node_with_peers
from support.node_process import LOCAL
from support.view_client import run_view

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
