"""The faults of netns/fixtures/compose_faults.py, as they occur on Kubernetes.

Each fault is a context manager that repairs it on exit. It yields the Unix time at which the fault
began, or an earlier one.
"""

import contextlib
import json
import time
from datetime import datetime
from pathlib import Path

from kubernetes.addon import get_condition, is_ready
from kubernetes.hosts import wait_until
from kubernetes.policies import build_policy
from kubernetes.workloads import locate_pod
from netns.fixtures.compose_faults import Fault
from support.symptoms import Symptom

_LOSS_PERCENT = 20


@contextlib.contextmanager
def kill_host(shop):
    """Unplug a node, which then sends no FIN, RST or ARP reply, like a host without power."""
    started_at = time.time()
    shop.cluster.hub.run("ip", "link", "set", shop.away, "nomaster")
    try:
        yield started_at
    finally:
        shop.cluster.hub.run("ip", "link", "set", shop.away, "master", "lan")


@contextlib.contextmanager
def stop_database(shop):
    """Scale the database to zero. It serves until the end of its grace period."""
    [db] = (locate_pod(shop.cluster, each) for each in shop.list_pods("db"))
    alive_at = [time.time()]

    def has_exited():
        now = time.time()
        if is_alive := Path(f"/proc/{db.pid}").exists():
            alive_at.append(now)
        return not is_alive

    shop.kubectl("scale", "statefulset/db", "--replicas=0")
    try:
        wait_until(has_exited, "the database to exit")
        yield alive_at[-1]
    finally:
        shop.kubectl("scale", "statefulset/db", "--replicas=1")


def use_wrong_port(shop):
    return _redeploy(shop, "web", "DB", "db:5432", "db:5433")


def use_wrong_target_port(shop):
    return _patch_service(shop, "db", "ports/0/targetPort", 5432, 5433)


def misspell_name(shop):
    return _redeploy(shop, "web", "CACHE", "cache:11211", "cahce:11211")


@contextlib.contextmanager
def deny_by_policy(shop):
    """Apply a NetworkPolicy that admits only `api` to the database, and so omits `web`."""
    db, api = ({"podSelector": {"matchLabels": {"app": app}}} for app in ("db", "api"))
    started_at = time.time()
    shop.cluster.apply(build_policy("protect-db", "shop", db | {"ingress": [{"from": [api]}]}))
    try:
        yield started_at
    finally:
        shop.kubectl("delete", "networkpolicy/protect-db")


@contextlib.contextmanager
def fail_readiness_probe(shop):
    """Remove the file that a replica's probe requests, and wait until its pod is not ready."""
    replica = shop.find_replica()
    replica.run("rm", "/tmp/ready")
    try:
        unready = wait_until(
            lambda: [each for each in shop.list_pods("web") if not is_ready(each)], "an unready pod"
        )
        yield min(map(_get_transition_time, unready))
    finally:
        replica.run("touch", "/tmp/ready")


@contextlib.contextmanager
def exhaust_cpu_limit(shop):
    """Start a runaway job in the database's container."""
    job = "touch /tmp/job; while [ -e /tmp/job ]; do :; done >/dev/null 2>&1 &"
    shop.kubectl("exec", "db-0", "--", "sh", "-c", job)
    try:
        [db] = (locate_pod(shop.cluster, each) for each in shop.list_pods("db"))
        yield Path(f"/proc/{db.pid}/root/tmp/job").stat().st_mtime
    finally:
        shop.kubectl("exec", "db-0", "--", "rm", "/tmp/job")


def select_no_pods(shop):
    return _patch_service(shop, "web", "selector/app", "web", "www")


@contextlib.contextmanager
def drop_packets(shop):
    """Drop a fifth of the underlay's packets between two nodes, in both directions."""
    pairs = f"{shop.home} . {shop.away}, {shop.away} . {shop.home}"
    rule = f"iifname . oifname {{ {pairs} }} numgen random mod 100 < {_LOSS_PERCENT} drop"
    chain = f"chain c {{ type filter hook forward priority 0; {rule}; }}"
    started_at = time.time()
    shop.cluster.hub.run("nft", f"table bridge loss {{ {chain}; }}")
    try:
        yield started_at
    finally:
        shop.cluster.hub.run("nft", "delete table bridge loss")


