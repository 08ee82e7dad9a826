"""The reports of the service and policy routes agree with real nodes and packets."""

from functools import partial

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.errors import ApiError
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.policies import attach_labelled, post_policy
from netns.fixtures.services import TIMEOUT_S, Backend, query_tcp
from netns.fixtures.tools import tcp_listener, wait_until

POLICY = '[web]\nselect = "name=web"\naccept = [{{ from = "name=client", ports = [{}] }}]\n'


def test_commands_report_what_the_hosts_do(tmp_path):
    with Site(tmp_path) as site:
        a = site.host(1, *AUTO, "--metrics", ":9100")
        b = site.host(2, *AUTO, target=1)
        c = site.host(3, target=1)  # It has no bridge.
        client = attach_labelled(a, site.box(), name="client")
        site.enter_context(Backend(attach_labelled(b, site.box(), name="web"), "web"))
        site.enter_context(tcp_listener(b.namespace, "0.0.0.0", 8000))

        def is_converged():
            names = [row["names"] for row in a.call_api("GET", "endpoints")]
            states = [row["state"] for row in a.report()["connections"]]
            return ["web"] in names and states == ["established"] * 2

        wait_until(is_converged, TIMEOUT_S, "the first host knows the others and the backend")
        create = partial(a.call_api, "POST", "services/create", name="web", ports=["80:8080"])
        with pytest.raises(ApiError, match="9100"):
            create(publish=["9100:80"])

        def create_until_confirmed():
            report = create(publish=["8000:80", f"{Underlay.ipv4(2)}:8001:80"])
            return not any("confirmed" in each for each in report["warnings"]) and report

        report = wait_until(create_until_confirmed, TIMEOUT_S, "all hosts confirm the service")
        by_host = dict(each.split(": ", 1) for each in report["warnings"][1:])
        assert by_host.keys() == {"host host-2", "host host-3"}
        assert "8000/tcp" in by_host["host host-2"]
        assert "bridge" in by_host["host host-3"]

        def list_used(host):
            rows = host.call_api("GET", "services/show", name="web")["containers"]
            return [row["host"] for row in rows if row["is_used"]]

        for host in (a, c):
            used = wait_until(partial(list_used, host), TIMEOUT_S, "a backend is in use")
            assert used == ["host-2"]
        vip = report["service"]["addresses"][0]
        create(name="host-2")
        rows = a.call_api("GET", "dns/lookup", name="host-2.host")
        assert {row["kind"] for row in rows} == {"host"}
        for port, verdict in ((80, "refused"), (8080, "allowed")):
            post_policy(a, POLICY.format(port))
            judged = a.call_api("GET", "policy/test", source="client", destination=vip, port="80")
            assert (judged["verdict"], judged["service"]) == (verdict, "web")
        assert query_tcp(client, vip).name == "web"
