"""Benchmarks the Kubernetes add-on's host side: CNI ADD, and the cost of kube-proxy's changes."""

import os
import statistics
import subprocess
import sys
import time
from pathlib import Path

import pytest

from netns.fixtures.attaching import Site
from netns.fixtures.pods import PodPlugin, start_node
from netns.fixtures.routing import get_ruleset
from netns.fixtures.tools import devices, find_skip_reason, in_namespace, wait_until
from support.processes import cpu_with_children_s

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}"
    ),
]

PODS, SAMPLES = 100, 15
CHANGES, SERVICES = 10, 1000
MAX_CPU_RATIO = 1.5


def run_plugin(program, plugin, host, command, box):
    """Run a plugin as a runtime does, and return its wall time and its CPU time in milliseconds."""

    def run():
        config, variables = plugin.build_config(host), plugin.build_variables(command, box)
        cpu_s, wall_s = sum(os.times()[2:4]), time.monotonic()
        subprocess.run([program], input=config, env=variables, stdout=subprocess.PIPE, check=True)
        return 1000 * (time.monotonic() - wall_s), 1000 * (sum(os.times()[2:4]) - cpu_s)

    return in_namespace(host.namespace, run)


@pytest.mark.timeout(600)
def test_add_with_the_carried_interpreter_is_as_cheap_as_with_a_virtualenv(tmp_path_factory):
    plugin = PodPlugin(tmp_path_factory.mktemp("p"))
    carried, installed = plugin.bin / "meshnet-cni", Path(sys.executable).with_name("meshnet-cni")
    with Site(tmp_path_factory.mktemp("s"), hosts=1) as site:
        host = start_node(site, 1)
        first = plugin.add(host, site.box())

        def read_state():
            rules = sorted(get_ruleset(host).split())
            return host.get_allocations(), set(host.get_endpoints()), devices(host.namespace), rules

        before, pods = read_state(), [site.box() for _ in range(PODS + 2 * SAMPLES)]
        for pod in pods[:PODS]:
            run_plugin(carried, plugin, host, "ADD", pod)
        samples = {carried: [], installed: []}
        node_s = cpu_with_children_s(host.process.pid)
        for pod, program in zip(pods[PODS:], [*samples] * SAMPLES, strict=True):
            samples[program].append(run_plugin(program, plugin, host, "ADD", pod))
        node_ms = 1000 * (cpu_with_children_s(host.process.pid) - node_s) / (2 * SAMPLES)
        cpu_ms = {key: statistics.mean(cpu for _, cpu in each) for key, each in samples.items()}
        for name, program in (("carried", carried), ("virtualenv", installed)):
            wall_ms = statistics.median(wall for wall, _ in samples[program])
            print(f"\nADD, {name}: median {wall_ms:.0f} ms; plugin CPU {cpu_ms[program]:.0f} ms")
        print(f"node CPU: {node_ms:.0f} ms")
        valid = [{"containerID": f"{first.pid:064x}", "ifname": "eth0"}]
        assert plugin.run(host, "GC", **{"cni.dev/valid-attachments": valid}) is None
        wait_until(lambda: read_state() == before, 60, "the state from before the pods")
    assert cpu_ms[carried] < MAX_CPU_RATIO * cpu_ms[installed]


def test_changes_by_kube_proxy_cost_less_than_those_by_other_programs(tmp_path_factory):
    costs_ms = {}
    with Site(tmp_path_factory.mktemp("s"), hosts=1) as site:
        host = start_node(site, 1)
        chains = "".join(f"chain service-{n} {{ counter; }}\n" for n in range(SERVICES))
        host.namespace.nft(f"table ip kube-proxy {{\n{chains}}}\ntable ip other {{ }}\n")
        host.namespace.nft("add table ip filter\nadd table ip6 filter\n")  # As a kubelet does.
        for _ in range(2):  # The first check installs the counters, which causes more work.
            host.call_api("POST", "firewall/check")
            time.sleep(1)
        for table in ("kube-proxy", "other"):
            before_s = cpu_with_children_s(host.process.pid)
            for number in range(CHANGES):
                host.namespace.nft(f"add chain ip {table} new-{number}\n")
                time.sleep(1)
            costs_ms[table] = 1000 * (cpu_with_children_s(host.process.pid) - before_s) / CHANGES
            print(f"\none change per second in {table}: {costs_ms[table]:.1f} ms of CPU per second")
    assert costs_ms["kube-proxy"] < costs_ms["other"]
