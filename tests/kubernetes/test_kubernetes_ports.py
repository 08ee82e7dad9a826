"""The port guards and the bandwidth limits of a pod also apply to flows in the flow cache."""

import json
import os
import time
from functools import partial
from ipaddress import ip_network
from itertools import combinations

import pytest

from kubernetes.cluster import get_pod_range
from kubernetes.hosts import run, wait_until
from kubernetes.policies import STANDARD_POLICIES
from kubernetes.workloads import build_pod, wait_for_pods, wait_for_response
from netns.fixtures import forged_frames
from netns.fixtures.cached import Connection
from netns.fixtures.cached_probes import cache_frames
from netns.fixtures.forged_frames import MARKER_BYTES, Identity
from netns.fixtures.probes import Probe, Prober
from netns.fixtures.tools import Capture, mac_address, raw_socket
from support.flow_cache import CACHE_OPTIONS, expect_hits, warm_up
from support.matrix import deep_only

INTERFACE = "eth0"
CONFLIST = "/etc/cni/net.d/10-meshnet.conflist"
LIMITS = {f"kubernetes.io/{each}-bandwidth": "16M" for each in ("ingress", "egress")}
RATE_BYTES_PER_S = 2_000_000
TRANSFER_BYTES = 2**20


@pytest.fixture(params=CACHE_OPTIONS)
def add_on(request, add_on):
    add_on.use_options(*request.param)
    return add_on


def read_identity(pod):
    """Return a pod's addresses. Without IPv6, its link-local address stands in for a global one."""
    [line] = pod.run("ip", "-6", "-o", "address", "show", INTERFACE, "scope", "link").splitlines()
    link_local = line.split()[3].partition("/")[0]
    ipv4, ipv6, *_ = *pod.addresses, link_local
    broadcast = str(ip_network(get_pod_range()).broadcast_address)
    return Identity(mac_address(pod, INTERFACE), ipv4, ipv6, link_local, broadcast)


def test_no_forged_frame_passes_beside_the_cached_flows_that_it_imitates(add_on, pods):
    """The pod b poses as a and as d, which alone may reach c."""
    cluster, sender = add_on.cluster, pods["b"]
    identities = {name: read_identity(pod) for name, pod in pods.items()}
    forged = os.urandom(MARKER_BYTES)

    def cache_flows(source, target):
        ends = identities[source], identities[target]
        frames = [*forged_frames.build_flow_frames(*ends, bytes(MARKER_BYTES)).values()]
        daemons = add_on.list_daemons(pods[source], pods[target])
        frames = frames[: len(cluster.families)]
        cache_frames(daemons, pods[source], pods[target], frames, INTERFACE)

    def assert_dropped(victim, target, *builders):
        ours, theirs = identities["b"], identities[target]
        frames = forged_frames.build_forged_frames(ours, theirs, forged, identities[victim])
        frames |= forged_frames.build_flow_frames(identities[victim], theirs, forged)
        for build in (forged_frames.build_disguised_frames, *builders):
            frames |= build(ours, theirs, forged)
        cache_flows(victim, target)
        with (
            Capture(pods[target], INTERFACE) as capture,
            Capture(pods["d"], INTERFACE) as remote,
            raw_socket(sender, INTERFACE) as wire,
        ):
            for frame in frames.values():
                wire.send(frame)
            # A unicast and a broadcast follow the forged frames on both of their possible paths.
            for kind in ("unicast", "broadcast"):
                marker = os.urandom(MARKER_BYTES)
                frame = forged_frames.build_honest_frames(ours, identities["d"], marker)[kind]
                wait_until(lambda f=frame, m=marker: wire.send(f) and poll(remote, m), kind)
            cache_flows(victim, target)  # These frames follow them to the target's node.
            assert not capture.has(forged), (victim, target)

    # The cache ignores flooded frames, and the FDB entries of an idle pod expire after 300 s.
    for client, server in combinations(pods.values(), 2):
        wait_for_response(client, server.address)
    cache_flows("b", "c")
    cluster.apply(STANDARD_POLICIES[0])
    try:
        with Prober() as prober:
            pairs = (("a", "c"), ("d", "b")), (("b", "c"), ("c", "b"))
            prober.expect(
                *([Probe(pods[x], pods[y], pods[y].address, 81) for x, y in p] for p in pairs)
            )
        assert_dropped("a", "c", forged_frames.build_honest_frames)
        for victim, target in ("a", "d"), ("d", "a"):
            cache_flows("b", target)
            assert_dropped(victim, target)
    finally:
        cluster.kubectl("delete", "networkpolicies", "--all")


def poll(capture, marker):
    time.sleep(0.02)
    return capture.has(marker)


@pytest.fixture(params=["meshnet", "reference plugin"])
def shaper(request, add_on):
    """Select the plugin that enforces the bandwidth annotations on n1."""
    if request.param == "meshnet":
        yield request.param
        return
    node = add_on.cluster.host("n1")
    original = node.path(CONFLIST).read_text()
    conflist = json.loads(original)
    conflist["plugins"].append({"type": "bandwidth", "capabilities": {"bandwidth": True}})

    def install(text, *, is_chained):
        def is_reconciled():
            ours, *others = json.loads(node.path(CONFLIST).read_text())["plugins"]
            return bool(others) == is_chained != ("bandwidth" in ours["capabilities"])

        node.write(f"{CONFLIST}.new", text)
        node.run("mv", f"{CONFLIST}.new", CONFLIST)
        wait_until(is_reconciled, "the add-on's entry in the conflist")

    node.run("cp", "/usr/lib/cni/bandwidth", "/opt/cni/bin")
    try:
        install(json.dumps(conflist), is_chained=True)
        yield request.param
    finally:
        install(original, is_chained=False)
        node.run("rm", "/opt/cni/bin/bandwidth")


def count_shaped_bytes(pod):
    """Return the bytes that the token bucket filters of a pod and of its node have sent."""
    commands = (("nsenter", f"-t{each.pid}", "--net", "tc") for each in (pod, pod.node))
    qdiscs = (each for c in commands for each in json.loads(run(*c, "-s", "-j", "qdisc")))
    return sum(each["bytes"] for each in qdiscs if each["kind"] == "tbf")


@deep_only
def test_bandwidth_annotations_limit_cached_connections(add_on, pods, shaper):
    cluster, manifest = add_on.cluster, build_pod("limited", "n1")
    manifest["metadata"]["annotations"] = LIMITS
    cluster.apply(manifest)
    try:
        [limited] = wait_for_pods(cluster, "limited").values()
        # The reference plugin's ingress filter keeps the pod's own packets out of the cache.
        packets = 2 if shaper == "meshnet" else 1
        for other in (pods["a"], pods["c"]):
            wait_for_response(other, limited.address)
            daemons = add_on.list_daemons(limited)
            for ends in (limited, other), (other, limited):
                with Connection(*ends, "tcp") as connection:
                    warm_up(daemons, partial(connection.exchange, 1), packets=packets)
                    before, started_at = count_shaped_bytes(limited), time.monotonic()
                    with expect_hits(*daemons):
                        connection.download(TRANSFER_BYTES)
                    duration_s = time.monotonic() - started_at
                    assert count_shaped_bytes(limited) - before >= TRANSFER_BYTES
                    # meshnet's burst lasts 0.1 s, whereas the runtime gives the plugin 512 MiB.
                    if shaper == "meshnet":
                        assert duration_s >= TRANSFER_BYTES / RATE_BYTES_PER_S - 0.15
    finally:
        cluster.kubectl("delete", "pod/limited")
