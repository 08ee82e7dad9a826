"""Tests the key, the peers and the range of the add-on on a real cluster."""

import base64
import contextlib
import json
from collections.abc import Iterator
from ipaddress import ip_address, ip_network

from kubernetes.addon import DEFAULT_NODES, MANIFEST, AddOn
from kubernetes.cluster import POD_RANGE, Cluster, format_endpoint, get_node_address
from kubernetes.hosts import wait_until
from kubernetes.traffic import Stream
from kubernetes.workloads import Pod, start_pod, wait_for_response
from meshnet.cli.genkey import generate_key
from meshnet.features.kubernetes.membership.snapshot import SNAPSHOT_FILE, read_snapshot

SECRET = ("--namespace=meshnet", "secret/meshnet")
PROXY_CONFIG = ("--namespace=kube-system", "configmap/kube-proxy")
STATE_DIR = "/var/lib/meshnet"


def read_key(cluster: Cluster) -> bytes:
    """Return the key in the Secret, or nothing if the Secret is empty."""
    return base64.b64decode(base64.b64decode(cluster.get(*SECRET).get("data", {}).get("key", "")))


def wait_until_all_use(add_on: AddOn, key: bytes) -> None:
    def uses_only_key(node: str) -> bool:
        snapshot = read_snapshot(add_on.cluster.host(node).path(STATE_DIR))
        return (
            snapshot.keyring.secrets == (key,) and add_on.call(node, "/v1/report")["secrets"] == 1
        )

    wait_until(lambda: all(map(uses_only_key, DEFAULT_NODES)), "all nodes to use only the key")


def test_the_generated_key_survives_changes_to_the_manifest(
    add_on: AddOn, cluster: Cluster
) -> None:
    key = read_key(cluster)
    wait_until_all_use(add_on, key)
    assert cluster.host("n1").path(f"{STATE_DIR}/{SNAPSHOT_FILE}").stat().st_mode & 0o777 == 0o600
    for options in ((), ("--server-side", "--force-conflicts")):
        before = cluster.get(*SECRET)["data"]
        cluster.kubectl("apply", *options, "--filename=-", stdin=MANIFEST.read_text())
        assert cluster.get(*SECRET)["data"] == before

    cluster.kubectl("delete", *SECRET)
    add_on.apply()
    assert wait_until(lambda: read_key(cluster), "the nodes to restore the key") == key
    assert base64.b64encode(key).decode() not in add_on.describe()


def test_changing_the_key_loses_no_traffic(
    add_on: AddOn, cluster: Cluster, pods: dict[str, Pod]
) -> None:
    key = generate_key()
    with Stream(pods["a"], pods["c"]) as stream:
        cluster.kubectl("patch", *SECRET, "--patch", json.dumps({"stringData": {"key": key}}))
        # The restart of a third node forces new handshakes with both ends of the stream.
        cluster.kubectl("delete", "-nmeshnet", "pod", add_on.get_pod("n3")["metadata"]["name"])
        wait_until_all_use(add_on, base64.b64decode(key))
        add_on.wait_for_rollout()
        stream.wait_until_flowing()
        assert stream.list_pauses_s() == []
    assert wait_for_response(pods["a"], pods["d"].address).backend == "d"


@contextlib.contextmanager
def change_cluster_cidr(cluster: Cluster, cidr: str) -> Iterator[None]:
    """Change kube-proxy's ConfigMap temporarily. The running kube-proxy does not read it."""

    def write(text: str) -> None:
        patch = json.dumps({"data": {"config.conf": text}})
        cluster.kubectl("patch", *PROXY_CONFIG, "--patch", patch)

    original = cluster.get(*PROXY_CONFIG)["data"]["config.conf"]
    write(original.replace(POD_RANGE, cidr))
    try:
        yield
    finally:
        write(original)


def test_the_mesh_follows_nodes_and_ranges(
    add_on: AddOn, cluster: Cluster, pods: dict[str, Pod]
) -> None:
    def list_dialled(node: str) -> set[str]:
        targets = add_on.call(node, "/v1/targets")
        return {address for row in targets for address in row["addresses"]}

    cluster.add_node("n4")
    pod = start_pod(cluster, "joined", "n4")
    assert ip_address(pod.address) in ip_network(POD_RANGE)
    for target, source in zip(pod.addresses, pods["a"].addresses, strict=True):
        assert wait_for_response(pods["a"], target) == ("joined", source)
    report = add_on.call("n4", "/v1/report")
    addresses = {format_endpoint(get_node_address("n4", each), 6783) for each in cluster.families}
    assert set(report["addresses"]) == addresses
    assert report["name"] in add_on.call("n1", "/v1/report")["ipam"]["owners"]

    cluster.power_off("n4", erase=True)
    cluster.kubectl("delete", "node/n4", "pod/joined", "--force")
    # The ranges are checked while the grace period of the deleted Node runs.
    expected = {"kubernetes-range-mismatch"}
    with change_cluster_cidr(cluster, "10.200.0.0/16"):
        wait_until(lambda: expected <= add_on.list_troubles("n1"), "the troubles of the range")
    for node in DEFAULT_NODES:
        wait_until(lambda n=node: not addresses & list_dialled(n), f"{node} to forget n4", 180)
        wait_until(lambda n=node: not expected & add_on.list_troubles(n), "the troubles to clear")

    def is_reclaimed() -> bool:
        owners = add_on.call("n1", "/v1/report")["ipam"]["owners"]
        is_whole = sum(owners.values()) == ip_network(POD_RANGE).num_addresses
        return is_whole and report["name"] not in owners

    wait_until(is_reclaimed, "the addresses of n4 to be reclaimed")
