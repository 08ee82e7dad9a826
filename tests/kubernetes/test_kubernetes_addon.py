"""The installed add-on: its encryption, its permissions, and what it reports."""

import base64
import contextlib
import json
import ssl
from http.client import HTTPConnection
from ipaddress import ip_address

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kubernetes.addon import DEFAULT_NODES, get_condition
from kubernetes.cluster import API_ADDRESS, get_node_address
from kubernetes.hosts import TIMEOUT_S, map_concurrently, open_socket, wait_until
from kubernetes.images import BUSYBOX_IMAGE, COREDNS_IMAGE
from kubernetes.traffic import MARKER, Capture, Stream
from support.view_client import run_view

ACCOUNT = "--as=system:serviceaccount:meshnet:meshnet"
NAMESPACE_LABEL, WORKLOAD_LABEL = "io.kubernetes.pod.namespace", "meshnet.workload"
ALLOWED = [
    "watch nodes",
    "watch pods --all-namespaces",
    "watch namespaces",
    "watch networkpolicies --all-namespaces",
    *(f"{verb} {kind} -A" for verb in ("list", "watch") for kind in ("services", "endpointslices")),
    "get services/kubernetes -ndefault",
    "patch nodes --subresource=status",
    "get secrets/meshnet -nmeshnet",
    "update secrets/meshnet -nmeshnet",
    "get configmaps/kube-proxy -nkube-system",
    "create events -ndefault",
]
DENIED = [
    *(f"{verb} secrets -nmeshnet" for verb in ("list", "watch", "create")),
    "get secrets/other -nmeshnet",
    "delete secrets/meshnet -nmeshnet",
    "get secrets/meshnet -nkube-system",
    "get configmaps/coredns -nkube-system",
    "update configmaps/kube-proxy -nkube-system",
    *(f"{verb} nodes" for verb in ("patch", "update", "delete")),
    "get nodes --subresource=proxy",
    *(f"{verb} pods -nmeshnet" for verb in ("create", "patch", "delete")),
    "create pods --subresource=exec -nmeshnet",
    "delete networkpolicies -ndefault",
    "patch daemonsets -nmeshnet",
    "create serviceaccounts --subresource=token -nmeshnet",
    "create clusterrolebindings",
]


def list_node_events(cluster, node):
    selector = f"--field-selector=involvedObject.kind=Node,involvedObject.name={node}"
    return [each for each in cluster.get("events", selector) if "meshnet" in json.dumps(each)]


def patch_node_status(cluster, token, node, patch):
    """Send a pod's request as a dry run. kubectl would first read the status, which RBAC denies."""
    context = ssl.create_default_context(cafile=cluster.hub.path("/etc/api.crt"))
    headers = {
        "Authorization": f"Bearer {token}",
        "Content-Type": "application/strategic-merge-patch+json",
    }
    with contextlib.closing(HTTPConnection(API_ADDRESS, 6443)) as api:
        api.sock = context.wrap_socket(open_socket(cluster.hub.pid), server_hostname=API_ADDRESS)
        api.sock.settimeout(TIMEOUT_S)
        api.sock.connect((api.host, api.port))
        api.request("PATCH", f"/api/v1/nodes/{node}/status?dryRun=All", json.dumps(patch), headers)
        response = api.getresponse()
        return response.status, response.read()


def test_healthy_cluster_has_no_trouble_and_no_restart(add_on, pods):
    for node in DEFAULT_NODES:
        wait_until(lambda node=node: not add_on.list_troubles(node), f"no trouble on {node}", 30)
        assert add_on.get_pod(node)["status"]["containerStatuses"][0]["restartCount"] == 0


