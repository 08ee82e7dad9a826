"""The scope, host name and health of real Docker and podman containers that `attach` serves."""

import re
import sys

import pytest

from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.engines import IMAGE, RuntimeHost, find_skip_reason
from netns.fixtures.tools import wait_until
from support.former_release import environment_of, unpack
from support.matrix import deep_only

pytestmark = [
    pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason()),
    pytest.mark.timeout(300),
]

PROJECT = "--label com.docker.compose.project=shop"


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("m"), hosts=1) as site:
        host = site.bare_host(1, RuntimeHost)
        host.check_output(f"{COMMAND} install && meshnet cni install")
        host.configure_podman_network()
        host.start("dockerd", "podman")
        # A health check needs /bin/sh.
        host.check_output("ln -s busybox /opt/root/bin/sh && tar -C /opt/root -cf /opt/root.tar .")
        entrypoint = """-c 'ENTRYPOINT ["/bin/httpd", "-f", "-h", "/www"]'"""
        for runtime in ("docker", "podman"):
            host.check_output(f"{runtime} import {entrypoint} /opt/root.tar {IMAGE}")
        yield host


def wait_for_fields(host, name, **fields):
    def matches():
        return any(fields.items() <= row.items() for row in host.get_endpoints(name))

    wait_until(matches, 60, f"{name} with {fields}")


def resolve(host, client, name):
    output = host.run(f"{client} /bin/busybox nslookup -type=a {name}.mesh.internal").stdout
    return set(re.findall(r"^Address: (\S+)$", output.partition("Name:")[2], re.MULTILINE))


def start(host, runtime, name, options=""):
    check = "--health-cmd '/bin/busybox test -e /www/index.html' --health-retries 1"
    interval = "300ms" if runtime == "docker" else "disable"  # podman's timers need systemd.
    host.check_output(
        f"{runtime} run -d --name {name} --hostname {name}-host {PROJECT} {check} "
        f"--health-interval {interval} {options} {IMAGE}"
    )


def set_health(host, runtime, name, health):
    verb = "touch" if health == "healthy" else "rm -f"
    host.check_output(f"{runtime} exec {name} /bin/busybox {verb} /www/index.html")
    if runtime == "podman":
        host.run(f"podman healthcheck run {name}")


def test_metadata_is_published_and_health_stays_current_across_a_node_restart(host):
    containers = {"attached-d": "docker", "attached-p": "podman", "plugged": "podman"}
    host.check_output("docker network create live")
    start(host, "docker", "attached-d", "--network live")
    start(host, "podman", "attached-p", "--network none")
    start(host, "podman", "plugged", "--network mesh")
    for name in ("attached-d", "attached-p"):
        addresses = host.check_output(f"meshnet attach {name}")
        own = host.check_output(f"{containers[name]} exec {name} /bin/busybox hostname -i")
        assert own.split()[0] == addresses.partition("/")[0]
    for name, network in zip(containers, ("live", "", "mesh"), strict=True):
        wait_for_fields(host, name, project="shop", hostname=f"{name}-host", network=network)

    for health in ("unhealthy", "healthy"):
        for name, runtime in containers.items():
            set_health(host, runtime, name, health)
        for name in containers:
            wait_for_fields(host, name, health=health)
        assert host.check_output("meshnet ps").split().count(health) == len(containers)
        if health == "unhealthy":
            host.check_output("kill -9 $(cut -d ' ' -f 1 /run/meshnet.pid) && meshnet install")

    for command, health in (("pause", "unhealthy"), ("unpause", "healthy")):
        host.check_output(f"docker {command} attached-d")
        wait_for_fields(host, "attached-d", health=health)

    set_health(host, "podman", "plugged", "unhealthy")
    wait_for_fields(host, "plugged", health="unhealthy")
    host.kill("podman")
    wait_for_fields(host, "plugged", health="")


def test_query_from_the_docker0_address_has_the_containers_scope(host):
    addresses = {}
    for project in ("shop", "blog"):
        label = f"--label com.docker.compose.project={project}"
        host.check_output(f"docker run -d --name {project}-db --dns 169.254.32.53 {label} {IMAGE}")
        output = host.check_output(f"meshnet attach {project}-db --name db")
        addresses[project] = output.partition("/")[0]
    for project, address in addresses.items():
        wait_until(
            lambda p=project, a=address: resolve(host, f"docker exec {p}-db", "db") == {a},
            30,
            f"the db of {project}",
        )


def test_sidecar_container_keeps_the_address_and_is_reattached_with_the_main_container(host):
    host.check_output(f"docker run -d --name main --stop-timeout 0 {IMAGE}")
    options = "--network container:main --stop-timeout 0 --entrypoint /bin/busybox"
    host.check_output(f"docker run -d --name sidecar {options} {IMAGE} sleep 1000")
    host.check_output("meshnet attach main && meshnet attach sidecar")
    host.check_output("docker stop sidecar main && docker start main sidecar")
    [command] = wait_until(
        lambda: re.findall("meshnet attach main.*", host.check_output("COLUMNS=200 meshnet ps")),
        30,
        "the command that reattaches",
    )
    address = host.check_output(command).partition("/")[0]
    wait_for_fields(host, "main", names=["main", "sidecar"])
    host.check_output("meshnet detach main")
    assert host.get_endpoints("main") == []
    assert host.check_output("docker exec sidecar /bin/busybox hostname -i").split()[0] == address
    wait_until(lambda: resolve(host, "docker exec sidecar", "sidecar") == {address}, 30, "its name")


@deep_only
def test_container_that_0_1_has_attached_gets_its_metadata_and_keeps_its_path(host, tmp_path):
    previous = environment_of(unpack("3f6db9c", tmp_path / "previous"))["PYTHONPATH"]
    start(host, "docker", "old")
    host.check_output(f"docker run -d --name server {IMAGE}")
    server = host.check_output("meshnet attach server").partition("/")[0]
    # That release adds no route for the range, so the container's requests leave through docker0.
    host.check_output(
        f"PYTHONPATH={previous} {sys.executable} -P -m meshnet attach old 10.33.5.0/24"
    )
    host.check_output("kill -9 $(cut -d ' ' -f 1 /run/meshnet.pid) && meshnet install")
    wait_for_fields(host, "old", project="shop", hostname="old-host", health="healthy")
    fetch = f"docker exec old /bin/busybox timeout 3 /bin/wget -qO- {server}"
    wait_until(lambda: host.run(fetch).stdout == "hello\n", 30, "a response through docker0")
