"""meshnet's own services work beside kube-proxy's."""

from kubernetes.cluster import get_node_address
from kubernetes.hosts import wait_until
from kubernetes.workloads import wait_for_response


def test_a_vip_and_a_cluster_ip_lead_to_the_same_pod(add_on, pods):
    cluster, a, c = add_on.cluster, pods["a"], pods["c"]
    options = {"name": "own", "ports": ["80"], "select": ["name=c"], "publish": ["8500:80"]}
    add_on.call("n1", "/v1/services/create", "POST", options)
    try:
        [service] = add_on.call("n1", "/v1/services")["services"]
        for target in (service["addresses"][0], "10.96.1.3"):
            assert wait_for_response(a, target) == ("c", a.address)
            assert wait_for_response(c, target) == ("c", add_on.get_overlay_address("n2"))
        for port in (8500, 30083):
            response = wait_for_response(cluster.outside, f"{get_node_address('n1')}:{port}")
            assert response == ("c", add_on.get_overlay_address("n1"))
    finally:
        add_on.call("n1", "/v1/services/remove", "POST", {"names": ["own"]})
    n1 = cluster.host("n1")
    wait_until(lambda: "meshnet_services" not in n1.run("nft", "list", "tables"), "the cleanup")
    assert wait_for_response(a, "10.96.1.3") == ("c", a.address)