def test_underlay_carries_no_plaintext(cluster, pods):
    headers = [
        b"".join(ip_address(get_node_address(name, family)).packed for name in ("n1", "n2"))
        for family in cluster.families
    ]
    with (
        Capture(cluster.hub, "n1") as underlay,
        Capture(pods["c"], "eth0") as overlay,
        Stream(pods["a"], pods["c"]),
        Stream(pods["a"], pods["c"], cluster.families[-1]),
    ):
        wait_until(lambda: overlay.count_containing(MARKER) >= 50, "the pod's capture")
        wait_until(
            lambda: sum(map(underlay.count_containing, headers)) >= 50, "the underlay's capture"
        )
    assert underlay.count_containing(MARKER) == 0


def test_generated_key_is_in_no_log(add_on):
    key = add_on.cluster.get("-nmeshnet", "secret/meshnet")["data"]["key"]
    logs = add_on.cluster.kubectl("logs", "-nmeshnet", "-lapp.kubernetes.io/name", "--tail=-1")
    assert logs
    assert base64.b64decode(key).decode().strip() not in logs


def test_service_account_has_only_the_permissions_that_it_needs(add_on):
    def is_allowed(request):
        command = ("auth", "can-i", ACCOUNT, *request.split())
        return {"yes": True, "no": False}[add_on.cluster.kubectl(*command, check=False).strip()]

    requests = [*ALLOWED, *DENIED]
    answers = dict(zip(requests, map_concurrently(is_allowed, requests), strict=True))
    assert [request for request in requests if answers[request]] == ALLOWED


def test_a_pod_can_change_only_the_status_of_its_own_node(add_on):
    cluster, pod = add_on.cluster, add_on.get_pod("n1")["metadata"]["name"]
    create = ("create", "token", "-nmeshnet", "meshnet")
    of_n1 = cluster.kubectl(*create, "--bound-object-kind=Pod", f"--bound-object-name={pod}")
    # A pod has such a token if the feature gate ServiceAccountTokenPodNodeInfo is off.
    without_claim = cluster.kubectl(*create)
    status = {"status": {"conditions": [{"type": "NetworkUnavailable", "status": "True"}]}}
    cases = [
        (of_n1, "n1", status, True),
        (of_n1, "n2", status, False),
        (of_n1, "n1", {"metadata": {"labels": {"a": "b"}}}, False),
        (of_n1, "n1", {"metadata": {"annotations": {"a": "b"}}}, False),
        (without_claim, "n2", status, True),
    ]
    for token, node, patch, is_admitted in cases:
        code, reply = patch_node_status(cluster, token.strip(), node, patch)
        assert code == (200 if is_admitted else 403), (node, patch, reply)
    assert cluster.get("validatingadmissionpolicy/meshnet")["status"]["typeChecking"] == {}


def test_the_devices_are_exempt_from_networkd(add_on):
    exemption = add_on.cluster.host("n1").path("/run/systemd/network/05-meshnet.network")
    assert {"Name=mesh0", "meshbr0", "Unmanaged=yes"} <= set(exemption.read_text().split())


def test_ps_lists_the_pods_of_all_nodes_with_their_metadata(add_on, pods):
    def find_rows():
        rows = json.loads(add_on.meshnet("n3", "ps", "--json"))
        by_image = {row["image"]: row for row in rows}
        by_label = {row["labels"].get("pod"): row for row in rows}
        assert COREDNS_IMAGE in by_image
        assert by_label.keys() >= pods.keys()
        return by_label, by_image[COREDNS_IMAGE]

    rows, coredns = wait_until(find_rows, "the pods in `meshnet ps`")
    for name, pod in pods.items():
        assert rows[name]["host"] == pod.node.name
        assert {each.partition("/")[0] for each in rows[name]["addresses"]} == set(pod.addresses)
        assert (rows[name]["image"], rows[name]["labels"][NAMESPACE_LABEL]) == (
            BUSYBOX_IMAGE,
            "default",
        )
    assert coredns["labels"][NAMESPACE_LABEL] == "kube-system"
    assert coredns["labels"][WORKLOAD_LABEL] == "Deployment/coredns"
    table = add_on.meshnet("n3", "ps")
    assert "kube-system" in table
    assert "Deployment/coredns" in table


