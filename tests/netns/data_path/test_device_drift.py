"""Another process detaches or renames the node's devices, or removes their addresses."""

import os
import shutil
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Namespace, Underlay, terminate
from meshnet.node.install.file_plan import build_networkd_config
from netns.fixtures.containers import BRIDGE, container
from netns.fixtures.tools import Node, assert_succeeds, parse_json_output, pings, wait_until

ADDRESSES = ("--address", "10.32.0.1/24", "--address", "fd32::1/64")
# networkd waits for udev unless /sys is read-only, as in a container.
NETWORKD = """set -e
mount --make-rprivate /
mount -t sysfs -o ro sysfs /sys
cp /etc/passwd "$1/passwd" && mount --bind "$1/passwd" /etc/passwd
grep -q ^systemd-network: /etc/passwd || echo systemd-network:x:998:998::/:/bin/false >>/etc/passwd
mount -t tmpfs tmpfs /run
mkdir -p /run/systemd/network /run/systemd/netif
cp "$1"/*.network /run/systemd/network/
SYSTEMD_LOG_LEVEL=debug exec "$2" 2>"$1/networkd.log"
"""


def get_master(host: Namespace, device: str) -> str:
    [row] = parse_json_output(host.run("ip", "-json", "link", "show", "dev", device))
    return str(row.get("master", ""))


@pytest.mark.parametrize("is_unmanaged", [True, False], ids=["unmanaged", "managed"])
def test_tap_stays_on_its_bridge_when_networkd_starts(tmp_path: Path, is_unmanaged: bool) -> None:
    search_path = f"{os.environ['PATH']}:/usr/lib/systemd:/lib/systemd"
    networkd = shutil.which("systemd-networkd", path=search_path)
    if networkd is None:
        pytest.skip("not on this machine: no systemd-networkd")
    (tmp_path / "50-all.network").write_text("[Match]\nName=*\n[Network]\nLinkLocalAddressing=no\n")
    if is_unmanaged:
        (tmp_path / "05-meshnet.network").write_text(build_networkd_config("mesh0", BRIDGE))
    with (
        Underlay(1) as underlay,
        Node(underlay.hosts[0], tmp_path / "1", "--bridge", BRIDGE, *ADDRESSES) as node,
    ):
        [host] = underlay.hosts
        log = tmp_path / "networkd.log"
        log.touch()
        command = ("unshare", "--mount", "sh", "-c", NETWORKD, "sh", str(tmp_path), networkd)
        process = host.start(*command)
        try:
            configured = "eth0: State changed: configuring -> configured"
            wait_until(lambda: configured in log.read_text(), 15, "networkd's startup")
            if not is_unmanaged:
                wait_until(lambda: "re-attached" in node.log_text(), 10, "re-attachment")
            assert get_master(host, "mesh0") == BRIDGE
            assert ("re-attached" in node.log_text()) != is_unmanaged
        finally:
            terminate([process])


def repair_trouble(host: Namespace, node: Node, kind: str) -> None:
    """Wait for a trouble with the id ``kind``, and assert that its command clears it."""

    def commands() -> list[str]:
        return [each["command"] for each in node.list_troubles(kind)]

    command = wait_until(commands, 15, kind)[0]
    assert_succeeds(host.run(*command.split()))
    wait_until(lambda: command not in commands(), 10, f"{kind} to clear")


def test_drift_is_reported_with_a_command_that_repairs_it(tmp_path: Path) -> None:
    with (
        Underlay(1) as underlay,
        Node(underlay.hosts[0], tmp_path / "1", "--bridge", BRIDGE, *ADDRESSES) as node,
    ):
        [host] = underlay.hosts
        with container(host, 101) as created:
            host.ip("link set mesh0 nomaster")
            wait_until(lambda: get_master(host, "mesh0") == BRIDGE, 5, "the first re-attachment")
            host.ip("link set mesh0 nomaster")

            def is_left_removed() -> bool:
                host.run("ip", "address", "del", ADDRESSES[1], "dev", BRIDGE)
                return bool(node.list_troubles("address-gone"))

            wait_until(is_left_removed, 30, "the rate limit of restorations")
            for kind in ("address-gone", "off-bridge"):
                repair_trouble(host, node, kind)
            assert pings(created.namespace, "10.32.0.1")


@pytest.mark.parametrize("bridge", [(), ("--bridge", BRIDGE)], ids=["TAP", "bridge"])
def test_devices_can_be_renamed(tmp_path: Path, bridge: tuple[str, ...]) -> None:
    def rename(host: Namespace, device: str, name: str) -> None:
        # Kernels before 6.2 can rename only a device that is down.
        host.ip(f"link set {device} down", f"link set {device} name {name}", f"link set {name} up")

    with Underlay(2) as underlay:
        one, two = underlay.hosts
        fast = ("--fastpath", "vxlan", "--trusted-subnets", "192.0.2.0/24") if bridge else ()
        near = Node(one, tmp_path / "1", *ADDRESSES, *bridge, *fast)
        far = Node(
            *(two, tmp_path / "2", "--address", "10.32.0.2/24", "--address", "fd32::2/64"),
            *(*bridge, *fast, Underlay.ipv4(1)),
        )
        with near, far:
            wait_until(lambda: pings(two, "fd32::1"), 15, "the mesh")
            rename(one, "mesh0", "lan")
            if bridge:
                rename(one, BRIDGE, "br-lan")
            wait_until(lambda: pings(two, "fd32::1"), 15, "the mesh again")
            report = near.report()
            assert (report["tap"], report["interface"]) == ("lan", "br-lan" if bridge else "lan")
            assert near.stop() == 0
            remaining = parse_json_output(one.run("ip", "-json", "link"))
            assert {row["ifname"] for row in remaining} == {"lo", "eth0"}


@pytest.mark.parametrize("is_restored_meanwhile", [False, True])
def test_address_moves_to_an_operators_bridge(site, is_restored_meanwhile):
    host = site.host(1, "--address", "10.32.0.1/24")
    other = site.host(2, "--address", "10.32.0.2/24", target=1)

    def is_on_tap():
        return "10.32.0.1/24" in host.namespace.run("ip", "address", "show", "mesh0").stdout

    steps = ["link add br0 up type bridge", "link set mesh0 master br0", "address flush dev mesh0"]
    if is_restored_meanwhile:
        host.namespace.ip(steps.pop())
        wait_until(is_on_tap, 10, "the node restores the address")
    host.namespace.ip(*steps)
    if not is_restored_meanwhile:
        assert host.trouble("address-gone")["command"].endswith("dev br0")
        assert not is_on_tap()
    host.namespace.ip("address add 10.32.0.1/24 dev br0")
    wait_until(lambda: not is_on_tap() and not host.troubles(), 15, "the node yields the address")
    wait_until(lambda: pings(other.namespace, "10.32.0.1"), 15, "the host is reachable")