def listen_on_loopback(shop):
    return _redeploy(shop, "cache", "LISTEN", "0.0.0.0:11211", "127.0.0.1:11211")


@contextlib.contextmanager
def _redeploy(shop, app, variable, correct, mistaken):
    def deploy(value):
        shop.kubectl("set", "env", f"deployment/{app}", f"{variable}={value}")
        shop.kubectl("rollout", "status", f"deployment/{app}", "--timeout=180s")

    try:
        deploy(mistaken)
        pods = (each for each in shop.list_pods(app) if "deletionTimestamp" not in each["metadata"])
        yield min(map(_get_transition_time, pods))
    finally:
        deploy(correct)


@contextlib.contextmanager
def _patch_service(shop, name, path, correct, mistaken):
    def patch(value):
        operation = {"op": "replace", "path": f"/spec/{path}", "value": value}
        shop.kubectl("patch", f"service/{name}", "--type=json", "-p", json.dumps([operation]))

    started_at = time.time()
    patch(mistaken)
    try:
        yield started_at
    finally:
        patch(correct)


def _get_transition_time(pod):
    """Return the time at which a pod's readiness last changed, rounded down to a second."""
    return datetime.fromisoformat(get_condition(pod, "Ready")["lastTransitionTime"]).timestamp()


# The first two are the sample for CI. `get_fault` fills in the placeholders.
FAULTS = {
    "unready-replica": Fault(
        fail_readiness_probe,
        Symptom(("{replica}", "unhealthy"), "web.shop: unhealthy"),
        "{client}.shop web:8000",
        "unhealthy",
    ),
    "denying-policy": Fault(
        deny_by_policy,
        Symptom(("web", "db", "shop/protect-db"), "web.shop -> db.shop: denied"),
        "web.shop@{away} db:5432",
        "denied",
        "denied web.* -> .*db.*:5432",
    ),
    "cpu-limit": Fault(exhaust_cpu_limit, Symptom(("db", "CPU limit"), "db.shop: CPU limit")),
    "dead-host": Fault(
        kill_host,
        Symptom(("{away} is unreachable",), "web.shop: host down"),
        "{client}.shop web:8000",
        "host-unreachable",
    ),
    "stopped-database": Fault(
        stop_database,
        Symptom(("web", "db-0.shop has stopped"), "web.shop -> db.shop: no backend"),
        "web.shop@{away} db:5432",
        "no-backend",
        "no-backend web.* -> db.*:5432",
    ),
    "wrong-port": Fault(
        use_wrong_port,
        Symptom(("web", "db", "5433", "only tcp/5432"), "web.shop -> db.shop: refused tcp/5433"),
        "web.shop@{away} db:5433",
        "no-port",
        "refused web.* -> db.*:5433",
    ),
    "wrong-target-port": Fault(
        use_wrong_target_port,
        Symptom(("web", "db", "5433", "listens on 5432"), "web.shop -> db.shop: refused"),
        "web.shop@{away} db:5432",
        "no-listener",
        "refused web.* -> .*db",
    ),
    "no-backends": Fault(
        select_no_pods,
        Symptom(
            ("client", "web", "selector matches no pod"), "client.shop -> web.shop: no backend"
        ),
        "{client}.shop web:8000",
        "no-backend",
        "no-backend client.* -> web.*:8000",
    ),
    "loopback-listener": Fault(
        listen_on_loopback,
        Symptom(("web", "cache", r"127\.0\.0\.1"), "web.shop -> cache.shop: refused tcp/11211"),
        "web.shop@{away} cache:11211",
        "loopback-only",
        "refused web.* -> .*cache.*:11211",
    ),
    "lossy-link": Fault(
        drop_packets,
        Symptom(("{home}", "{away}", "loss"), "({home} - {away}|{away} - {home}): loss", by="host"),
        "web.shop@{away} db:5432",
        "loss",
    ),
}


def get_fault(shop, name):
    """Return a fault with the names of the shop's nodes and pods."""
    fault, [client] = FAULTS[name], shop.list_pods("client")
    names = {"home": shop.home, "away": shop.away}
    names |= {"client": client["metadata"]["name"], "replica": shop.find_replica().name}
    headline = tuple(each.format_map(names) for each in fault.symptom.headline)
    symptom = fault.symptom._replace(headline=headline, mark=fault.symptom.mark.format_map(names))
    return fault._replace(symptom=symptom, connection=fault.connection.format_map(names))
