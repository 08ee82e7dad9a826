"""A host outside the cluster, and a Docker container and a program on it, reach pods."""

import base64
import json
import sys
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from kubernetes.cluster import POD_RANGE, get_node_address
from kubernetes.hosts import wait_until
from kubernetes.images import ENGINES
from kubernetes.workloads import SERVE, wait_for_response
from netns.fixtures.docker import UPDATE_LINKER_CACHE

MESHNET = Path(sys.executable).with_name("meshnet")
BUSYBOX = ENGINES / "host-root/usr/bin/busybox"


@pytest.fixture
def host(add_on):
    """A host that has joined with the cluster's key and range, and runs dockerd."""
    cluster = add_on.cluster
    host = cluster.add_plain_host("plain", "203.0.113.50")
    try:
        key = cluster.get("-nmeshnet", "secret/meshnet")["data"]["key"]
        host.write("/run/key", base64.b64decode(key).decode(), 0o600)
        host.shell(f"rm -rf /etc/docker /etc/meshnet; {UPDATE_LINKER_CACHE}")
        host.start("dockerd", "--data-root=/run/data", "--storage-driver=vfs")
        options = (
            "--key-file=/run/key",
            f"--ipalloc-range={POD_RANGE}",
            "--address=auto",
            "--docker",
        )
        host.start(
            sys.executable,
            "-m",
            "meshnet.node",
            "--state-dir=/run/state",
            *options,
            get_node_address("n1"),
        )
        wait_until(lambda: "plain" in add_on.list_direct_peers("n2"), "the host to join")
        yield host
    finally:
        cluster.power_off("plain", erase=True)
        wait_until(lambda: remove_peers(add_on, "plain"), "the removal of the host's peer")


def remove_peers(add_on, nickname):
    """Remove stopped peers, as the add-on never removes a host outside the cluster itself."""
    peers = add_on.call("n1", "/v1/report")["peers"]
    if names := [peer["name"] for peer in peers if peer["nickname"] == nickname]:
        add_on.call("n1", "/v1/rmpeer", "POST", {"peer": names})
    return not names


def fetch_from(host, *prefix, target):
    command = (
        *prefix,
        "timeout",
        3,
        BUSYBOX,
        "wget",
        "-Yoff",
        "-qO-",
        f"http://{target}/cgi-bin/who",
    )
    return tuple(wait_until(lambda: host.run(*command), f"a response from {target}", 60).split())


def find_address(add_on, **fields):
    """Return the IPv4 address of the matching row of `meshnet ps` on n3."""

    def find():
        rows = add_on.call("n3", "/v1/endpoints")
        addresses = [a for row in rows if fields.items() <= row.items() for a in row["addresses"]]
        return next((each.partition("/")[0] for each in addresses if "." in each), None)

    return wait_until(find, f"the endpoint {fields}")


def test_plain_host_program_and_docker_container_reach_pods(add_on, pods, host):
    address = find_address(add_on, host="plain", kind="host", state="ok")
    for pod in pods.values():
        assert fetch_from(host, target=pod.address) == (pod.name, address)

    program = (MESHNET, "run", "--key-file=/run/key", f"--peer={get_node_address('n2')}")
    name, client = fetch_from(host, *program, target=pods["d"].address)
    assert name == "d"
    assert client != address
    assert ip_address(client) in ip_network(POD_RANGE)

    wait_until(lambda: host.run("docker", "version"), "dockerd")
    host.shell(
        f"mkdir -p /run/image/bin /run/image/tmp; cd /run/image; cp {BUSYBOX} bin;"
        "chroot . /bin/busybox --install -s /bin; tar -c . | docker import - busybox"
    )
    host.run(MESHNET, "docker", "network")
    options = ("--detach", "--name=web", "--hostname=web", "--network=mesh", "--ulimit=nofile=1024")
    host.run("docker", "run", *options, "busybox", "sh", "-c", SERVE)
    [container] = json.loads(host.run("docker", "inspect", "web"))
    address = container["NetworkSettings"]["Networks"]["mesh"]["IPAddress"]
    # `docker exec` fails on a host that lacks the machine's cgroup hierarchy name=systemd.
    enter = ("nsenter", f"--target={container['State']['Pid']}", "--net")
    for pod in pods.values():
        assert fetch_from(host, *enter, target=pod.address) == (pod.name, address)
    assert wait_for_response(pods["d"], address) == ("web", pods["d"].address)
    # The host needs no access to the API server to describe the pods.
    assert "kube-system" in host.run(MESHNET, "ps")
    host.run("docker", "rm", "--force", "web")
