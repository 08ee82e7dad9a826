"""The service that `meshnet install` sets up, under a real systemd with its unit's sandboxing."""

import json
import re
import shutil
import time
from pathlib import Path
from typing import Any

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import COMMAND, parse_host_address, parse_join_commands
from netns.fixtures.naming import has_resolved, start_resolved
from netns.fixtures.systemd import SystemdHost, find_skip_reason
from netns.fixtures.tools import wait_until
from support.flow_cache import find_unavailability

OPTIONS = "--docker --bridge meshbr0 --workers 2 --fastpath vxlan --trusted-subnets 192.0.2.0/24"
# Drops overlay sources on the NIC, so that a container gets a reply only if it is masqueraded.
DROP_OVERLAY_SOURCES = (
    "table ip only { chain in { type filter hook input priority 0;"
    " iifname eth0 ip saddr 10.0.0.0/8 drop; }; }"
)
# dnsmasq forks once it is listening.
DNSMASQ = "[Service]\nType=forking\nExecStart=/usr/sbin/dnsmasq --conf-file=/dev/null --pid-file="
# CAP_NET_BIND_SERVICE, CAP_NET_ADMIN, CAP_NET_RAW and CAP_BPF (linux/capability.h). Seccomp mode 2
# is filter mode (proc(5)).
SANDBOX_STATUS = {
    "CapBnd": f"{1 << 10 | 1 << 12 | 1 << 13 | 1 << 39:016x}",
    "NoNewPrivs": "1",
    "Seccomp": "2",
}


def exercise_plugins(host: SystemdHost, other: SystemdHost) -> None:
    """Attach one CNI container and one Docker container, as their runtimes would."""

    def docker(method: str, **body: object) -> Any:
        curl = "curl -sf --unix-socket /run/docker/plugins/meshnet.sock"
        return json.loads(host.check_output(f"{curl} node/{method} -d '{json.dumps(body)}'"))

    ports = {"portMappings": [{"hostPort": 8080, "containerPort": 80}]}
    config = json.dumps({"cniVersion": "1.1.0", "name": "mesh", "runtimeConfig": ports})
    variables = "CNI_COMMAND=ADD CNI_CONTAINERID=pod CNI_IFNAME=eth0 CNI_NETNS=/run/netns/pod"
    host.check_output("meshnet cni install && ip netns add pod")
    host.check_output(f"echo '{config}' | {variables} /opt/cni/bin/meshnet-cni")
    assert "8080" in host.check_output("nft list ruleset")
    assert host.check_output("cat /proc/sys/net/ipv4/conf/meshbr0/route_localnet") == "1\n"
    pool = docker("IpamDriver.RequestPool", Pool="10.32.0.0/12")["PoolID"]
    interface = {"Address": docker("IpamDriver.RequestAddress", PoolID=pool)["Address"]}
    assert "Err" not in docker(
        "NetworkDriver.CreateEndpoint", EndpointID="ab" * 32, Interface=interface
    )
    inner = docker("NetworkDriver.Join", EndpointID="ab" * 32)["InterfaceName"]["SrcName"]
    host.check_output(f"ip netns add box && ip link set {inner} netns box")
    host.check_output(
        f"ip -n box addr add {interface['Address']} dev {inner} && ip -n box link set {inner} up"
    )
    other.check_output(f"ping -c 1 -w 10 {interface['Address'].partition('/')[0]}")
    host.check_output("ip netns del pod && ip netns del box")


def exercise_policy(host: SystemdHost, other: SystemdHost, address: str) -> None:
    """Isolate the container `web` at ``address``, read the refusal, and remove the policy."""

    def is_dropped() -> bool:
        """Distinguish curl's timeout (28) from the rejection by the container's closed port."""
        return other.run(f"curl -sm 0.5 http://{address}:81").returncode == 28

    policy = '[web]\nselect = "name=web"\naccept = []'
    host.check_output(f"echo '{policy}' > /run/p.toml && meshnet policy apply /run/p.toml")
    assert is_dropped()
    other.check_output(f"ping -c 1 -w 10 {address}")
    assert "81/tcp" in host.check_output("meshnet policy refused")
    host.check_output("meshnet policy rm web")
    wait_until(lambda: not is_dropped(), 20, "the policy's removal")


def exercise_usage(host: SystemdHost, view: str) -> None:
    """Run another user's busy server in the namespace `web`, and find it in the live view."""

    def fetch(path: str) -> Any:
        return json.loads(host.check_output(f"curl -sm 20 '{view.replace('?', f'v1/{path}&')}'"))

    def is_shown() -> bool:
        details = fetch(f"live/details?of={id_}")
        return (
            details["processes"] == [{"name": "perl", "count": 1}]
            and details["listeners"] == [{"proto": "tcp", "address": "127.0.0.1", "port": 8000}]
            and (details["cpu"][-1] or 0) > 0.01
        )

    script = 'use IO::Socket; @s = IO::Socket::INET->new(LocalAddr => "127.0.0.1:8000", Listen => 1); 1 while 1'  # noqa: E501
    options = "--unit busy --uid 65534 -p NetworkNamespacePath=/run/netns/web -p CPUWeight=100"
    host.check_output(f"systemd-run {options} perl -e '{script}'")
    [id_] = [
        each["id"] for each in fetch(f"live/at?t={time.time()}")["things"] if each["name"] == "web"
    ]
    wait_until(is_shown, 60, "the server's usage, process and listener")
    host.check_output("systemctl stop busy")


