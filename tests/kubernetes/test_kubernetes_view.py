"""`kubectl meshnet view` opens the live view, which names the faults of an application."""

import json
import re
import time

import pytest

from kubernetes.cluster import API_ADDRESS, Cluster
from kubernetes.hosts import run, wait_until
from kubernetes.shop import Shop, list_view_hosts, open_view, run_view_plugin
from kubernetes.shop_faults import FAULTS, get_fault, misspell_name
from kubernetes.workloads import build_pod, get_cluster_ip, wait_for_response
from meshnet.containers.labels import POD_NAME
from support.graph_geometry import find_graph_defects
from support.limits import report_measurement
from support.matrix import deep_only, sample
from support.symptoms import expect_quiet, expect_symptom, set_options, watch_symptom


@pytest.fixture(scope="module")
def url(shared_add_on):
    shared_add_on.restore()
    with run_view_plugin(shared_add_on.cluster) as found:
        yield found


@pytest.fixture(scope="class")
def shop(cluster, url):
    with Shop(cluster).deploy() as deployed:
        yield deployed


@pytest.fixture(scope="class")
def page(shop, url):
    with open_view(shop.cluster, url) as opened:
        yield opened


def fetch(cluster: Cluster, url: str) -> dict:
    enter = "nsenter", f"-t{cluster.hub.pid}", "--net"
    return json.loads(run(*enter, "curl", "-sS", "--noproxy", "*", "--max-time", 30, url))


def list_health(add_on) -> dict[str, str]:
    """Return the pods' health as n1 knows it."""
    rows = add_on.call("n1", "/v1/endpoints")
    return {row["labels"].get(POD_NAME): row["health"] for row in rows}


def test_one_command_opens_the_view(add_on, pods, url):
    cluster = add_on.cluster
    base, _, token = url.partition("?")
    assert base.startswith("http://127.0.0.1:")
    assert "wrong_token" in str(fetch(cluster, f"{base}v1/live/at?t={time.time()}"))

    def list_addresses() -> set[str]:
        things = fetch(cluster, f"{base}v1/live/at?t={time.time()}&{token}")["things"]
        return {address for each in things for address in each["addresses"]}

    wait_until(lambda: {pod.address for pod in pods.values()} <= list_addresses(), "the pods")
    assert list_view_hosts(cluster)

    def list_callers_of_c() -> set[str]:
        snapshot = fetch(cluster, f"{base}v1/live/at?t={time.time()}&window=60&{token}")
        [c] = (each["id"] for each in snapshot["services"] if each["name"] == "c")
        callers = {each["from"] for each in snapshot["flows"] if each.get("service") == c}
        return {a for e in snapshot["things"] if e["id"] in callers for a in e["addresses"]}

    wait_for_response(pods["a"], "10.96.1.3")
    wait_until(lambda: pods["a"].address in list_callers_of_c(), "the ClusterIP's flow", 60)


def test_a_pod_shows_its_usage_restarts_processes_and_listeners(add_on, pods, url):
    """Only one of the pod's containers has limits, so the pod's own cgroup has none."""
    cluster, pod = add_on.cluster, build_pod("busy", "n2")
    [server] = pod["spec"]["containers"]
    script = "[ -e /state/ran ] || { : > /state/ran; exit 1; }; httpd -p 127.0.0.1:81; "
    pod["spec"]["volumes"] = [{"name": "state", "emptyDir": {}}]
    pod["spec"]["containers"].append(
        {
            "name": "busy",
            "image": server["image"],
            "command": ["sh", "-c", script + "while :; do :; done"],
            "resources": {"limits": {"cpu": "100m"}},
            "volumeMounts": [{"name": "state", "mountPath": "/state"}],
        }
    )
    cluster.apply(pod)
    try:
        base, _, token = url.partition("?")
        seen = {}

        def is_complete() -> bool:
            state = fetch(cluster, f"{base}v1/live/at?t={time.time()}&{token}")
            for item in (each for each in state["things"] if each["name"].startswith("busy")):
                seen.update(item, usage=state["usage"].get(item["id"]))
                seen.update(fetch(cluster, f"{base}v1/live/details?of={item['id']}&{token}"))
            cpu, memory, pressure = seen.get("usage") or (0, 0, 0)
            return (
                (seen.get("restarts"), seen.get("ports")) == (1, ["tcp/80", "tcp/81"])
                and {"name": "httpd", "count": 2} in seen["processes"]
                and (0.05 < cpu < 0.2 and 0 < memory < 2**26 and pressure > 0.5)
            )

        wait_until(is_complete, "the pod's usage and contents", 120)
        assert {"proto": "tcp", "address": "127.0.0.1", "port": 81} in seen["listeners"]
        assert (seen["error"], seen.get("cpu_limit")) == ("", None)
    finally:
        cluster.kubectl("delete", "pod", "busy")


