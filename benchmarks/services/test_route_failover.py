"""Measures the time from a gateway's loss of power to the first connection through the next one.

A container starts a connection every 50 ms, and its host has 42 routes. The target is 9 s in every
round. The benchmark needs root.
"""

import statistics
import tempfile
import time
from pathlib import Path

import pytest

from netns.fixtures import office
from netns.fixtures.attaching import Site
from netns.fixtures.tools import find_skip_reason, wait_until
from targets import check_target

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}"
    ),
]

ROUNDS = 5
DATA_PATHS = {
    "user-space": (),
    "vxlan": ("--fastpath", "vxlan", "--trusted-subnets", "192.0.2.0/24,2001:db8:1::/64"),
}


def measure_failover_s(site: Site, options: tuple[str, ...]) -> float:
    lan = office.Lan(site)
    for number in (1, 2):
        office.start_gateway(site, lan, number, *options)
    client = office.start_host(site, 3, *office.ACCEPT, *options)
    box = client.attach(site.box())
    office.add_routes(client, 1, 2)
    others = [
        {"prefix": office.get_lan_address(n), "via": ["host-1", "host-2"]} for n in range(100, 140)
    ]
    client.call_api("POST", "routes/apply", routes=others)
    office.wait_for_gateway(box, 1)
    paths = ["fastpath" if options else "direct"] * 2
    wait_until(lambda: [r["path"] for r in client.report()["connections"]] == paths, 30, "paths")
    time.sleep(3)  # The nodes finish starting.
    site.underlay.cut(1)
    started_at = time.monotonic()
    lan.server.ip("link set port1 down")
    wait_until(
        lambda: office.query(box, timeout_s=0.03) == office.get_lan_address(2), 60, "a reply"
    )
    return time.monotonic() - started_at


@pytest.mark.parametrize("name", DATA_PATHS)
def test_failover(name: str) -> None:
    times_s = []
    for _ in range(ROUNDS):
        with tempfile.TemporaryDirectory() as directory, Site(Path(directory)) as site:
            times_s.append(measure_failover_s(site, DATA_PATHS[name]))
    label = f"{name}: longest failover in s, with a median of {statistics.median(times_s):.2f}"
    check_target(label, max(times_s), 9)
