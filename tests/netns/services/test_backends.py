"""Real Docker and podman containers as backends: labels, checks, signals, drain and restarts."""

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address, ip_network
from types import SimpleNamespace

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.client import Client
from meshnet.errors import ApiError
from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.engines import IMAGE, RuntimeHost, find_skip_reason
from netns.fixtures.services import TIMEOUT_S
from netns.fixtures.tools import wait_until
from support.matrix import deep_only

pytestmark = [
    pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason()),
    pytest.mark.timeout(300),
]

LABELS = "-l meshnet.service.ports=8000:80 -l meshnet.service.check=http:/"
# These labels are shorter than the others, and fill the replicated kilobyte.
MANY_LABELS = " ".join(f"-l k{n}=v" for n in range(200))
DNS = "--dns 169.254.32.53"


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    """Yield a ``host`` with the runtimes, and API clients for it and for a ``remote`` host."""
    with Site(tmp_path_factory.mktemp("b"), 2) as site:
        host = site.bare_host(1, RuntimeHost)
        other = site.bare_host(2)
        output = host.read_screen(f"{COMMAND} install --docker")
        other.join(output, Underlay.ipv4(1))
        host.start_docker_and_podman()
        entrypoint = """-c 'ENTRYPOINT ["/bin/httpd", "-f", "-h", "/www"]'"""
        host.check_output(f"podman import {entrypoint} /opt/root.tar {IMAGE}")
        host.check_output("meshnet docker network")
        local, remote = (Client(each.api) for each in (host, other))
        yield SimpleNamespace(host=host, sh=host.check_output, local=local, remote=remote)


def show(client, name):
    """Return the result of `service show`, or None while the service or the node is missing."""
    try:
        return client.call("GET", "/v1/services/show", {"name": name})
    except ApiError:
        return None


def get_states(client, name):
    return [each["state"] for each in (show(client, name) or {"containers": ()})["containers"]]


def wait_state(lab, name, *states):
    """Wait until the remote host sees exactly ``states`` for the containers of a service."""
    what = f"the states {states} in {name}"
    wait_until(lambda: get_states(lab.remote, name) == list(states), TIMEOUT_S, what)


def drain(lab, container, **options):
    return lab.local.call("POST", "/v1/services/drain", {"container": container, **options})


def start(lab, kind, name, options=""):
    """Start a container that declares a service; return its runtime, its pid and the service."""
    runtime = "podman" if kind == "podman" else "docker"
    network = "" if kind == "attach" else "--network mesh"
    lab.sh(f"{runtime} run -d --name {name} {network} {LABELS} {options} {IMAGE}")
    if kind == "attach":
        lab.sh(f"meshnet attach {name}")
    pid = int(lab.sh(f"{runtime} inspect -f '{{{{.State.Pid}}}}' {name}"))
    return runtime, pid, name


@pytest.mark.parametrize("kind", [pytest.param("docker", marks=deep_only), "podman", "attach"])
def test_backend_follows_its_runtimes_events(lab, kind):
    runtime, pid, name = start(lab, kind, f"by-{kind}", f"--stop-timeout 1000 {MANY_LABELS}")
    wait_state(lab, name, "ready")
    # Events are applied in order, so a reaction to SIGHUP would outlast the pause.
    lab.sh(f"{runtime} kill -s HUP {name} && {runtime} pause {name}")
    wait_state(lab, name, "stopping")
    assert "paused" in show(lab.remote, name)["containers"][0]["reason"]
    lab.sh(f"{runtime} unpause {name}")
    wait_state(lab, name, "ready")
    if runtime == "docker":  # podman's event does not name the signal.
        lab.sh(f"docker kill -s TERM {name}")  # The process ignores it, as its pid is 1.
        wait_state(lab, name, "stopping")
    os.kill(pid, signal.SIGKILL)
    wait_state(lab, name)


def test_states_survive_a_restart_of_the_node_and_a_drain_ends_with_its_container(lab):
    for kind, name in (
        ("docker", "steady"),
        ("docker", "paused"),
        ("docker", "dock"),
        ("podman", "pod"),
    ):
        start(lab, kind, name, "--stop-timeout 0")
        wait_state(lab, name, "ready")
    for runtime, name in (("docker", "dock"), ("podman", "pod")):
        id_ = json.loads(lab.sh(f"{runtime} inspect {name}"))[0]["Id"][:8]
        assert drain(lab, id_, force=True)["services"]
        assert get_states(lab.remote, name) == ["draining"]
    lab.sh("docker pause paused")
    wait_state(lab, "paused", "stopping")
    seen = {"steady": set(), "paused": set(), "pod": set()}

    def restart():
        lab.sh("meshnet install --restart && docker restart dock")
        wait_state(lab, "dock", "ready")

    def sample():
        for name, states in seen.items():
            states.update(get_states(lab.remote, name) or ["absent"])
        return restarted.done()

    with ThreadPoolExecutor(1) as pool:
        restarted = pool.submit(restart)
        wait_until(sample, 3 * TIMEOUT_S, "the restarts")
        restarted.result()
    published = [states - {"restarting", "unreachable"} for states in seen.values()]
    assert published == [{"ready"}, {"stopping"}, {"draining"}]
    lab.sh("podman restart pod")
    wait_state(lab, "pod", "ready")
    # A service that stays without a ready backend becomes a trouble in the next test.
    lab.sh("docker unpause paused")
    wait_state(lab, "paused", "ready")


def test_client_that_starts_first_resolves_the_vip_and_the_network_stays_removable(lab):
    subnet = ip_network("10.40.1.0/24")
    lab.sh(f"meshnet docker network shop_net --subnet {subnet}")
    options = f"--network shop_net {DNS} -l com.docker.compose.project=shop"
    options += " -l com.docker.compose.service"
    lab.sh(f"docker create --name shop-web-1 {options}=web {LABELS} {IMAGE}")
    command = f"--entrypoint /bin/busybox {IMAGE} nslookup -type=a web.mesh.internal"
    answer = lab.sh(f"docker run --rm {options}=proxy {command}")
    vip = show(lab.local, "web.shop.shop_net")["service"]["addresses"][0]
    assert ip_address(vip) in subnet
    assert vip in answer.split()
    # The host has no address in this subnet, and the policy isolates the container.
    policy = '[shop]\nselect = "project=shop"\naccept = []\nconnect = []'
    lab.sh(f"echo '{policy}' > /run/policy.toml && meshnet policy apply /run/policy.toml")
    lab.sh("docker start shop-web-1")
    wait_state(lab, "web.shop.shop_net", "ready")
    lab.sh("docker rm -f shop-web-1 && docker network rm shop_net")
    wait_state(lab, "web.shop.shop_net")
    assert show(lab.remote, "web.shop.shop_net")["service"]["addresses"][0] == vip
    assert not [each for each in lab.local.report()["troubles"] if "service" in each["id"]]
