"""How policies judge the clients of a subnet route, and how `diagnose` reports the verdict."""

import pytest

from meshnet.features.diagnose.checks import check_policy
from support.compiled_host import CompiledHost, allow

FROM_DOCKER0 = {"iifname": "docker0", "meta iifkind": "bridge"}


@pytest.mark.parametrize(("version", "unattached"), [(4, "172.17.0.9"), (6, "fd17::9")])
def test_egress_policy_of_the_host_judges_unattached_containers(version, unattached):
    host = CompiledHost(version)
    host.isolate("host", "egress", allow(None, "443"))
    assert host.send(unattached, "outside", fields=FROM_DOCKER0) == "drop refused_egress"
    assert host.send(unattached, "outside", "tcp", 443, fields=FROM_DOCKER0) == "accept"
    assert host.send("secondary", "outside", fields=FROM_DOCKER0) == "accept"
    assert host.send(unattached, "api", fields=FROM_DOCKER0) == "accept"
    assert host.send(unattached, "outside", fields=FROM_DOCKER0 | {"oifname": "eth0"}) == "accept"
    host.use_skeleton(is_dedicated=False)
    assert host.send(unattached, "outside", fields=FROM_DOCKER0) == "accept"


def test_diagnose_claims_no_ingress_verdict_for_a_server_outside_the_mesh():
    source = {"name": "web", "verdict": "allowed", "reason": "open", "policies": []}
    destination = source | {"name": "192.0.2.1", "reason": "external"}
    flow = {"source": source, "destination": destination, "port": 80}
    [finding] = check_policy({"protocol": "tcp", "flows": [flow]})
    assert finding.status == "ok"
    assert "no policy" in finding.detail