def test_a_failing_readiness_probe_makes_a_pod_unhealthy(add_on, pods):
    probe = {"tcpSocket": {"port": 81}, "periodSeconds": 1}
    add_on.cluster.apply(build_pod("unready", "n2", readinessProbe=probe))
    expected = {"c": "healthy", "unready": "unhealthy"}
    try:
        wait_until(lambda: expected.items() <= list_health(add_on).items(), "the pods' health", 60)
    finally:
        add_on.cluster.kubectl("delete", "pod", "unready")


def test_the_inventory_lists_services_with_their_backends(add_on, pods):
    socket = add_on.cluster.host("n1").path("/run/meshnet/meshnet.sock")
    options = "-sN", "--noproxy", "*", "--max-time", 4, "--unix-socket", socket
    stream = run("curl", *options, "http://localhost/v1/view/records", check=False)
    events = [json.loads(line[5:]) for line in stream.splitlines() if line.startswith("data:")]
    lines = [json.loads(text) for peer, text in events if not peer]
    facts = {k: v for _, kind, value in lines if kind == "facts" for k, v in value.items()}
    service = facts["service/default/c"]
    assert service["addresses"] == [get_cluster_ip("c", each) for each in add_on.cluster.families]
    assert service["ports"] == [{"protocol": "tcp", "port": 80, "target": 80}]
    assert service["backends"] == [{"address": pods["c"].address, "state": "ready", "reason": ""}]
    assert facts["service/default/kubernetes"]["backends"][0]["address"] == API_ADDRESS


def diagnose(shop, connection):
    """Return the check that `meshnet diagnose` names first. One run may time out."""
    report = shop.run_meshnet("diagnose", *connection.split())
    if "did not respond in time" in str(report):
        report = shop.run_meshnet("diagnose", *connection.split())
    assert "did not respond in time" not in str(report)
    assert report["first"], report
    return next(row for row in report["checks"] if row["check"] == report["first"])


class TestPlantedFaults:
    @pytest.mark.parametrize("name", sample(FAULTS, 2))
    def test_page_and_commands_name_the_fault(self, shop, page, name):
        fault = get_fault(shop, name)
        set_options(page, by=fault.symptom.by, window=15)
        expect_quiet(page)
        get_shown_at = watch_symptom(page, fault.symptom)
        with fault.plant(shop) as planted_at:
            expect_symptom(page, fault.symptom)
            report_measurement("time to the page, in s", get_shown_at() - planted_at, 5.0)
            assert find_graph_defects(page) == []
            if fault.connection:
                check = diagnose(shop, fault.connection)
                assert check["cause"] == fault.cause, check
            if fault.failure:
                template = "{outcome} {source[service]} -> {destination[name]}:{port}"
                rows = shop.run_meshnet("flows", "--failed", "--since=15s")
                assert any(re.match(fault.failure, template.format_map(row)) for row in rows), rows
        shop.wait_until_served()
        expect_quiet(page)

    @deep_only
    def test_diagnose_names_a_misspelt_service(self, shop):
        """CoreDNS answers the pods' queries, so the page cannot report this fault."""
        with misspell_name(shop):
            check = diagnose(shop, f"web.shop@{shop.away} cahce:11211")
        assert (check["cause"], check["remedy"]) == ("unknown-name", "Did you mean cache.shop?")
