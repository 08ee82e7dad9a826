"""Names on the networks `live` and `test` of each runtime, after an upgrade of their host."""

import pytest

from meshnet.cli.lab.hosts import terminate
from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.engines import IMAGE, RuntimeHost, find_skip_reason
from netns.fixtures.naming import build_with_musl
from netns.fixtures.naming import find_skip_reason as find_dns_skip_reason
from netns.fixtures.tools import wait_until
from support.former_release import LAST_RELEASE

_SKIP_REASON = find_skip_reason() or find_dns_skip_reason()
pytestmark = [
    pytest.mark.skipif(bool(_SKIP_REASON), reason=_SKIP_REASON),
    pytest.mark.timeout(400),
]

PUBLIC = "198.51.100.7"
UPSTREAM = (
    "dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/#/ "
    f"--host-record=db.live,outlook.live,tasks.db,node.host,{PUBLIC}"
)
DNS = "--dns 169.254.32.53 --dns-search mesh.internal --dns-opt ndots:1"
CREATE = "docker network create -d meshnet --ipam-driver meshnet"
SLEEP = f"{IMAGE} /bin/busybox sleep 900"
NAMES = "db", "sql", "tasks.db", "db.live", "db.live.mesh.internal", "outlook.live"


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    """Yield a host on which the last release has started `closed` on an internal network."""
    directory = tmp_path_factory.mktemp("n")
    with Site(directory) as site:
        site.callback(terminate, [site.underlay.hosts[2].start(*UPSTREAM.split())])
        host = site.bare_host(1, RuntimeHost)
        program = build_with_musl(directory)
        host.check_output(f"tar -rf /opt/root.tar -C {directory} {program.name}")
        host.check_output(f"echo nameserver {site.underlay.ipv4(3)} > /etc/resolv.conf")
        former = " ".join(site.unpack_release(LAST_RELEASE))
        host.check_output(f"{former} {COMMAND} install --docker --nickname node")
        host.start_docker_and_podman()
        for runtime in ("docker", "podman"):
            host.check_output(f"{runtime} import /opt/root.tar {IMAGE}")
        for number, name in enumerate(("live", "test"), 1):
            subnet = f"--subnet 10.33.{number}.0/24"
            host.check_output(f"meshnet docker network {name} {subnet}")
            if host.check_output("podman --version").startswith("podman version 4."):
                host.check_output(f"meshnet cni install --name {name} {subnet}")
            else:
                host.check_output(f"podman network create -d meshnet {subnet} {name}")
        host.check_output(f"{CREATE} --subnet 10.33.3.0/24 --internal inner")
        host.check_output(f"docker run -d --name closed --network inner --restart always {SLEEP}")
        host.check_output(f"{COMMAND} install")
        # Docker's embedded resolver does not know podman's containers, as if they were remote.
        options = "--network live --network-alias db --network-alias sql"
        host.check_output(f"podman run -d --name shop_db_1 {options} {label('shop')} {SLEEP}")
        host.db = get_address(host, "db")
        yield host


def label(project):
    return f"-l com.docker.compose.project={project}"


def get_address(host, name):
    return wait_until(lambda: host.get_endpoints(name), 60, name)[0]["addresses"][0]


def resolve_at_start(host, runtime, options, names=NAMES):
    """Return what the first look-ups of a new container yield."""
    script = f"for name in {' '.join(names)}; do /musl-getaddrinfo $name; done"
    command = f"{runtime} run --rm {options} {DNS} {IMAGE} /bin/busybox sh -c '{script}'"
    return host.check_output(command).split()


@pytest.mark.parametrize("runtime", ["docker", "podman"])
def test_proxy_resolves_another_project_on_its_network_and_not_in_the_public_dns(host, runtime):
    own = host.call_api("report")["overlay_addresses"][0]
    options = f"--network live {label('edge')}"
    assert resolve_at_start(host, runtime, options) == [*[host.db] * 5, PUBLIC]
    found = resolve_at_start(host, runtime, options, ["node.host"])
    assert own in found
    assert PUBLIC not in found


@pytest.mark.parametrize("runtime", ["docker", "podman"])
def test_bare_name_does_not_cross_networks(host, runtime):
    names = "db", "sql", "tasks.db.mesh.internal", "db.live.mesh.internal"
    for labels in ("", label("shop")):
        found = resolve_at_start(host, runtime, f"--network test {labels}", names)
        assert found == ["none", "none", "none", host.db]


def test_attached_container_and_one_outside_the_mesh_have_their_private_network(host):
    host.check_output("docker network create private")
    assert resolve_at_start(host, "docker", "--network private", ["db"]) == ["none"]
    host.check_output(f"docker run -d --name guest --network private {DNS} {SLEEP}")
    host.check_output("meshnet attach guest")
    for name, expected in (("db", "none"), ("db.live.mesh.internal", host.db)):
        assert host.check_output(f"docker exec guest /musl-getaddrinfo {name}").strip() == expected


def test_docker_resolves_both_networks_of_a_container(host):
    script = "/musl-getaddrinfo db; /musl-getaddrinfo db.live"
    host.check_output(
        f"docker create --name both --network test {DNS} {IMAGE} /bin/busybox sh -c '{script}'"
    )
    host.check_output("docker network connect live both")
    assert host.check_output("docker start --attach both").split() == [host.db] * 2


def test_embedded_resolver_does_not_substitute_another_projects_container(host):
    for project, network in (("wiki", "live"), ("blog", "test")):
        options = f"--name {project}-cache --network {network} --network-alias cache"
        host.check_output(f"docker run -d {options} {label(project)} {SLEEP}")
        get_address(host, f"{project}-cache")
    found = resolve_at_start(host, "docker", f"--network test {label('wiki')}", ["cache"])
    assert found == ["255.255.255.255"]


def test_internal_network_is_refused_and_an_existing_one_keeps_its_containers(host):
    def list_reported():
        troubles = host.call_api("report")["troubles"]
        return [each["about"] for each in troubles if each["id"] == "docker-option-ignored"]

    assert "--internal" in host.run(f"{CREATE} --subnet 10.33.4.0/24 --internal new").stderr
    assert host.run("docker network inspect new").returncode
    assert wait_until(list_reported, 60, "the trouble") == ["inner/internal"]
    host.check_output("docker exec closed busybox true")
    host.stop("dockerd")
    host.start("dockerd")
    host.check_output(f"docker run -d --name later --network inner {IMAGE} httpd -f -h /www")
    command = f"docker exec closed wget -qO- {get_address(host, 'later')}"
    assert wait_until(lambda: host.run(command).stdout.strip(), 60, "the response") == "hello"
    assert host.run(f"docker exec closed busybox ip route get {host.db}").returncode
    host.check_output("docker rm -f closed later && docker network rm inner")
    wait_until(lambda: not list_reported(), 60, "the trouble's end")
