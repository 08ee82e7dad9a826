"""Docker, podman and containerd containers on a mesh of two installed hosts.

The tests share their state and must run in order.
"""

import re
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.engines import CNI_PLUGINS, CTR, IMAGE, RuntimeHost, find_skip_reason
from netns.fixtures.tools import get_error_line, wait_until, wait_until_equal
from support.former_release import LAST_RELEASE, unpack
from support.troubles import list_own_troubles

pytestmark = [
    pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason()),
    pytest.mark.timeout(300),
]

WGET = "/bin/busybox timeout 3 wget -qO-"
PUBLISHED = {"docker": 8081, "podman": 8082, "pod": 8083}


def run_on_both(hosts, work):
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(work, hosts, (1, 2)))


@pytest.fixture(scope="module")
def two(tmp_path_factory):
    """Yield two hosts. The first is upgraded from the last release, and has portmap."""
    with Site(tmp_path_factory.mktemp("e")) as site:
        hosts = one, other = [site.bare_host(number, RuntimeHost) for number in (1, 2)]
        former = unpack(LAST_RELEASE, site.directory / "former")
        output = one.check_output(
            f"cd {former} && {sys.executable} -m meshnet install --nickname one"
        )
        one.check_output("ip netns add early && meshnet attach early")
        one.check_output(f"{COMMAND} install --docker && cp {CNI_PLUGINS}/portmap /opt/cni/bin")
        other.join(output, f"--docker --nickname two {Underlay.ipv4(1)}")
        lab = SimpleNamespace(hosts=hosts, one=one, other=other, outside=site.underlay.hosts[2])
        lab.pods = run_on_both(hosts, start_containers)
        yield lab


def start_containers(host, number):
    host.check_output("meshnet cni install")
    host.configure_podman_network()
    host.start("dockerd", "containerd")
    host.import_image()
    if number == 1:  # The second host runs without podman's API.
        host.start("podman")
    run = host.check_output("meshnet docker network").splitlines()[-1].removesuffix("IMAGE")
    host.check_output(
        f"{run} -d --name docker-{number} -p 8081:80 --restart always --stop-timeout 0 {IMAGE}"
    )
    host.check_output(
        f"podman run -d --network mesh --name podman-{number} -l app=shop -p 8082:80 {IMAGE}"
    )
    host.check_output(
        f"{CTR} run -d --cni --cpu-shares 0 --snapshotter native {IMAGE} ctr-{number}"
    )
    return host.run_pod(f"pod-{number}", 8083)


def wait_for_hello(host, line):
    wait_until(lambda: host.run(line).stdout == "hello\n", 20, line)


def check_connectivity(two):
    """Check that containers of each runtime reach the other host's, and the published ports."""

    def check(host, number):
        names = [f"{engine}-{3 - number}" for engine in ("docker", "podman", "pod")]
        for name in names:
            wait_until(lambda name=name: host.get_endpoints(name), 20, name)
        address = host.get_endpoints(names[0])[0]["addresses"][0]
        for inside, name in zip(
            (
                f"docker exec docker-{number}",
                f"podman exec podman-{number}",
                f"{CTR} tasks exec --exec-id $$ ctr-{number}",
            ),
            names[1:] + names[:1],
            strict=True,
        ):
            for target in (name, address):
                wait_for_hello(host, f"{inside} {WGET} {target}")
        for port in PUBLISHED.values():
            for line in ("curl -sm 2", f"podman exec podman-{number} {WGET}"):
                if line.startswith("curl") or port != PUBLISHED["podman"]:
                    wait_for_hello(host, f"{line} {Underlay.ipv4(number)}:{port}")
            wait_for_hello(host, f"curl -sm 2 127.0.0.1:{port}")
            result = two.outside.run("curl", "-sm", "5", f"{Underlay.ipv4(number)}:{port}")
            assert result.stdout == "hello\n", port

    run_on_both(two.hosts, check)
    wait_for_hello(two.one, "ip netns exec early curl -sm 2 docker-2")


def test_all_runtimes_connect_by_address_and_name_and_publish_ports(two):
    check_connectivity(two)
    assert [list_own_troubles(host.call_api("report")) for host in two.hosts] == [[], []]
    assert "portmap" in two.one.check_output("cat /etc/cni/net.d/10-meshnet.conflist")
    assert two.other.get_endpoints("docker-1")[0]["image"] == IMAGE
    devices = two.one.check_output("docker exec docker-1 busybox ip -o link")
    assert "ethmesh0@" in devices.partition("mtu 1376")[0].splitlines()[-1]


