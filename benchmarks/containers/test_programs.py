"""Benchmarks programs on the overlay, as a user other than root: the join, and one TCP stream."""

import json
import shutil
import statistics
import sys

import pytest

from meshnet.cli.lab.hosts import Underlay, terminate
from netns.fixtures.attaching import Site
from netns.fixtures.policies import post_policy, start_hosts
from netns.fixtures.programs import RUN, SECRET, TIMEOUT_S, read_output, skip_unless_user_can_run
from netns.fixtures.tools import PASSWORD, find_skip_reason, list_listening_sockets, wait_until
from targets import check_target

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}"
    ),
]

ROUNDS, STREAM_S = 5, 2
MAX_JOIN_S, MIN_STREAM_RATIO = 1.0, 0.8
JOIN = f"""
import asyncio, time, meshnet
config = meshnet.MeshConfig(nickname="job", peers=["{Underlay.ipv4(1)}"], password="{PASSWORD}")
async def main():
    started_at = time.monotonic()
    async with meshnet.join(config):
        print(time.monotonic() - started_at)
asyncio.run(main())
"""


@pytest.fixture
def site(tmp_path_factory):
    skip_unless_user_can_run()
    with Site(tmp_path_factory.mktemp("p")) as new_site:
        yield new_site


@pytest.mark.parametrize("rules", ["no rules", "a service and a policy"])
def test_join_time(site, rules):
    one, _ = start_hosts(site, "user", *SECRET)
    if rules != "no rules":
        assert not one.run_cli("service", "create", "web", "--port", "80").returncode
        post_policy(one, '[job]\nselect = "name=job"\naccept = []')
    command = site.underlay.hosts[2], sys.executable, "-c", JOIN
    times_s = [float(*read_output(*command)) for _ in range(ROUNDS)]
    check_target(f"seconds to join with {rules}", statistics.median(times_s), MAX_JOIN_S)


@pytest.mark.skipif(not shutil.which("iperf3"), reason="not on this machine: iperf3")
@pytest.mark.parametrize("direction", ["sending", "receiving"])
def test_one_tcp_stream_against_a_node(site, direction):
    """`meshnet run` and `meshnet.join` have the same data path. The node's is in user space."""
    one, two = start_hosts(site, "user", *SECRET)
    site.callback(terminate, [one.namespace.start("iperf3", "--server")])
    wait_until(lambda: ":5201" in list_listening_sockets(one.namespace), TIMEOUT_S, "iperf3")
    client = ["iperf3", "--json", "--time", str(STREAM_S), "--client", one.address()]
    client += ["--reverse"] * (direction == "receiving")
    outputs = {
        "node": lambda: two.namespace.run(*client).stdout,
        "program": lambda: " ".join(read_output(site.underlay.hosts[2], *RUN, *client)),
    }
    rates = {name: [] for name in outputs}
    for _ in range(ROUNDS):
        for name, run in outputs.items():
            rates[name].append(json.loads(run())["end"]["sum_received"]["bits_per_second"])
    node, program = map(statistics.median, rates.values())
    label = f"{direction} {program / 1e9:.2f} Gb/s, relative to a node's {node / 1e9:.2f} Gb/s"
    check_target(label, program / node, MIN_STREAM_RATIO, is_minimum=True)
