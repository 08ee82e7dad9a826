"""DNS in containers of a real dockerd, through its embedded resolver."""

from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address, ip_network

import pytest

from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.engines import IMAGE, RuntimeHost, find_skip_reason
from netns.fixtures.naming import build_with_musl
from netns.fixtures.naming import find_skip_reason as find_dns_skip_reason
from netns.fixtures.tools import wait_until
from support.former_release import LAST_RELEASE
from support.matrix import deep_only
from support.view_failures import read_failed_lookups

_SKIP_REASON = find_skip_reason() or find_dns_skip_reason()
pytestmark = pytest.mark.skipif(bool(_SKIP_REASON), reason=_SKIP_REASON)

ADDRESS, PRINTER = "169.254.32.53", "192.168.1.5"


def run_host(directory, is_current):
    """Yield a host with the network `mesh`, and with a name that Docker does not know."""
    with Site(directory) as site:
        host = site.bare_host(1, RuntimeHost)
        host.install_last_release = (
            f"{' '.join(site.unpack_release(LAST_RELEASE))} {COMMAND} install"
        )
        if is_current:
            host.use_current_docker()
        program = build_with_musl(directory)
        host.check_output(f"tar -rf /opt/root.tar -C {directory} {program.name}")
        host.check_output("printf 'search corp.example\\noptions ndots:2\\n' >> /etc/resolv.conf")
        host.check_output(f"{COMMAND} install --docker && meshnet dns add printer {PRINTER}")
        host.start("dockerd")
        host.check_output(f"docker import /opt/root.tar {IMAGE}")
        printed = host.check_output("meshnet docker network").splitlines()[-1]
        host.check_output(printed.replace("IMAGE", f"-d --name client {IMAGE} busybox sleep 600"))
        yield host


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    yield from run_host(tmp_path_factory.mktemp("d"), is_current=False)


@pytest.fixture(scope="module")
def current_host(tmp_path_factory):
    if reason := find_skip_reason(needs_current=True):
        pytest.skip(reason)
    yield from run_host(tmp_path_factory.mktemp("d"), is_current=True)


def resolve(host, name, container="client"):
    return host.check_output(f"docker exec {container} /musl-getaddrinfo {name}").split()


@deep_only
def test_printed_command_resolves_short_names_despite_ndots_and_keeps_the_hosts_domains(host):
    assert resolve(host, "printer") == [PRINTER]
    assert ADDRESS in host.check_output("docker inspect -f '{{.HostConfig.Dns}}' client")
    assert "corp.example" in host.check_output("docker exec client busybox cat /etc/resolv.conf")


def test_failed_look_ups_through_the_embedded_resolver_have_the_overlay_address(host):
    [row] = wait_until(lambda: host.get_endpoints("client"), 30, "the container's name")
    client = row["addresses"][0].partition("/")[0]
    assert resolve(host, "printer") == [PRINTER]
    assert resolve(host, "pirnter.mesh.internal") == ["none"]
    failures = wait_until(lambda: read_failed_lookups(host.api, client), 30, "the failure")
    assert failures == {("pirnter.mesh.internal", "NXDOMAIN"): 1}
    route = host.check_output(f"docker exec client busybox ip route get {ADDRESS}").split()
    assert route[route.index("src") + 1] != client  # The queries pass docker_gwbridge.


@deep_only
def test_short_name_that_only_docker_resolves_is_no_failed_look_up(host):
    options = f"--network mesh --dns {ADDRESS} --dns-search mesh.internal --dns-opt ndots:1"
    host.check_output(f"""set -e; docker network create back
    docker run -d --name local --network back --network-alias sidecar {IMAGE} busybox sleep 600
    docker create --name dual --link client:peer {options} {IMAGE} busybox sleep 600
    docker network connect --link local:helper back dual; docker start dual""")
    [row] = wait_until(lambda: host.get_endpoints("dual"), 30, "the container's name")
    client = row["addresses"][0].partition("/")[0]
    for name in ("sidecar", "peer", "helper"):
        assert resolve(host, name, "dual") != ["none"]
    assert resolve(host, "sidecat", "dual") == ["none"]
    failures = wait_until(lambda: read_failed_lookups(host.api, client), 30, "the failure")
    assert failures == {("sidecat.mesh.internal", "NXDOMAIN"): 1}
    host.check_output("docker network disconnect back local")
    assert resolve(host, "sidecar", "dual") == ["none"]
    failure = "sidecar.mesh.internal", "NXDOMAIN"
    wait_until(lambda: failure in read_failed_lookups(host.api, client), 30, "the second failure")


