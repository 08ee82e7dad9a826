"""The add-on's pod on a real cluster: failed updates, its deletion, and the clean-up."""

import pytest

from kubernetes.addon import ADMISSION_POLICY, DAEMON_SET, MANIFEST, get_condition, is_ready
from kubernetes.hosts import wait_until
from kubernetes.policies import STANDARD_POLICIES
from kubernetes.traffic import Stream
from kubernetes.workloads import PLACEMENT, ensure_standard_pods, wait_for_response
from support.matrix import sample

CLEANUP = MANIFEST.with_name("cleanup.yaml")
CLEANUP_PODS = ("-nkube-system", "pods", "--selector=app.kubernetes.io/name=meshnet-cleanup")
DIRECTORIES = "/var/lib/meshnet /run/meshnet /etc/cni/net.d"
SHARED = "/opt/cni/bin /run/systemd"
IPTABLES = [
    f"{family}-{backend}" for family in ("iptables", "ip6tables") for backend in ("nft", "legacy")
]
SYSCTLS = "bridge ipv4/conf/all ipv4/conf/default ipv4/conf/lo ipv6/conf/all ipv6/conf/default"
FAILED_UPDATES = [
    pytest.param("MESHNET_LISTEN=:7001", "pod waiting", id="partition"),
    # The state is that of another network, which the node finds out only after the takeover.
    pytest.param("MESHNET_NETWORK=another", "node not restarted", id="crash"),
]


def list_pods(cluster):
    return {pod["metadata"]["name"]: pod for pod in cluster.get("-nmeshnet", "pods")}


def count_restarts(pod):
    return sum(each["restartCount"] for each in pod["status"].get("containerStatuses", []))


def get_ready_conditions(cluster):
    """Return each Node's readiness, and the time at which it last changed."""
    conditions = [get_condition(node, "Ready") for node in cluster.get("nodes")]
    return [(each["status"], each["lastTransitionTime"]) for each in conditions]


def read_log(cluster, pod):
    return cluster.kubectl("logs", "-nmeshnet", pod)


@pytest.fixture
def closed_port(add_on):
    """Make the hosts' firewalls drop UDP port 7001."""
    chain = "chain input { type filter hook input priority 0; udp dport 7001 drop; }"
    for node in add_on.cluster.nodes:
        node.run("nft", f"table inet closed {{ {chain}; }}")
    yield
    for node in add_on.cluster.nodes:
        node.run("nft", "delete table inet closed")


@pytest.mark.usefixtures("closed_port")
@pytest.mark.parametrize(("variable", "message"), sample(FAILED_UPDATES, 1))
def test_a_failed_update_stalls_while_the_old_pod_resumes(add_on, pods, variable, message):
    cluster = add_on.cluster
    old, conditions = list_pods(cluster), get_ready_conditions(cluster)
    with Stream(pods["a"], pods["c"]) as first, Stream(pods["c"], pods["d"]) as second:
        cluster.kubectl("set", "env", *DAEMON_SET, variable, "HAIRPIN_MODE=false")
        (name,) = wait_until(lambda: list_pods(cluster).keys() - old.keys(), "the new pod")
        wait_until(lambda: message in read_log(cluster, name), "the new pod to fail")
        wait_until(lambda: "HAIRPIN_MODE" in read_log(cluster, name), "the obsolete variable")
        node = list_pods(cluster)[name]["spec"]["nodeName"]
        (resumed,) = (each for each, pod in old.items() if pod["spec"]["nodeName"] == node)
        wait_until(
            lambda: (
                "pod ready" in read_log(cluster, resumed).rpartition("successor takes")[2]
                and "pod resuming" in read_log(cluster, resumed)
            ),
            "the old pod to resume",
        )
        if message == "pod waiting":
            events = ("-ndefault", "events", "--field-selector=reason=MeshnetUpdateStalled")
            wait_until(lambda: cluster.get(*events), "the Event")
        for stream in (first, second):
            stream.wait_until_flowing()
        readiness = {each: is_ready(pod) for each, pod in list_pods(cluster).items()}
        assert readiness == {**dict.fromkeys(old, True), name: False}

        cluster.kubectl("rollout", "undo", *DAEMON_SET)
        add_on.wait_for_rollout()
        for stream in (first, second):
            stream.wait_until_flowing()
    restarts = {name: count_restarts(pod) for name, pod in list_pods(cluster).items()}
    assert restarts == {name: count_restarts(pod) for name, pod in old.items()}
    assert get_ready_conditions(cluster) == conditions


def test_the_manifest_is_valid_for_server_side_apply(add_on):
    options = ("--server-side", "--dry-run=server", "--validate=strict")
    add_on.cluster.kubectl("apply", *options, f"--filename={CLEANUP}")
    # A field conflicts if the manifest differs from its value with the API server's defaults.
    add_on.cluster.kubectl("apply", *options, f"-f{MANIFEST}", f"-f{ADMISSION_POLICY}")


