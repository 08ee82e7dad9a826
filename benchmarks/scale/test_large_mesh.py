"""Measures the CPU time that joins cost one real node among 1,000 synthetic hosts. It needs root.

The node has the options of `meshnet install`. A first join includes the start of the process.
"""

import asyncio
import os
import statistics
from functools import partial
from pathlib import Path

import pytest

from meshnet.features.endpoints import Entry
from netns.fixtures.attaching import AUTO, Host, Site
from netns.fixtures.tools import find_skip_reason, in_namespace
from scale.synthetic_hosts import (
    FEEDER_ADDRESS,
    PASSWORD,
    SyntheticHosts,
    get_address,
    read_cpu_s,
    serve_hosts,
    wait_until_idle,
)
from support.former_release import LAST_RELEASE, environment_of_release
from support.processes import anonymous_mib
from targets import check_target

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(
        bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}"
    ),
]

HOSTS = 1000
JOINS = 7
# Longer than the node defers its route computation.
WINDOW_S = 3.0
MAX_GROWTH = 12
# No slower than the last release, with an allowance for the noise of a single run.
MAX_RATIO_TO_LAST_RELEASE = 1.1
MAX_OTHER_JOIN_MS = 20


def list_containers(count: int, host: int) -> list[Entry]:
    return [
        Entry(
            id=f"port/{os.urandom(6).hex()}",
            kind="container",
            mac=b"\2" + os.urandom(5),
            addresses=(get_address(host, number),),
            names=(f"task-{host}-{number}",),
            labels=(("app", f"app-{number}"), ("tier", "web")),
            image="registry.example/web:1",
        )
        for number in range(count)
    ]


def has_loaded(node: Host, endpoints: int) -> bool:
    report = node.report()
    is_complete = report["endpoints"]["elsewhere"] >= endpoints and len(report["routes"]) > HOSTS
    return is_complete and bool(report["overlay_addresses"])


async def measure_other_join_ms(hosts: SyntheticHosts, pid: int) -> float:
    """Return the median CPU time of a window with a join, less that of an idle window."""

    async def measure_window_ms(*, has_join: bool) -> float:
        before_s = read_cpu_s(pid)
        if has_join:
            hosts.add_host()
        await asyncio.sleep(WINDOW_S)
        return 1000 * (read_cpu_s(pid) - before_s)

    idle_ms, busy_ms = [], []
    for _ in range(JOINS):
        idle_ms.append(await measure_window_ms(has_join=False))
        busy_ms.append(await measure_window_ms(has_join=True))
    print(f"CPU ms: idle {[*map(round, idle_ms)]}, with a join {[*map(round, busy_ms)]}")
    return statistics.median(busy_ms) - statistics.median(idle_ms)


def measure_first_join_s(directory: Path, containers: int, release: tuple[str, ...] = ()) -> float:
    """Return the CPU time of a first join. For the current code, also check other hosts' joins."""
    label = f"{'last release' if release else 'current'}, {containers} containers per host"
    endpoints = HOSTS * (containers + 1)

    async def run(site: Site) -> float:
        async with serve_hosts(HOSTS, partial(list_containers, containers)) as hosts:
            site.variables[1] = (f"MESHNET_PASSWORD={PASSWORD}",)
            node = site.host(1, *AUTO, FEEDER_ADDRESS, release=release)
            pid = node.process.pid
            join_s = await wait_until_idle(pid, partial(has_loaded, node, endpoints))
            print(f"\n{label}: first join {join_s:.1f} CPU s, {anonymous_mib(pid):.0f} MiB")
            if not release:
                other_ms = await measure_other_join_ms(hosts, pid)
                assert await asyncio.to_thread(has_loaded, node, endpoints + JOINS)
                check_target(f"{label}, another host's join, CPU ms", other_ms, MAX_OTHER_JOIN_MS)
            return join_s

    directory.mkdir()
    with Site(directory, 2) as site:
        return in_namespace(site.underlay.hosts[1], lambda: asyncio.run(run(site)))


def test_joins(tmp_path: Path) -> None:
    code = environment_of_release(LAST_RELEASE)["PYTHONPATH"]
    release = ("env", f"PYTHONPATH={code}", "PYTHONSAFEPATH=1")
    small_s = measure_first_join_s(tmp_path / "small", 10)
    large_s = measure_first_join_s(tmp_path / "large", 100)
    former_s = measure_first_join_s(tmp_path / "former", 100, release)
    check_target("first join, 100 containers per host against 10", large_s / small_s, MAX_GROWTH)
    check_target("first join against 0.5", large_s / former_s, MAX_RATIO_TO_LAST_RELEASE)
