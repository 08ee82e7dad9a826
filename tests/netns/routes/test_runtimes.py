"""The guide's commands on installed hosts, with Docker's and podman's containers as clients."""

import re
from types import SimpleNamespace

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.engines import IMAGE, RuntimeHost, find_skip_reason
from netns.fixtures.office import (
    ACCEPT,
    FORWARD,
    IPV6_FORWARDING,
    PREFIXES,
    SERVER,
    Lan,
    assert_bulk_echo,
    query,
    wait_for_gateway,
)
from netns.fixtures.tools import PASSWORD, set_sysctls
from support.matrix import deep_only
from support.pages import page, section

pytestmark = [
    deep_only,
    pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason()),
    pytest.mark.timeout(900),
]


def run_container(host, runtime, name, network):
    options = f"--name {name} --network {network} --entrypoint /bin/busybox"
    host.check_output(f"{runtime} run -d {options} {IMAGE} sleep 3600")
    pid = host.check_output(f"{runtime} inspect -f '{{{{.State.Pid}}}}' {name}")
    return SimpleNamespace(pid=int(pid))


def test_guide_connects_containers_to_an_office(site, scratch):
    lan, hosts = Lan(site), [site.bare_host(number, RuntimeHost) for number in (1, 2, 3)]
    *gateways, client = hosts
    (scratch / "password").write_text(PASSWORD)
    for number, name in enumerate(("office-1", "office-2", "cloud-1"), 1):
        options = f"--docker --password-file {scratch}/password --nickname {name}"
        hosts[number - 1].check_output(f"{COMMAND} install {options} {Underlay.ipv4(1)}")
        set_sysctls(site.underlay.hosts[number - 1], IPV6_FORWARDING)
    gateways[0].start("dockerd")  # It sets the policy of the FORWARD chain to DROP.
    client.start_docker_and_podman()
    client.check_output(f"docker save {IMAGE} | podman load")
    client.check_output("meshnet docker network plain --subnet 10.33.4.0/24")
    early = run_container(client, "docker", "early", "plain")

    guide = section(page("guides/routes.md"), "Connect an office")
    guide = guide.replace("192.168.1.0/24", PREFIXES[4])
    forward, accept, add = re.findall(r"^ +(?:\$ )?(meshnet .*)", guide, re.MULTILINE)
    for number, gateway in enumerate(gateways, 1):
        lan.connect(site.underlay.hosts[number - 1], number)
        gateway.check_output(f"{forward} {FORWARD[0]} {PREFIXES[6]}")
    client.check_output(f"{accept} {ACCEPT[0]} {PREFIXES[6]}")
    assert f"{ACCEPT[0]}={PREFIXES[4]}" in client.check_output("meshnet join-command")
    client.check_output(f"{add} && {add.replace(PREFIXES[4], PREFIXES[6])}")
    wait_for_gateway(early, 1, [4])

    client.check_output("meshnet docker network shop --subnet 10.33.5.0/24 --ipv6")
    web, job = (run_container(client, "docker", name, "shop") for name in ("web", "job"))
    containers = web, run_container(client, "podman", "api", "mesh")
    for container in containers:
        wait_for_gateway(container, 1)
        assert_bulk_echo(container, 100_000_000)
    wait_for_gateway(job, 1)
    unattached = run_container(client, "docker", "unattached", "bridge")
    wait_for_gateway(unattached, 1, [4])
    (scratch / "policy.toml").write_text(
        '[job]\nselect = "name=job"\nconnect = []\n[hosts]\nselect = "kind=host"\nconnect = []'
    )
    client.check_output(f"meshnet policy apply {scratch}/policy.toml")
    assert [query(job, address) for address in SERVER.values()] == [None, None]
    assert query(unattached) is None
    site.underlay.cut(1)
    for container in containers:
        wait_for_gateway(container, 2)
