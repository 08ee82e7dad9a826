"""`meshnet diagnose` names faults between pods and Services."""

from kubernetes.hosts import wait_until
from kubernetes.workloads import build_service


def test_diagnose_names_the_failing_check(add_on, pods):
    def find_failure(destination: str) -> str:
        report = add_on.call("n3", f"/v1/diagnose?source=a&destination={destination}")
        return report["first"] if report["verdict"] == "failed" else ""

    assert find_failure("c:80") == find_failure("10.96.1.3:80") == ""
    assert find_failure("cc:80") == "name"
    assert find_failure("c:81") == "backends"
    assert find_failure(f"{pods['c'].address}:81") == "listener"
    policy = {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "isolate-c"},
        "spec": {"podSelector": {"matchLabels": {"pod": "c"}}, "policyTypes": ["Ingress"]},
    }
    add_on.cluster.apply(build_service("empty", "absent", 30099), policy)
    try:
        assert find_failure("empty:80") == "backends"
        wait_until(lambda: find_failure("c:80") == "policy", "the denial", 60)
    finally:
        add_on.cluster.kubectl("delete", "service/empty", "networkpolicy/isolate-c")
    wait_until(lambda: not find_failure("c:80"), "the policy's removal", 60)
