"""The test cluster leaves nothing on the machine, even if its owner is killed."""

import subprocess
import sys
from pathlib import Path

from kubernetes.hosts import Host, wait_until
from support.matrix import deep_only
from support.tree import ROOT

OWNER = """
import sys
from kubernetes.cluster import Cluster
with Cluster.create_temporary() as cluster:
    cluster.up(nodes=0)
    print(cluster.hub.directory, flush=True)
    sys.stdin.read()
"""


@deep_only
def test_cluster_is_removed_after_sigkill_of_its_owner():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", OWNER], cwd=ROOT / "tests", **pipes) as owner:
        hub = Host(Path(owner.stdout.readline().strip()))
        cgroups = [*map(Path, (hub.directory / "cgroups").read_text().split())]
        assert hub.find_processes("kube-apiserver")
        owner.kill()
    wait_until(lambda: not hub.directory.parents[1].exists(), "the watchdog")
    # The kernel removes a cgroup only after all its processes have exited.
    assert [path for path in cgroups if path.exists()] == []
