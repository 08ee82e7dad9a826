"""Benchmarks IPAM startup, container endpoint propagation and endpoint memory on real nodes."""

import asyncio
import contextlib
import statistics
import subprocess
import time
from pathlib import Path

import pytest

from meshnet import Addresses, Mesh, MeshConfig
from meshnet.cli.lab.hosts import Underlay
from meshnet.features.endpoints import Entry
from meshnet.features.endpoints.endpoints import Endpoints
from meshnet.features.ipam import OWNERS_JOURNAL
from netns.fixtures.attaching import AUTO, Box, Host, Site
from netns.fixtures.tools import NODE, find_skip_reason, in_namespace, node_arguments, wait_until
from support.processes import rss_mib

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}"
    ),
]

HOSTS = 10
ROUNDS = 5
ENDPOINTS = 10_000


def seconds_until(condition, hosts):
    started = time.monotonic()
    for host in hosts:
        wait_until(lambda host=host: condition(host), 60, "all hosts")
    return time.monotonic() - started


def is_listening(host):
    """Return True if the node has a TCP socket; its first is the listener.

    `ss` takes 40 ms a host.
    """
    return "TCP6: inuse 0" not in Path(f"/proc/{host.process.pid}/net/sockstat6").read_text("ascii")


def has_address(host):
    return "meshbr0" in Path(f"/proc/{host.process.pid}/net/route").read_text(encoding="ascii")


def has_initialised_range(host):
    journal = (host.directory / "state" / OWNERS_JOURNAL / "journal").read_bytes()
    return (1).to_bytes(8, "big") + bytes.fromhex(host.report()["name"]) in journal


def run_round(directory, target_count):
    with contextlib.ExitStack() as stack:
        hosts, peers = [], [Underlay.ipv4(number + 1) for number in range(target_count)]
        for number, namespace in enumerate(stack.enter_context(Underlay(HOSTS)).hosts):
            hosts.append(host := Host(namespace, directory / str(number)))
            command = (*NODE, *node_arguments(host.directory), *AUTO, *peers)
            host.process = namespace.start(*command, stdout=subprocess.DEVNULL)
            stack.callback(host.kill)
        seconds_until(is_listening, hosts)
        allocated_s = seconds_until(has_address, hosts)
        seconds_until(lambda host: host.is_up and len(host.get_endpoints()) == 2 * HOSTS, hosts)
        # A host that initialises the range keeps a record of version 1 in its backup.
        assert sum(map(has_initialised_range, hosts)) == 1
        web = hosts[0].attach(stack.enter_context(contextlib.closing(Box())))
        listed_s = seconds_until(lambda host: web.address in host.get_endpoints(), hosts)
        web.close()
        return (
            allocated_s,
            listed_s,
            seconds_until(lambda h: web.address not in h.get_endpoints(), hosts),
        )


@pytest.mark.parametrize("targets", [1, HOSTS])
def test_simultaneous_start_of_fresh_hosts(tmp_path_factory, targets):
    rounds = [run_round(tmp_path_factory.mktemp("c"), targets) for _ in range(ROUNDS)]
    labels = ("all have addresses", "all list a new container", "all drop an exited container")
    for label, times in zip(labels, zip(*rounds, strict=True), strict=True):
        median_s = statistics.median(times)
        print(f"\ntargets={targets}: {label}: {median_s:.2f} s, max {max(times):.2f}")


def test_endpoint_memory(tmp_path_factory):
    async def put(addresses, endpoints, number):
        name, mac = f"shop-web-{number}", b"\2\0" + number.to_bytes(4, "big")
        address = await addresses.allocate(name, timeout_s=60)
        both = (address, addresses.twin_of(address).ip)
        labels = (("com.docker.compose.service", "web"),)
        await endpoints.put(Entry(f"port/{name}", "container", mac, both, (name,), labels, "nginx"))

    async def measure(host):
        async with contextlib.AsyncExitStack() as stack:
            writers, config = [], MeshConfig(listen="127.0.0.1:0", peers=["127.0.0.1"])
            for _ in range(HOSTS):
                mesh = await stack.enter_async_context(Mesh(config))
                addresses = await stack.enter_async_context(Addresses(mesh))
                writers.append((addresses, await stack.enter_async_context(Endpoints(addresses))))
                await addresses.known_range()
            before_mib = rss_mib(host.process.pid)
            for first in range(0, ENDPOINTS, 500):
                await asyncio.gather(
                    *(put(*writers[n % HOSTS], n) for n in range(first, first + 500))
                )
            await asyncio.sleep(32)  # Wait until the node has persisted the endpoints.
            assert host.report()["endpoints"]["elsewhere"] == ENDPOINTS
            return before_mib, rss_mib(host.process.pid)

    with Site(tmp_path_factory.mktemp("c")) as site:
        host = site.host(1, *AUTO)
        before_mib, mib = in_namespace(host.namespace, lambda: asyncio.run(measure(host)))
    print(
        f"\n{ENDPOINTS} endpoints: {mib - before_mib:.1f} MiB above a baseline of {before_mib:.1f}"
    )