def test_a_deleted_pod_hands_over_to_its_replacement(add_on, pods):
    cluster = add_on.cluster
    conditions, peer = get_ready_conditions(cluster), add_on.call("n1", "/v1/report")["name"]
    deleted = add_on.get_pod("n1")["metadata"]["name"]
    with Stream(pods["a"], pods["c"]) as stream:
        cluster.kubectl("delete", "-nmeshnet", "pod", deleted)
        wait_until(lambda: is_ready(add_on.get_pod("n1")), "the replacement")
        stream.wait_until_flowing()
    assert add_on.call("n1", "/v1/report")["name"] == peer
    assert get_ready_conditions(cluster) == conditions
    assert peer[:8] in add_on.meshnet("n1", "status", "-v")
    assert pods["c"].address in add_on.meshnet("n1", "ps")
    assert "n2" in add_on.meshnet("n1", "explain", "n2")


def list_remains(node):
    """Return the add-on's files, devices and rules on a host."""
    files = node.shell(f"find {DIRECTORIES} -mindepth 1; find {SHARED} -name '*meshnet*'")
    devices = [line.split()[1] for line in node.run("ip", "-o", "link").splitlines()]
    saves = (f"{program}-save" for program in IPTABLES)
    rules = node.shell(" && ".join(["nft list ruleset", *saves, "ip route show table all"]))
    priorities = node.shell("ip -4 rule && ip -6 rule").splitlines()
    return [
        *files.split(),
        *(name for name in devices if not name.startswith(("lo:", "eth0"))),
        *(line for line in rules.splitlines() if "mesh" in line),
        *(line for line in priorities if not line.startswith(("0:", "32766:", "32767:"))),
    ]


def read_sysctls(host):
    lines = host.shell(f"cd /proc/sys/net; grep -rs . {SYSCTLS} || :").splitlines()
    # kube-proxy sets this one in iptables mode, which another test uses.
    return {line for line in lines if not line.startswith("ipv4/conf/all/route_localnet:")}


def run_cleanup(cluster):
    cluster.kubectl("apply", f"--filename={CLEANUP}")
    status = ("rollout", "status", "--timeout=180s", "-nkube-system", "daemonset/meshnet-cleanup")
    cluster.kubectl(*status)


@pytest.mark.last
def test_the_cleanup_removes_everything_and_a_fresh_install_works(add_on, pods):
    cluster = add_on.cluster
    peer = add_on.call("n1", "/v1/report")["name"]
    # This host has never run a node, and forwards packets as the Nodes do.
    sysctls = read_sysctls(cluster.hub)
    assert "ipv4/conf/all/forwarding:1" in sysctls
    for node, program in zip(cluster.nodes, ("iptables-nft", "iptables-legacy"), strict=False):
        node.run(program, "-P", "FORWARD", "DROP")
        wait_until(lambda n=node, p=program: "mesh" in n.run(p, "-S"), "the ACCEPT rules")
    cluster.apply(*STANDARD_POLICIES)
    wait_until(
        lambda: "policy" in cluster.host("n1").run("nft", "list tables inet"), "the policies"
    )
    assert all(map(list_remains, cluster.nodes))

    cluster.kubectl("apply", f"--filename={CLEANUP}")
    wait_until(
        lambda: (
            [get_condition(pod, "PodScheduled").get("reason") for pod in cluster.get(*CLEANUP_PODS)]
            == ["Unschedulable"] * len(cluster.nodes)
        ),
        "the clean-up to wait for the add-on",
    )
    assert wait_for_response(pods["a"], pods["c"].address).backend == "c"

    cluster.kubectl("delete", f"--filename={MANIFEST}")  # This waits for the namespace to go.
    run_cleanup(cluster)
    assert {node.name: list_remains(node) for node in cluster.nodes} == {
        node.name: [] for node in cluster.nodes
    }
    for node in cluster.nodes:
        assert read_sysctls(node) == sysctls
    assert "eth0" not in pods["a"].run("ip", "link"), "a running pod has lost only its device"

    # The runtime completes this deletion once a pod network is installed again.
    cluster.kubectl("delete", "pods", *PLACEMENT, "--wait=false")

    cluster.kubectl("delete", *CLEANUP_PODS)  # Their replacements find clean hosts.
    wait_until(
        lambda: [*map(is_ready, cluster.get(*CLEANUP_PODS))] == [True] * len(cluster.nodes),
        "the second clean-up",
    )

    add_on.install()  # It has to preempt the pods of a forgotten clean-up.
    cluster.kubectl("delete", f"--filename={CLEANUP}")
    add_on.wait_until_connected()
    assert add_on.call("n1", "/v1/report")["name"] != peer
    cluster.kubectl("delete", "pods", *PLACEMENT, "--ignore-not-found")
    cluster.kubectl("delete", "pods", "-nkube-system", "--selector=k8s-app=kube-dns")
    fresh = ensure_standard_pods(cluster)
    assert wait_for_response(fresh["a"], "10.96.1.3") == ("c", fresh["a"].address)
