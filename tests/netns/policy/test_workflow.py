"""The commands take a mesh from an audit to an enforced policy, as real packets confirm."""

import json
from ipaddress import ip_address, ip_network

import pytest

from netns.fixtures.policies import apply_policy, attach_labelled, start_hosts
from netns.fixtures.probes import Prober, list_probes
from netns.fixtures.tools import wait_until
from support.view_failures import read_failures

pytestmark = pytest.mark.usefixtures("podman_socket")

AUDIT_ALL = '[all]\nselect = "kind=container"\naccept = []\nconnect = []\naudit = true\n'
# A label that would end its selector, its TOML string and its rule if it were not quoted.
API = 'api,kind=host" }, {'


def test_audit_suggest_and_apply_allow_exactly_the_observed_flows(site):
    one, two = start_hosts(site)
    db = attach_labelled(two, site.box(), name="db-1", service="db")
    api = attach_labelled(one, site.box(), name="api-1", service=API)
    other = attach_labelled(one, site.box(), name="other")
    observed = list_probes(api, db, 5432)
    unobserved = list_probes(api, db, 22) + list_probes(other, db, 5432) + list_probes(db, api)
    addresses = {probe.address for box in (db, api, other) for probe in list_probes(db, box)}
    for host in (one, two):
        wait_until(lambda h=host: addresses <= h.get_endpoints().keys(), 15, "all endpoints")

    assert (
        one.call_api("GET", "policy/test", source="other", destination="db", port=1)["verdict"]
        == "allowed"
    )
    report = one.call_api("GET", "policy/refused")
    assert (report["flows"], report["warnings"]) == ([], [])
    assert any(ip_address(db.address) in ip_network(each) for each in report["ipam_ranges"])
    assert [host.report()["policy"]["policies"] for host in (one, two)] == [0, 0]

    with Prober() as prober:
        apply_policy(one, AUDIT_ALL)
        prober.check(observed)
        flows = json.loads(two.run_cli("policy", "refused", "--to", "db", "--json").stdout)["flows"]
        assert {(f["host"], f["direction"], f["source_name"], f["action"]) for f in flows} == {
            ("host-1", "egress", "api-1", "audited"),
            ("host-2", "ingress", "api-1", "audited"),
        }
        assert [read_failures(host.api, "denied") for host in (one, two)] == [{}, {}]
        apply_policy(two, one.run_cli("policy", "suggest", "--enforce").stdout)
        prober.check(observed, unobserved)

        allowed = one.run_cli("policy", "test", "api-1", "db", "5432/udp", "--json")
        ends = [
            f[end] for f in json.loads(allowed.stdout)["flows"] for end in ("source", "destination")
        ]
        assert (allowed.returncode, [end["reason"] for end in ends]) == (0, ["rule"] * 4)
        refused = one.run_cli("policy", "test", "other", db.address, "5432")
        assert (refused.returncode, "[all] or [db]" in refused.stdout) == (3, True)
        flows = one.call_api("GET", "policy/refused", source="other", action="refused")["flows"]
        assert {(flow["destination_name"], flow["port"]) for flow in flows} == {("db-1", 5432)}

        assert "\nPolicy " in two.run_cli("status", "-v").stdout

        shown = one.run_cli("policy", "show", "--host", "host-2")
        assert shown.returncode == 0, shown.stderr
        report = one.call_api("POST", "policy/apply", content=shown.stdout, prune=True)
        assert [change["action"] for change in report["changes"]] == ["unchanged"] * 3
        assert two.run_cli("policy", "rm", *(c["name"] for c in report["changes"])).returncode == 0
        assert [host.report()["policy"]["policies"] for host in (one, two)] == [0, 0]
        prober.check(unobserved)
