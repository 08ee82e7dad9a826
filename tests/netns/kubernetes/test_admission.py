"""A pod is isolated when CNI ADD returns, whatever the state of the API server and of the node."""

import os
import signal
import sys
from ipaddress import ip_interface

import pytest

from meshnet.features.cni.protocol import TRY_AGAIN_LATER, CniError
from meshnet.features.kubernetes.policy.marker import write_marker
from netns.fixtures import tools
from netns.fixtures.firewalls import set_br_netfilter
from netns.fixtures.policies import find_enforcer, run_cni, start_api_server, start_kubernetes_host
from netns.fixtures.probes import TIMEOUT_S, Prober, list_probes
from netns.fixtures.standing import CONTINUES, IDLE, RESET, STALLS, UPLOAD, Route, Standing
from netns.fixtures.tools import wait_until
from support.kubernetes_objects import make_namespace, make_network_policy, make_node, make_pod
from support.matrix import deep_only
from support.networkpolicy.cases import app, ingress

POLICIES = "networkpolicies"
POLICY = make_network_policy("db", ingress(app("db"), {"from": [{"podSelector": app("api")}]}))
# Like kube-proxy with several backends, this cannot repeat the translation of a lost flow.
PROXY = """table ip proxy {
  chain in { type nat hook prerouting priority dstnat; ip daddr %s tcp dport %d tcp flags syn dnat to %s:5432; }
}"""  # noqa: E501  # An nftables rule is one line.


def forge_probes(client, server, number):
    """Give a pod another address in its subnet, and return probes from that address."""
    subnet = ip_interface(client.addresses[0]).network
    client.ip(f"addr add {subnet[-10 - number]}/32 dev eth0")
    return list_probes(client, server, source=str(subnet[-10 - number]))


class OneNode:
    """A mock cluster of one Node."""

    def __init__(self, site, prober):
        self.site, self.prober, self.server = site, prober, start_api_server(site)
        self.server.put(make_namespace("default"))
        self.server.put(make_node("n1", site.underlay.ipv4(1)))

    def start(self, *options):
        self.host = start_kubernetes_host(self.site, self.server, 1, *options)

    def create(self, name, label):
        return self.server.put(make_pod(name, "n1", labels={"app": label}))

    def attach(self, pod):
        run_cni(self.host, "ADD", box := self.site.box(), pod)
        return box

    def add(self, name, label=""):
        return self.attach(self.create(name, label or name))

    def wait_for_watch(self, resource, condition):
        def get_watch():
            return self.host.report()["kubernetes"]["watches"][resource]

        wait_until(lambda: condition(get_watch()), TIMEOUT_S, f"the watch of {resource}")

    def has_rules(self):
        return "inet meshnet_policy" in self.host.namespace.run("nft", "list", "tables").stdout


@pytest.fixture
def cluster(site):
    with Prober() as prober:
        yield OneNode(site, prober)


def test_isolation_holds_from_add_through_an_outage_restarts_and_a_relist(cluster):
    server, prober = cluster.server, cluster.prober
    cluster.start()
    api, web = cluster.add("api"), cluster.add("web")
    assert not cluster.has_rules()

    # The cluster's first policy arrives while its watch is in a long backoff.
    cluster.wait_for_watch(POLICIES, lambda watch: watch["synced"])
    server.fail(503, resource=POLICIES, times=1, retry_after_s=300)
    server.end_watches()
    cluster.wait_for_watch(POLICIES, lambda watch: watch["error"])
    server.put(POLICY)
    db = cluster.add("db")
    allowed, refused = list_probes(api, db), list_probes(web, db)
    prober.check(allowed, refused)

    static = cluster.attach(mirror := make_pod("static", "n1", uid="0a1b"))
    prober.check(allowed, list_probes(web, static))
    annotations = {"kubernetes.io/config.mirror": mirror["metadata"]["uid"]}
    server.put(make_pod("static", "n1", annotations=annotations))
    prober.check(list_probes(web, static))

    known, late = cluster.create("known", "db"), cluster.create("late", "db")
    cluster.wait_for_watch("pods", lambda watch: watch["objects"] == 6)
    cluster.attach(cluster.create("barrier", "other"))
    server.interrupt()
    os.kill(cluster.host.report()["kubernetes"]["helper"]["pid"], signal.SIGKILL)
    cluster.wait_for_watch(POLICIES, lambda watch: watch["error"] and not watch["lists"])
    second = cluster.attach(known)
    prober.check(allowed + list_probes(api, second), refused + list_probes(web, second))

    cluster.host.kill()
    prober.check(allowed, refused)
    cluster.host.start()
    with pytest.raises(CniError) as raised:
        cluster.attach(late)
    assert raised.value.code == TRY_AGAIN_LATER
    prober.check(allowed, refused)
    cluster.host.namespace.nft("flush ruleset\n")
    prober.expect(allowed, refused)

    server.patch("pods", "api", {"metadata": {"labels": {"app": "web"}}}, "default")
    server.compact()
    server.start()
    third = cluster.attach(late)
    prober.check(list_probes(db, web), allowed + refused + list_probes(web, third))


