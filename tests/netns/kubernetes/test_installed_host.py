"""The add-on's pod on a host whose node was set up by `meshnet install`, under a real systemd."""

import sys
from pathlib import Path

import pytest

from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.systemd import SystemdHost, find_skip_reason

LAUNCHER = (
    f"timeout 60 {sys.executable} -m meshnet.node.pod --pod-dir=/run/pod --kubernetes-node=n1 "
    "--api-server=https://127.0.0.1:1 --kubernetes-credentials=/run/pod"
)


def test_the_pod_leaves_a_running_or_stopped_service_alone(scratch: Path) -> None:
    if reason := find_skip_reason():
        pytest.skip(f"not on this machine: {reason}")
    with Site(scratch, 1) as site:
        host = site.bare_host(1, SystemdHost)
        host.check_output(f"{COMMAND} install && mkdir /run/pod")
        for action in ("is-active", "stop"):
            host.check_output(f"systemctl {action} meshnet")
            result = host.run(LAUNCHER)
            assert (result.returncode, "meshnet uninstall" in result.stderr) == (1, True)
            assert "kubernetes" not in host.check_output("ls /var/lib/meshnet")