def test_live_view_shows_the_pods_and_their_traffic(add_on, pods):
    def find_by_address(state, pod):
        endpoints = state.items["things"].values()
        return next((each for each in endpoints if f'"{pod.address}"' in json.dumps(each)), {})

    def is_complete(state):
        # Both ports of the stream are ephemeral, so the view may take either end for the server.
        ends = {find_by_address(state, pods[name]).get("name") for name in "ac"}
        text = json.dumps(state.items["things"])
        is_described = all(word in text for word in (BUSYBOX_IMAGE, "kube-system", "Deployment/"))
        return is_described and ends in [set(key[:2]) for key in state.flows() if key[2] == "udp"]

    api = add_on.cluster.host("n3").path("/run/meshnet/meshnet.sock")
    with run_view(api) as view, Stream(pods["a"], pods["c"]):
        view.wait_for(is_complete, "the flow between a and c", 120)


def test_health_is_served_locally_and_metrics_to_the_cluster(add_on):
    cluster = add_on.cluster
    for node in cluster.nodes:
        node.run("wget", "-qO-", "http://127.0.0.1:6784/healthz")
        url = f"http://{get_node_address(node.name)}:6782/metrics"
        families = text_string_to_metric_families(cluster.hub.run("wget", "-qO-", url))
        values = {sample.name: sample.value for family in families for sample in family.samples}
        assert (values["meshnet_ready"], values["meshnet_network_open"]) == (1, 0)


def test_network_unavailable_is_cleared(add_on):
    """Cloud providers set this condition, and expect the pod network to clear it."""
    cluster = add_on.cluster
    condition = {"type": "NetworkUnavailable", "status": "True", "reason": "NoRouteCreated"}
    patch = json.dumps({"status": {"conditions": [condition]}})
    cluster.kubectl("patch", "node/n2", "--subresource=status", f"--patch={patch}")

    def are_all_cleared():
        conditions = [get_condition(node, "NetworkUnavailable") for node in cluster.get("nodes")]
        return all(each.get("status") == "False" for each in conditions)

    wait_until(are_all_cleared, "NetworkUnavailable to be false")


@pytest.fixture
def weave_leftovers(add_on):
    """Give n2 the bridge and n3 the CNI configuration that Weave Net leaves."""
    n2, n3 = map(add_on.cluster.host, ("n2", "n3"))
    conflist = {"cniVersion": "1.0.0", "name": "weave", "plugins": [{"type": "weave-net"}]}
    n2.run("ip", "link", "add", "weave", "type", "bridge")
    n3.write("/etc/cni/net.d/10-weave.conflist", json.dumps(conflist))
    yield n2, n3
    n2.run("ip", "link", "delete", "weave", check=False)
    n3.run("rm", "-f", "/etc/cni/net.d/10-weave.conflist")


def test_weave_net_leftovers_are_a_trouble_and_an_event_until_the_remedy_is_run(
    add_on, weave_leftovers
):
    def find_trouble(node):
        troubles = add_on.call(node.name, "/v1/report")["troubles"]
        return next((each for each in troubles if each["id"] == "kubernetes-weave-leftovers"), None)

    def has_warning(node):
        events = list_node_events(add_on.cluster, node.name)
        return any(each["type"] == "Warning" and "Weave" in each["message"] for each in events)

    for node in weave_leftovers:
        trouble = wait_until(lambda node=node: find_trouble(node), f"the trouble on {node}")
        wait_until(lambda node=node: has_warning(node), f"an Event on {node}")
        assert "Weave" in add_on.cluster.kubectl("describe", "node", node.name)
        node.shell(trouble["command"])
    for node in weave_leftovers:
        wait_until(lambda node=node: not find_trouble(node), f"the trouble on {node} to end")
