"""Samples of the `netns` tier's oracle and churn tests, with ESP and the flow cache."""

import socket

import pytest

from netns.fixtures.attaching import Site
from netns.fixtures.fast_path import VXLAN_PORT, split_ip_frame
from netns.fixtures.pod_cluster import PodCluster, assert_verdicts
from netns.fixtures.policies import DATA_PATHS
from netns.fixtures.tools import Capture
from netns.policy import test_churn as churn
from support.matrix import deep_only
from support.networkpolicy.cases import CASES, list_connections
from vm.checks import assert_no_kernel_warning

pytestmark = deep_only

_SAMPLED_CASES = CASES[3::24]


@pytest.fixture
def site(kernel, tmp_path, monkeypatch):
    """Make the default options the tests' fast path, and fail unless its packets have ESP."""
    monkeypatch.delitem(DATA_PATHS, "vxlan")
    monkeypatch.setitem(DATA_PATHS, "esp", ())
    with Site(tmp_path) as site, Capture(site.underlay.hub, "port2") as wires:
        yield site
        packets = list(map(split_ip_frame, wires.frames()))
        ports = {int.from_bytes(body[2:4]) for kind, body in packets if kind == socket.IPPROTO_UDP}
        assert VXLAN_PORT not in ports
        assert any(kind == socket.IPPROTO_ESP for kind, _ in packets)
    assert_no_kernel_warning()


def test_the_truth_table_holds_for_real_packets(site):
    cluster = PodCluster(site, "esp")
    refused_flows = [assert_verdicts(cluster, c, list_connections(c)) for c in _SAMPLED_CASES]
    assert any(refused_flows)


def test_a_forbidden_connection_never_succeeds_during_churn(site, monkeypatch):
    monkeypatch.setattr(churn, "STEPS", 1)  # A run completes a round of all actions.
    # A faster prober would take most of the guest's only CPU.
    monkeypatch.setattr(churn, "PROBE_INTERVAL_S", 0.08)
    churn.test_a_forbidden_connection_never_succeeds_during_churn(site, churn.NativeChurn, 0, ())
