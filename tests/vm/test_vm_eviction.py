"""With ESP, an evicted host that keeps its SAs exchanges no frame with a member.

test_vm_defaults.py has the case with default options, which runs on each kernel.
"""

import socket
import tempfile
from pathlib import Path

import pytest

from netns.fixtures.attaching import Site
from netns.fixtures.eviction import LockedMesh, check_esp_eviction, run_traffic
from netns.fixtures.fast_path import start_private_switch
from support.flow_cache import expect_hits
from support.matrix import deep_only
from vm.checks import assert_no_kernel_warning

pytestmark = [deep_only, pytest.mark.usefixtures("kernel")]


@pytest.fixture
def site():
    with tempfile.TemporaryDirectory() as directory, Site(Path(directory), 2) as site:
        yield site
    assert_no_kernel_warning()


def test_eviction_deletes_the_sas_of_earlier_keys(site):
    mesh = LockedMesh(site, 2, "--fastpath", "odp", "--rekey-after", "10s")
    check_esp_eviction(mesh, "odp", inbound_sas=2)


def test_eviction_ends_a_takeover_hold(site):
    mesh = LockedMesh(site, 2)
    with run_traffic(mesh, "fastpath") as traffic:
        mesh.hold()
        with expect_hits(mesh.admin):
            traffic.wait_for_frames(("udp", "tcp"))
        traffic.assert_cut_off(socket.IPPROTO_ESP)


def test_eviction_removes_the_flows_of_open_vswitch(site):
    for number, host in enumerate(site.underlay.hosts, 1):
        site.variables[number] = (f"OVS_RUNDIR={start_private_switch(host, site).directory}",)
    check_esp_eviction(LockedMesh(site, 2), "ovs")
