"""The first use of a feature disturbs neither the event loop nor another feature."""

import os
import signal
import time

import pytest

from meshnet.features.policy.service import CALL_TIMEOUT_S
from netns.fixtures.deployment import PORT, Deployment
from netns.fixtures.policies import find_enforcer
from support.matrix import deep_only
from support.tree import ROOT
from support.view_client import run_view

pytestmark = pytest.mark.usefixtures("podman_socket")

# With a cold page cache on an SD card, each module takes tens of milliseconds.
MAX_MODULES = 10


def test_features_are_imported_outside_the_event_loop(site):
    counter = ROOT / "tests/netns/fixtures/import_counter.py"
    lab = Deployment(site, "direct", "--fastpath", "off", "--feature", str(counter))
    lab.start_workloads()
    lab.hosts[0].call_api("GET", "diagnose", source="api", destination=f"db:{PORT}")
    with run_view(lab.hosts[0].api) as view:
        view.wait_for(lambda state: len(state.items["hosts"]) == 2, "both hosts")
    bursts = [burst for host in lab.hosts for burst in host.report()["imports"]]
    assert any(bursts)
    assert [burst for burst in bursts if len(burst) > MAX_MODULES] == []


@deep_only
def test_slow_enforcer_does_not_stop_the_balancer(site):
    lab = Deployment(site, "direct", "--fastpath", "off")
    lab.start_workloads()
    enforcer = find_enforcer(lab.hosts[0])
    os.kill(enforcer, signal.SIGSTOP)
    try:
        time.sleep(2 * CALL_TIMEOUT_S)
    finally:
        os.kill(enforcer, signal.SIGCONT)
    assert [line for line in lab.list_warnings() if "feature failed" in line] == []
