"""The shipped Prometheus rules are silent for a healthy node, and each fires on its fault."""

import asyncio
import json
import re
import shutil
import subprocess

import pytest

from meshnet._util.trouble_kinds import load_catalogue
from meshnet.features.metrics.table import METRICS
from support.kubernetes_hosts import wait_until
from support.local_mesh import local_mesh
from support.node_process import LOCAL, get, node
from support.pages import page, section
from support.tree import ROOT

RULES = ROOT / "deploy/prometheus/alerts.yaml"
MINUTES = 30
NO_BACKEND = 'meshnet_troubles{id="service-no-backend"}'
REFUSED = 'meshnet_policy_refused_connections_total{direction="egress"}'
# The alert, and the values of host a's series, in promtool's notation.
FAULTS = [
    ("MeshnetNodeDown", {"up{}": "0+0"}),
    ("MeshnetNodeDown", {"meshnet_ready{}": "0+0"}),
    ("MeshnetHostIsolated", {'meshnet_troubles{id="cut-off"}': "1+0"}),
    ("MeshnetPolicyNotEnforced", {'meshnet_troubles{id="policy-not-enforced"}': "1+0"}),
    ("MeshnetPolicyNotEnforced", {'meshnet_troubles{id="policy-containers-blocked"}': "1+0"}),
    ("MeshnetServiceUnavailable", {NO_BACKEND: "1+0"}),
    ("MeshnetTrouble", {'meshnet_troubles{id="packets-lost"}': "1+0"}),
    ("MeshnetConnectionsRefused", {REFUSED: "0+1"}),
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


def test_notes_and_a_single_refusal_raise_no_alert(healthy, tmp_path):
    notes = (id_ for id_, kind in load_catalogue().items() if kind.level == "note")
    series = {f'meshnet_troubles{{id="{each}"}}': "1+0" for each in notes}
    expect_alerts(tmp_path, [], a=healthy | series | {REFUSED: "0+0x15 1+0"})


def test_rules_name_no_trouble_that_is_neither_a_note_nor_has_its_own_alert():
    own, notes = (each.split("|") for each in re.findall(r'id!~"(.*?)"', RULES.read_text()))
    assert {load_catalogue()[each].level for each in notes} == {"note"}
    assert all(f'meshnet_troubles{{id="{each}"}}' in str(FAULTS) for each in own)


def test_guides_scrape_job_is_valid_and_its_query_names_a_peer(tmp_path):
    async def scrape():
        async with local_mesh(nickname="db") as db, local_mesh(db) as mesh:
            await wait_until(lambda: any(row["rtt_ms"] for row in mesh.report()["connections"]))
            report = mesh.report()
        return [
            (each.name, ",".join(map('{}="{}"'.format, each.labels, values)))
            for each in METRICS
            if "peer" in each.labels
            for values, _ in each.read(report)
        ]

    guide = section(page("guides/fleet.md"), "Monitor the hosts")
    config, query = re.findall(r"```(?:yaml|promql)\n(.*?)```", guide, re.DOTALL)
    shutil.copy(RULES, tmp_path)
    (tmp_path / "prometheus.yml").write_text(config)
    run_promtool("check", "config", tmp_path / "prometheus.yml")
    series = [{"series": f"{n}{{{labels}}}", "values": "1"} for n, labels in asyncio.run(scrape())]
    expected = [{"labels": '{nickname="db"}', "value": 1}]
    check = {"expr": f"count by (nickname) ({query})", "exp_samples": expected}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
    (tmp_path / "test.json").write_text(json.dumps({"tests": [test]}))
    run_promtool("test", "rules", tmp_path / "test.json")


def test_service_that_another_host_reaches_raises_no_alert(healthy, tmp_path):
    expect_alerts(tmp_path, [], a=healthy | {NO_BACKEND: "1+0"}, b=healthy)


def test_every_rule_has_a_fault_whose_series_the_node_exports(healthy):
    assert set(re.findall(r"alert: (\w+)", RULES.read_text())) == {alert for alert, _ in FAULTS}
    known = {*healthy, *(f'meshnet_troubles{{id="{each}"}}' for each in load_catalogue())}
    assert not {name for _, fault in FAULTS for name in fault} - known