def test_enforcement_starts_with_the_permission_and_ends_with_the_option(cluster):
    server, prober = cluster.server, cluster.prober

    def list_event_reasons():
        return [event["reason"] for event in server.list_objects("events")]

    server.put(make_network_policy("future", {"podSelector": {"matchFields": []}}))
    write_marker(cluster.site.directory / "1" / "state", has_policies=False)  # Its last list.
    fault = server.fail(403, resource=POLICIES)
    cluster.start("--port-guards", "--unguarded-namespace=routers")
    db, web = cluster.add("db"), cluster.add("web")
    router = cluster.attach(server.put(make_pod("router", "n1", namespace="routers")))
    probes = list_probes(web, db)
    prober.check(probes + forge_probes(router, db, 1), refused=forge_probes(web, db, 2))

    server.faults.remove(fault)
    cluster.add("other")
    prober.check(refused=probes)
    wait_until(lambda: "MeshnetPolicyNotUnderstood" in list_event_reasons(), TIMEOUT_S, "the Event")

    cluster.host.kill()
    server.interrupt()
    cluster.start("--no-network-policy")
    prober.expect(allowed=probes)
    wait_until(lambda: not cluster.has_rules(), TIMEOUT_S, "the removal of the rules")
    prober.check(allowed=list_probes(web, cluster.add("new")))
    assert cluster.host.report()["policy"]["guarded"] == 0


def test_a_first_policy_finds_a_running_enforcer_which_outlasts_the_last_policy(cluster):
    cluster.start()
    standby = wait_until(lambda: find_enforcer(cluster.host), TIMEOUT_S, "the standby enforcer")
    probes = list_probes(*map(cluster.add, ("web", "db")))
    assert not cluster.has_rules()
    for _ in range(2):
        cluster.server.put(POLICY)
        cluster.prober.expect(refused=probes)
        cluster.server.delete(POLICIES, "db", "default")
        wait_until(lambda: not cluster.has_rules(), TIMEOUT_S, "the removal of the rules")
        assert find_enforcer(cluster.host) == standby


@deep_only
def test_an_empty_enforcer_replaces_the_one_that_holds_an_unused_clusters_facts(
    cluster, monkeypatch
):
    program = (
        "from meshnet.features.policy import service; service.LINGER_S = 0.2;"
        "from meshnet.node.__main__ import main; main()"
    )
    monkeypatch.setattr(tools, "NODE", (sys.executable, "-c", program))
    cluster.server.put(POLICY)
    cluster.start()
    wait_until(cluster.has_rules, TIMEOUT_S, "the rules")
    loaded = find_enforcer(cluster.host)
    cluster.server.delete(POLICIES, "db", "default")
    wait_until(lambda: find_enforcer(cluster.host) not in (None, loaded), TIMEOUT_S, "a standby")
    assert not cluster.has_rules()


@deep_only(cases=["lingering"])
@pytest.mark.parametrize("enforcer", ["standby", "lingering"])
def test_a_default_deny_that_precedes_its_exceptions_cuts_only_forbidden_connections(
    cluster, enforcer
):
    cluster.start()
    if enforcer == "lingering":
        cluster.server.put(POLICY)
        wait_until(cluster.has_rules, TIMEOUT_S, "the rules")
        cluster.server.delete(POLICIES, "db", "default")
        wait_until(lambda: not cluster.has_rules(), TIMEOUT_S, "the removal of the rules")
    api, web, db = map(cluster.add, ("api", "web", "db"))
    node, cluster_ip = cluster.host.namespace, (cluster.host.address(), 80)
    set_br_netfilter(node, True)
    node.nft(PROXY % (*cluster_ip, db.address))
    routes = {
        "allowed": Route(api, db, cluster_ip, 5432),
        "forbidden": Route(web, db, cluster_ip, 5432),
    }
    with Standing(routes, [UPLOAD]) as standing:
        cluster.server.put(make_network_policy("deny", ingress({})))
        cluster.prober.expect(refused=list_probes(api, db))
        cluster.server.put(POLICY)
        cluster.prober.expect(allowed=list_probes(api, db))
        for _ in range(2):  # The second check follows the cut.
            standing.expect(lambda name, _: {CONTINUES if name == "allowed" else RESET})


def test_a_flush_while_the_node_is_down_gives_forbidden_connections_no_grace_period(cluster):
    cluster.server.put(POLICY)
    cluster.start()
    web, db = map(cluster.add, ("web", "db"))
    cluster.prober.check(refused=list_probes(web, db))
    cluster.host.stop()
    cluster.host.namespace.nft("flush ruleset\ntable inet t { chain c { ct state new; }; }\n")
    with Standing({"forbidden": Route(web, db, (db.address, 5432), 5432)}, [IDLE]) as standing:
        cluster.host.start()
        cluster.add("barrier")  # CNI ADD returns only after the enforcer has committed.
        standing.expect(lambda *_: {STALLS})
