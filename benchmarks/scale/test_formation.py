"""Measures a cold start of real nodes that all dial one host, judged by pings between random pairs.

The nodes have the options of `meshnet install`: a password, a bridge, IPAM and DNS.
FORMATION_NODES, FORMATION_RUNS and FORMATION_WATCH_S override the defaults.
"""

import compileall
import contextlib
import math
import os
import random
import re
import statistics
import subprocess
import sys
import time
from collections import Counter

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.errors import CloseCode
from scale import address_probe
from support.former_release import FOURTH_RELEASE, environment_of, environment_of_release
from support.processes import cpu_with_children_s
from support.tree import ROOT
from targets import check_target

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(7200),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

NODES = int(os.environ.get("FORMATION_NODES", "150"))
RUNS = int(os.environ.get("FORMATION_RUNS", "5"))
WATCH_S = float(os.environ.get("FORMATION_WATCH_S", "300"))
ADDRESS = re.compile(rf"{address_probe.MARKER} (\S+)\n")
LIMIT_S = 600.0
PINGS, CONCURRENT_PINGS = 100, 20


class Fleet:
    """Nodes that start at the same moment, each in its own namespace and scheduling group."""

    def __init__(self, stack, count, environment, directory):
        # An installed package is compiled.
        compileall.compile_dir(f"{environment['PYTHONPATH']}/meshnet", quiet=1)
        self.hosts = stack.enter_context(Underlay(count)).hosts
        self.logs = [directory / f"{number}.log" for number in range(count)]
        self.addresses = {}
        self.nodes = []
        for number, host in enumerate(self.hosts):
            command = host.command(
                # Real hosts differ in their uptime, to which the live view aligns its polls.
                *("unshare", "--time", f"--boottime={number}", f"--monotonic={number}"),
                *("sh", "-c", 'read _; exec "$@"', "-", sys.executable, "-m", "meshnet.node"),
                *("--nickname", f"h{number}", "--state-dir", f"{directory}/{number}"),
                *("--api", f"{directory}/{number}/api", "--feature", address_probe.__file__),
                *("--password", "only for this benchmark", "--address", "auto"),
                *([Underlay.ipv4(1)] if number else []),
            )
            with self.logs[number].open("w") as log:
                node = subprocess.Popen(
                    command,
                    env=environment | {address_probe.PEERS_VARIABLE: str(count - 1)},
                    stdin=subprocess.PIPE,
                    stderr=log,
                    start_new_session=True,
                )
            self.nodes.append(stack.enter_context(node))
        for node in self.nodes:
            stack.callback(node.kill)
        self.started_at = time.monotonic()
        for node in self.nodes:
            node.stdin.close()

    def measure_cpu_s(self):
        return sum(cpu_with_children_s(node.pid) for node in self.nodes)

    def is_ready(self):
        for host, node, log in zip(self.hosts, self.nodes, self.logs, strict=True):
            assert node.poll() is None, log.read_text()[-500:]
            if host not in self.addresses and (found := ADDRESS.search(log.read_text())):
                self.addresses[host] = found[1]
        return len(self.addresses) == len(self.hosts)

    def answers_pings(self):
        """Return True if 99 of 100 random pairs get a reply within 5 s."""
        failures = 0
        for _ in range(PINGS // CONCURRENT_PINGS):
            pairs = [random.sample(self.hosts, 2) for _ in range(CONCURRENT_PINGS)]
            commands = [one.command("ping", "-nc1", "-w5", self.addresses[to]) for one, to in pairs]
            pings = [subprocess.Popen(each, stdout=subprocess.DEVNULL) for each in commands]
            failures += sum(ping.wait() != 0 for ping in pings)
            if failures > 1:
                return False
        return True

    def form(self, max_cpu_s=math.inf):
        """Return the time from the start until the last ping, or infinity at a limit."""
        while time.monotonic() < self.started_at + LIMIT_S and self.measure_cpu_s() < max_cpu_s:
            if self.is_ready() and (len(self.hosts) == 1 or self.answers_pings()):
                return time.monotonic() - self.started_at
            time.sleep(2.0)
        return math.inf

    def count_lost_links(self):
        """Count the ends of failed links. An agreed close can reach the other end as a reset."""
        agreed = CloseCode.UNNEEDED_LINK.text, CloseCode.DUPLICATE_LINK.text
        closed, failed = Counter(), Counter()
        for text in (log.read_text() for log in self.logs):
            name = re.search(r"node started peer=(\w+)", text)[1]
            for peer, reason in re.findall(r'link lost peer=(\w+) reason="?([^"\n]*)', text):
                (closed if reason in agreed else failed)[name, peer] += 1
        resets = Counter({(peer, name): count for (name, peer), count in closed.items()}) - closed
        return (failed - resets).total()


def test_large_mesh_forms_and_keeps_its_links(tmp_path_factory):
    times, losses = [], []
    for _ in range(RUNS):
        with contextlib.ExitStack() as stack:
            fleet = Fleet(stack, NODES, environment_of(ROOT), tmp_path_factory.mktemp("f"))
            times.append(fleet.form())
            print(f"\n{NODES} nodes: {times[-1]:.0f} s, {fleet.measure_cpu_s():.0f} CPU s")
            if WATCH_S:
                lost_before = fleet.count_lost_links()
                time.sleep(WATCH_S)
                losses.append(fleet.count_lost_links() - lost_before)
                print(f"then {losses[-1]} lost links")
                assert fleet.answers_pings()
    check_target(f"{NODES} nodes answer pings, s", statistics.median(times), 180)
    if losses:
        check_target(f"links lost in the next {WATCH_S:g} s", max(losses), 0)


def test_formation_takes_half_the_cpu_time_of_release_0_3(tmp_path_factory):
    def measure(count, environment, max_cpu_s=math.inf):
        with contextlib.ExitStack() as stack:
            fleet = Fleet(stack, count, environment, tmp_path_factory.mktemp("f"))
            print(f"\n{count} nodes: {fleet.form(max_cpu_s):.0f} s")
            return fleet.measure_cpu_s()

    def measure_without_start(environment, max_cpu_s=math.inf):
        start_s = 80 * measure(1, environment)
        used_s = measure(80, environment, start_s + max_cpu_s) - start_s
        print(f"{used_s:.0f} CPU s, plus {start_s:.0f} to start the processes")
        return used_s

    ratios = []
    for _ in range(RUNS):
        now_s = measure_without_start(environment_of(ROOT))
        # Release 0.3 may never form. It is then stopped, and the ratio is an upper bound.
        before_s = measure_without_start(environment_of_release(FOURTH_RELEASE), 2.5 * now_s)
        ratios.append(now_s / before_s)
    check_target("CPU time of 80 nodes, relative to 0.3", statistics.median(ratios), 0.5)
