"""The add-on reports a kube-proxy that masquerades pods, although the API does not show that."""

import contextlib

import pytest

from kubernetes.cluster import POD_RANGE, PROXY_MODES
from kubernetes.hosts import wait_until
from kubernetes.policies import build_policy
from support.matrix import deep_only

TROUBLE = "kubernetes-proxy-masquerades"


@deep_only
@pytest.mark.parametrize("mode", PROXY_MODES)
def test_only_the_nodes_whose_proxy_masquerades_report_it(add_on, mode):
    cluster = add_on.cluster
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.set_proxy_mode, PROXY_MODES[0])
        cluster.set_proxy_mode(mode)
        selector = {"podSelector": {"matchLabels": {"pod": "absent"}}}
        cluster.apply(build_policy("proxy", "default", selector))
        stack.callback(cluster.kubectl, "delete", "networkpolicy/proxy")
        config = cluster._format_proxy_config()
        faults = {
            "n2": config.replace(POD_RANGE, "10.1.0.0/16"),
            "n3": f"{config}{mode}:\n  masqueradeAll: true\n",
        }
        with contextlib.ExitStack() as repairs:
            for name, text in faults.items():
                host = cluster.host(name)
                host.stop("kube-proxy")
                repairs.callback(cluster._start_proxy, host)
                host.write("/etc/proxy.yaml", text)
                host.start("kube-proxy", "--config=/etc/proxy.yaml")
                repairs.callback(host.stop, "kube-proxy")
            for name in faults:
                wait_until(lambda n=name: TROUBLE in add_on.list_troubles(n), "the trouble")
            assert TROUBLE not in add_on.list_troubles("n1")
        for name in faults:
            wait_until(lambda n=name: TROUBLE not in add_on.list_troubles(n), "the trouble to end")