def test_image_and_labels_come_from_the_podman_api_or_cni_arguments(two):
    def get_metadata(name):
        return [(row["image"], row["labels"]) for row in two.one.get_endpoints(name)]

    wait_until(
        lambda: get_metadata("podman-1") == [(IMAGE, {"app": "shop"})], 20, "podman's metadata"
    )
    assert get_metadata("podman-2") == get_metadata("k8s.io-ctr-1") == [("", {})]
    pod = {"io.kubernetes.pod.name": "pod-1", "io.kubernetes.pod.namespace": "default"}
    pod["io.kubernetes.pod.uid"] = "pod-1"
    assert get_metadata("pod-1") == [("", pod)]


def test_network_that_would_duplicate_addresses_is_rejected_with_a_remedy(two):
    remedy = "-d meshnet --ipam-driver meshnet --subnet 10.32.0.0/12"
    for options, expected in (
        ("", remedy),
        ("--subnet 10.33.0.0/24", remedy),
        ("--ipam-driver meshnet", remedy),
        ("--ipam-driver meshnet --subnet 10.99.0.0/24", "range, 10.32.0.0/12"),
        ("--ipam-driver meshnet --subnet 10.33.0.0/24 --aux-address a=10.33.0.9", "ipam claim"),
    ):
        assert expected in two.one.run(f"docker network create -d meshnet {options} wrong").stderr
    assert "--subnet" in get_error_line(two.one.run("meshnet docker network second"), 1)
    assert {"mesh", "10.32.0.0/12"} <= set(two.one.check_output("meshnet docker network").split())


def test_second_network_with_static_addresses_aliases_and_ipv6(two):
    one, other, before = *two.hosts, two.one.get_allocation_ids()
    run_on_both(
        two.hosts,
        lambda host, _: host.check_output(
            "meshnet docker network shop --subnet 10.33.5.0/24 --ipv6"
        ),
    )
    run = "docker run -d --network shop --ip 10.33.5.7"
    one.check_output(f"{run} --name db --network-alias store --label tier=back {IMAGE}")
    assert "in use" in other.run(f"{run} --rm {IMAGE}").stderr
    [row] = wait_until(lambda: other.get_endpoints("store"), 10, "its alias")
    assert (row["names"], row["labels"]) == (["db", "store"], {"tier": "back"})
    for target in (row["addresses"][0], f"http://[{row['addresses'][1]}]"):
        wait_for_hello(
            other, f"docker run --rm --network shop --entrypoint= {IMAGE} {WGET} {target}"
        )
    one.check_output("docker rename db base")
    wait_until(
        lambda: other.get_endpoints("base") and not other.get_endpoints("db"), 10, "its new name"
    )
    one.check_output("docker rm -f base && docker network rm shop")
    assert one.get_allocation_ids() == before


def test_connectivity_survives_sigkill_an_upgrade_and_a_firewall_flush(two):
    def kill_and_start(host, number):
        endpoints = host.get_endpoints(f"podman-{number}") + host.get_endpoints(f"pod-{number}")
        count = len(host.get_allocation_ids())
        host.check_output("kill -9 $(cut -d ' ' -f 1 /run/meshnet.pid)")
        host.kill("dockerd")
        host.kill("containerd")
        host.check_output("nft delete table ip meshnet_out_meshbr0")
        if number == 1:  # Make `install` treat the installed copy as another version.
            host.check_output("echo {} > /opt/meshnet/made-by-meshnet-install.json")
        host.check_output(f"{COMMAND} install")
        host.start("dockerd", "containerd")
        assert (
            host.get_endpoints(f"podman-{number}") + host.get_endpoints(f"pod-{number}")
            == endpoints
        )
        wait_until(
            lambda: len(host.get_allocation_ids()) == count,
            10,
            "the previous number of allocations",
        )

    run_on_both(two.hosts, kill_and_start)
    check_connectivity(two)


def test_removed_containers_release_addresses_even_if_the_node_was_down(two):
    def remove(host, number):
        if number == 1:
            host.check_output("kill -9 $(cut -d ' ' -f 1 /run/meshnet.pid)")
        host.check_output(f"podman rm -f -t 0 podman-{number} && {CTR} tasks rm -f ctr-{number}")
        host.remove_pod(two.pods[number - 1])
        if number == 1:
            host.check_output("meshnet install && meshnet detach early")
        host.check_output(f"docker rm -f docker-{number}")
        wait_until_equal(host.get_allocation_ids, {"host/auto"}, 10, "the releases")
        assert "vethm" not in host.check_output("ip link")
        # Docker's NAT rules remain, and with them the chains for an operator's DNAT rules.
        table = host.check_output("nft list table ip meshnet_out_meshbr0")
        assert re.findall(r"chain (\w+)", table) == ["mark_remote_targets", "remote_targets"]
        assert "elements" not in table
        host.check_output("meshnet uninstall --yes")
        assert (
            host.check_output("ls /etc/cni/net.d /opt/cni/bin /run/docker/plugins").count("meshnet")
            == 0
        )

    run_on_both(two.hosts, remove)
