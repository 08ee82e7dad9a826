"""Every query of the Grafana dashboard returns data from a Prometheus that scrapes two nodes."""

import json
import re
import shutil
from string import Template

import pytest

from meshnet.cli.lab.hosts import Underlay, terminate
from netns.fixtures.firewalls import resolves
from netns.fixtures.tools import wait_until
from support.matrix import deep_only
from support.tree import ROOT

DASHBOARD = json.loads((ROOT / "deploy/prometheus/dashboard.json").read_text())
VARIABLES = {"job": "meshnet", "instance": ".*", "__rate_interval": "1m"}
SERVER = "127.0.0.1:9090"


def list_queries():
    """Return each query, and the labels that its legend or its variable reads."""
    queries = [
        (target["expr"], re.findall(r"{{(\w+)}}", target["legendFormat"]))
        for panel in DASHBOARD["panels"]
        for target in panel["targets"]
    ]
    for variable in DASHBOARD["templating"]["list"]:
        if variable["type"] == "query":
            found = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"])
            queries.append((found[1], [found[2]]))
    return [(Template(query).substitute(VARIABLES), labels) for query, labels in queries]


@deep_only
@pytest.mark.timeout(600)
def test_every_query_returns_data(site, tmp_path):
    if not shutil.which("prometheus"):
        pytest.skip("Prometheus is missing: run tools/engines.sh test")
    one, two = site.pair("--metrics=:6782")
    assert one.attach(site.box()).reaches(two.attach(site.box()).address, 60)
    dns_server = one.address().partition("/")[0]
    wait_until(lambda: resolves(one.namespace, dns_server, "host-2.mesh.internal"), 60, "DNS")
    targets = [f"{Underlay.ipv4(number)}:6782" for number in (1, 2)]
    job = {"job_name": "meshnet", "scrape_interval": "2s", "static_configs": [{"targets": targets}]}
    config = tmp_path / "prometheus.yml"
    config.write_text(json.dumps({"scrape_configs": [job]}))
    options = (f"--config.file={config}", f"--storage.tsdb.path={tmp_path}/data")
    with (tmp_path / "prometheus.log").open("wb") as log:
        listen = f"--web.listen-address={SERVER}"
        site.callback(terminate, [one.namespace.start("prometheus", *options, listen, stdout=log)])

    def run_query(query):
        command = ("promtool", "query", "instant", "--format=json", f"http://{SERVER}", query)
        return json.loads(one.namespace.run(*command).stdout or "[]")

    for query, labels in list_queries():
        for series in wait_until(lambda query=query: run_query(query), 60, query, poll_s=1):
            assert set(labels) <= set(series["metric"]), query
            assert series["value"][1] != "NaN", query

    # For a range query, Grafana would show the last value from before an outage.
    stats = {p["title"]: p["targets"][0] for p in DASHBOARD["panels"] if p["type"] == "stat"}
    assert all(target["instant"] for target in stats.values())

    def read_stat(title):
        query = Template(stats[title]["expr"]).substitute(VARIABLES)
        return [series["value"][1] for series in run_query(query)]

    wait_until(lambda: read_stat("Nodes ready") == ["2"], 60, "two ready nodes", poll_s=1)
    for node in (one, two):
        assert node.stop() == 0
    wait_until(lambda: read_stat("Nodes not responding") == ["2"], 60, "the outage", poll_s=1)
    assert read_stat("Nodes ready") == ["0"]