@pytest.mark.timeout(300)
def test_all_features_work_within_the_systemd_sandbox(scratch: Path) -> None:
    if reason := find_skip_reason():
        pytest.skip(f"not on this machine: {reason}")
    with Site(scratch, 2) as site:
        one, other = (site.bare_host(number, SystemdHost) for number in (1, 2))
        output = one.read_screen(f"{COMMAND} install {OPTIONS} --view :4040")
        join, ping = parse_join_commands(output)
        other.check_output(f"{join} {OPTIONS}")
        other.check_output(ping)

        wait_until(lambda: one.report()["data_path"]["workers"][0]["ready"], 10, "the worker")
        wait_until(lambda: one.report()["connections"][0]["path"] == "fastpath", 10, "VXLAN")
        other.check_output(f"ping -c 3 -i 0.05 -f {parse_host_address(output)}")
        reason = one.report()["flow_cache"]["reason"]
        assert bool(reason) == bool(find_unavailability()), reason
        assert find_unavailability() in reason
        assert one.check_output("cat /proc/sys/net/ipv6/conf/meshbr0/accept_ra") == "0\n"
        assert one.report()["troubles"] == []

        sysctls = "/proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv4/conf/all/accept_redirects"
        one.check_output(f"echo 0 | tee {sysctls} && ip netns add web && meshnet attach web")
        other.check_output(f"nft '{DROP_OVERLAY_SOURCES}'")
        one.check_output(f"ip netns exec web ping -c 1 -w 5 {Underlay.ipv4(2)}")
        one.check_output("systemctl restart meshnet")
        wait_until(
            lambda: "bytes from" in one.run("ip netns exec web ping -c 1 web").stdout, 10, "names"
        )
        [web] = [
            row
            for row in json.loads(one.check_output("meshnet ps --json"))
            if row["names"] == ["web"]
        ]
        other.check_output(f"ping -c 1 -w 10 {web['addresses'][0]}")
        one.check_output(
            "echo {} > /opt/meshnet/made-by-meshnet-install.json"
        )  # Fake another version.
        assert "/opt/meshnet: installed meshnet" in one.check_output(f"{COMMAND} install")
        assert web in json.loads(one.check_output("meshnet ps --json"))
        other.check_output(f"ping -c 1 -w 10 {web['addresses'][0]}")
        one.check_output(f"ip netns exec web ping -c 1 -w 5 {Underlay.ipv4(2)}")
        view = one.check_output("meshnet view --lasting").strip()
        assert "app.js" in other.check_output(f"curl -sm 20 '{view}'")
        search = f"curl -sm 20 '{view.replace('?', 'v1/live/find?q=web&')}'"
        assert json.loads(other.check_output(search))["count"] == 1
        assert one.report()["view"]["one_of"] > 0
        exercise_usage(one, view)
        exercise_plugins(one, other)
        exercise_policy(one, other, web["addresses"][0])
        one.check_output("ip netns del web")
        wait_until(lambda: one.check_output(f"cat {sysctls}") == "0\n0\n", 10, "the former sysctls")

        if shutil.which("dnsmasq"):
            other.check_output(f"echo '{DNSMASQ}' > /etc/systemd/system/theirs.service")
            other.check_output(
                "systemctl stop meshnet && systemctl start theirs && systemctl start meshnet"
            )
            wait_until(
                lambda: "theirs.service" in other.check_output("meshnet status"), 10, "the conflict"
            )
            other.check_output("systemctl stop theirs")
        if has_resolved():
            start_resolved(site, other)
            wait_until(lambda: other.report()["dns"]["is_on_host"], 15, "systemd-resolved")
            assert "web.mesh.internal" in other.check_output("meshnet dns add web 192.0.2.9 --json")
            wait_until(lambda: not other.run("getent hosts web").returncode, 10, "the name")

        one.check_output("systemctl reload meshnet")
        one.check_output(
            "echo 'log-level = \"debug\"' >> /etc/meshnet/meshnet.toml && meshnet reload"
        )
        node = one.check_output("systemctl show --property MainPID --value meshnet").strip()
        status = dict(re.findall(r"(\w+):\t(\S+)", one.check_output(f"cat /proc/{node}/status")))
        assert {key: status[key] for key in SANDBOX_STATUS} == SANDBOX_STATUS
        one.check_output("systemctl stop meshnet")
        assert one.check_output("systemctl show --property Result --value meshnet") == "success\n"
