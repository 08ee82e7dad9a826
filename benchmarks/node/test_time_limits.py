"""Holds the outages and event-loop stalls that the tests marked ``timed`` measure to their limits.

Run with `pytest -s`, as root. Each figure is the median of five runs of its test.
"""

import json
import statistics
import subprocess
import sys
from collections import defaultdict

import pytest

from kubernetes.cluster import Cluster, find_skip_reason
from support.limits import PREFIX
from support.tree import ROOT

pytestmark = pytest.mark.long

ROUNDS = 5


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("tier", ["loopback", "netns", "uml"])
def test_the_median_of_each_measurement_is_within_its_limit(tier):
    check_medians(tier, ["-m", "timed", f"tests/{tier}"])


@pytest.mark.timeout(3600)
def test_the_page_shows_each_planted_fault_within_its_limit(monkeypatch):
    monkeypatch.setenv("DEEP", "1")
    check_medians("planted faults", ["tests/netns/containers/test_compose.py::TestPlantedFaults"])


@pytest.mark.timeout(3600)
def test_each_path_through_nat_and_over_tcp_comes_up_within_its_limit(monkeypatch):
    monkeypatch.setenv("DEEP", "1")
    files = [f"tests/netns/underlay/test_{name}.py" for name in ("nat_traversal", "tcp_fallback")]
    check_medians("NAT and blocked UDP", ["-m", "timed", *files])


@pytest.mark.timeout(7200)
def test_the_page_shows_each_fault_on_kubernetes_within_its_limit(monkeypatch):
    if reason := find_skip_reason():
        pytest.skip(f"not on this machine: {reason}")
    monkeypatch.setenv("DEEP", "1")
    with Cluster.create_temporary() as cluster:
        cluster.up()
        monkeypatch.setenv("CLUSTER_DIR", str(cluster.directory))
        selection = ["tests/kubernetes/test_kubernetes_view.py", "-k", "name_the_fault"]
        check_medians("faults on Kubernetes", selection)


def check_medians(title, selection):
    values = defaultdict(list)
    for number in range(1, ROUNDS + 1):
        print(f"\n{title}: run {number} of {ROUNDS}", end="", flush=True)
        command = [sys.executable, "-m", "pytest", "-rP", *selection]
        result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stdout
        for line in result.stdout.splitlines():
            if line.startswith(PREFIX):
                label, value, limit = json.loads(line.removeprefix(PREFIX))
                values[label, limit].append(value)
        if not values:
            assert "passed" not in result.stdout.splitlines()[-1], "no test reported a measurement"
            pytest.skip(f"not on this machine: the timed tests of {title} are skipped")
    medians = {key: statistics.median(each) for key, each in values.items()}
    for (label, limit), median in medians.items():
        print(f"\n{label}: {median:.3f} (limit {limit})", end="")
    assert not [label for (label, limit), median in medians.items() if median > limit]
