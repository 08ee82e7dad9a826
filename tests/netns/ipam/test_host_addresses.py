"""Commands that take a host's overlay address, or that depend on its prefix."""

from netns.fixtures.attaching import AUTO
from netns.fixtures.tools import get_error_line, tcp_listener, wait_until

TIMEOUT_S = 30


def test_commands_know_a_host_by_its_address_and_diagnose_its_missing_route(site):
    one = site.host(1, *AUTO)
    other = site.host(2, "--bridge", "meshbr0", "--address", "10.32.0.2/24", target=1)
    for name, address in ("far", "10.40.0.9/12"), ("near", "10.32.0.9/12"):
        one.attach(site.box(), address, names=[name])
    site.enter_context(tcp_listener(other.namespace, "0.0.0.0", 7000))
    wait_until(lambda: "10.32.0.2" in one.get_endpoints(), TIMEOUT_S, "the host's record")

    name = other.report()["name"]
    for query in "10.32.0.2", "Host-2.mesh.internal.":
        assert one.call_api("GET", "explain", peer=query)["peer"] == name
        assert one.run_cli("ping", "-c1", "--timeout=5", query).returncode == 0
    assert "itself" in get_error_line(one.run_cli("ping", one.address()), 1)

    def check_endpoints(client):
        report = one.call_api("GET", "diagnose", source=client, destination="host-2:7000")
        return next(each for each in report["checks"] if each["check"] == "endpoint")

    assert check_endpoints("near")["status"] == "ok"
    failure = check_endpoints("far")
    assert (failure["status"], "10.32.0.2/24" in failure["detail"]) == ("failed", True)