def resolve_on_an_internal_network(host, offset, options=""):
    """Resolve a name on an internal network, which only the last release creates."""
    drivers = "-d meshnet --ipam-driver meshnet"
    own = ip_address(host.call_api("report")["overlay_addresses"][0])
    subnet = ip_network((int(own) ^ offset, 24), strict=False)
    host.check_output(host.install_last_release)
    host.check_output(f"docker network create {drivers} --internal --subnet {subnet} inner")
    host.check_output(f"{COMMAND} install")
    printed = host.check_output("meshnet docker network inner").splitlines()[-1]
    assert ADDRESS in printed
    command = printed.replace("IMAGE", f"--rm {options} {IMAGE} /musl-getaddrinfo printer")
    return host.check_output(f"{command}; docker network rm inner > /dev/null").split()


@pytest.mark.parametrize("offset", [0, 256], ids=["with the host", "without the host"])
class TestInternalNetwork:
    def test_printed_command_works(self, current_host, offset):
        assert resolve_on_an_internal_network(current_host, offset) == [PRINTER]

    def test_mounted_resolv_conf_works_with_debians_docker(self, host, offset):
        """Debian 12's fix for CVE-2024-29018 stops the embedded resolver from forwarding."""
        host.check_output(f"printf 'nameserver {ADDRESS}\\nsearch mesh.internal\\n' > /opt/dns")
        mount = "-v /opt/dns:/etc/resolv.conf:ro"
        assert resolve_on_an_internal_network(host, offset, mount) == [PRINTER]


def test_container_on_a_named_bridge_is_served_from_its_first_query(host):
    host.check_output("docker network create -o com.docker.network.bridge.name=br-mail named")
    command = f"docker run --rm --network named --dns {ADDRESS} {IMAGE}"
    assert PRINTER in host.check_output(f"{command} /musl-getaddrinfo printer.mesh.internal")
    assert "refused" not in str(host.call_api("report")["dns"]["questions"])


def test_embedded_resolver_waits_for_a_restarting_node(host):
    """Docker 28 turns a rejected query into an immediate SERVFAIL, on which glibc gives up."""
    assert resolve(host, "printer.mesh.internal") == [PRINTER]
    host.check_output("kill -9 $(cut -d ' ' -f 1 /run/meshnet.pid)")
    wait_until(lambda: ":53 " not in host.check_output("ss -Hlun"), 30, "the closed sockets")
    # The image has no glibc, so the host's runs with the container's network and resolv.conf.
    query = """eval $(docker inspect client -f \\
      'NS={{.NetworkSettings.SandboxKey}} FILE={{.ResolvConfPath}}')
    RES_OPTIONS=attempts:5 nsenter --net=$NS unshare -m sh -c \\
      "mount --bind $FILE /etc/resolv.conf && getent ahostsv4 printer.mesh.internal."
    """
    with ThreadPoolExecutor() as pool:
        look_up = pool.submit(host.run, query)
        host.check_output("sleep 1; meshnet install")
        assert PRINTER in look_up.result().stdout


def test_first_lookup_of_a_replica_gives_the_vip_that_its_labels_declare(host):
    labels = "-l com.docker.compose.project=shop -l com.docker.compose.service=web"
    labels += " -l meshnet.service.ports=80"
    options = "--network mesh --network-alias web --name shop-web-1"
    options += f" --dns {ADDRESS} --dns-search mesh.internal --dns-opt ndots:1"
    # Docker's own resolver answers the short name while the mesh does not have it yet.
    script = "until /musl-getaddrinfo web.mesh.internal. | busybox grep '[.]'; do :; done"
    script += "; /musl-getaddrinfo web | busybox grep '[.]'"
    found = host.check_output(f'docker run {labels} {options} {IMAGE} busybox sh -c "{script}"')
    assert found.split() == 2 * host.check_output("meshnet dns lookup web.shop").split()[:1]
