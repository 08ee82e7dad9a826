"""The shipped Prometheus rules are silent for a healthy node, and each fires on its fault."""

import json
import re
import shutil
import subprocess

import pytest

from meshnet.trouble_kinds import load_catalogue
from support.node_process import LOCAL, get, node
from support.tree import ROOT

RULES = ROOT / "deploy/prometheus/alerts.yaml"
MINUTES = 30
NO_BACKEND = 'meshnet_troubles{id="service-no-backend"}'
# The alert, and the values of host a's series, in promtool's notation.
FAULTS = [
    ("MeshnetNodeDown", {"up{}": "0+0"}),
    ("MeshnetNodeDown", {"meshnet_ready{}": "0+0"}),
    ("MeshnetHostIsolated", {'meshnet_troubles{id="cut-off"}': "1+0"}),
    ("MeshnetPolicyNotEnforced", {'meshnet_troubles{id="policy-not-enforced"}': "1+0"}),
    ("MeshnetPolicyNotEnforced", {'meshnet_troubles{id="policy-containers-blocked"}': "1+0"}),
    ("MeshnetServiceUnavailable", {NO_BACKEND: "1+0"}),
    ("MeshnetTrouble", {'meshnet_troubles{id="packets-lost"}': "1+0"}),
    (
        "MeshnetAddressesLow",
        {
            'meshnet_ipam_addresses{state="free"}': "9+0",
            'meshnet_ipam_addresses{state="used"}': "91+0",
        },
    ),
    ("MeshnetWrongPassword", {'meshnet_links_refused_total{by="us",code="wrong_password"}': "0+1"}),
    ("MeshnetForgedTraffic", {'meshnet_drops_total{reason="bad_tag"}': "0+900"}),
    ("MeshnetForgedTraffic", {"meshnet_policy_forged_frames_total{}": "0+90"}),
]


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    """Scrape a real node, and return its series with constant values."""
    with node(tmp_path_factory.mktemp("node"), "--metrics", LOCAL) as served:
        exposition = get(served["metrics"], "/metrics")[2]
    rows = re.findall(r"^(meshnet_\w+)(\{.*\})? (.*)$", exposition, re.M)
    series = {name + (labels or "{}"): f"{value}+0" for name, labels, value in rows}
    series.pop('meshnet_troubles{id="open-network"}', None)  # A test's node has no password.
    return series | {"up{}": "1+0"}


def run_promtool(*arguments):
    if (promtool := shutil.which("promtool")) is None:
        pytest.skip("promtool is not installed, and tools/engines.sh has not unpacked it")
    result = subprocess.run([promtool, *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def expect_alerts(directory, alerts, **hosts):
    """Assert that exactly these alerts fire, once each, after the hosts' series have run."""
    series = [
        {
            "series": name.replace("{", f'{{job="meshnet",instance="{host}",', 1),
            "values": f"{values}x{MINUTES}",
        }
        for host, own in hosts.items()
        for name, values in own.items()
    ]
    query = {
        "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": f"{MINUTES}m",
        "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in alerts],
    }
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [query]}
    (path := directory / "test.json").write_text(
        json.dumps({"rule_files": [str(RULES)], "tests": [test]})
    )
    run_promtool("test", "rules", path)


@pytest.mark.slow
def test_healthy_node_raises_no_alert(healthy, tmp_path):
    expect_alerts(tmp_path, [], a=healthy)


@pytest.mark.slow
@pytest.mark.parametrize(("alert", "fault"), FAULTS)
def test_fault_raises_its_alert_and_no_other(healthy, tmp_path, alert, fault):
    expect_alerts(tmp_path, [alert], a=healthy | fault)


@pytest.mark.slow
def test_mesh_wide_fault_raises_one_alert(healthy, tmp_path):
    fault = healthy | {NO_BACKEND: "1+0", 'meshnet_troubles{id="peer-lost"}': "1+0"}
    expect_alerts(tmp_path, ["MeshnetServiceUnavailable", "MeshnetTrouble"], a=fault, b=fault)


def test_service_that_another_host_reaches_raises_no_alert(healthy, tmp_path):
    expect_alerts(tmp_path, [], a=healthy | {NO_BACKEND: "1+0"}, b=healthy)


def test_every_rule_has_a_fault_whose_series_the_node_exports(healthy):
    assert set(re.findall(r"alert: (\w+)", RULES.read_text())) == {alert for alert, _ in FAULTS}
    known = {*healthy, *(f'meshnet_troubles{{id="{each}"}}' for each in load_catalogue())}
    assert not {name for _, fault in FAULTS for name in fault} - known
