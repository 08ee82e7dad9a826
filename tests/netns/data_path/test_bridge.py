"""The TAP device on a Linux bridge: container connectivity, and cleanup of the host."""

import contextlib
import ipaddress
import json
import os
import re
import shutil
import signal
import socket
import struct
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from meshnet.cli.lab.hosts import Namespace, Underlay
from meshnet.cli.lab.mesh import LabMesh
from meshnet.core.multicast.packets import QUERIER_MAC
from meshnet.ids import PeerName, mac_of
from meshnet.linux import addresses as linux_addresses
from meshnet.linux.bridge import Bridge
from meshnet.linux.links import find_link
from meshnet.wire.packets import internet_checksum
from netns.fixtures.containers import BRIDGE, OVERLAY_MTU, Container, container
from netns.fixtures.tools import (
    MESHNET,
    NODE,
    Capture,
    Node,
    devices,
    get_error_line,
    get_report,
    in_namespace,
    mac_address,
    node_arguments,
    parse_json_output,
    pings,
    raw_socket,
    run_command,
    tcp_connection,
    tcp_listener,
    udp_socket,
    wait_until,
)
from support.matrix import deep_only


def get_link(namespace: Namespace, name: str) -> dict[str, Any]:
    [row] = parse_json_output(namespace.run("ip", "-json", "-details", "link", "show", "dev", name))
    found: dict[str, Any] = row
    return found


def addresses(namespace: Namespace, name: str) -> set[str]:
    [row] = parse_json_output(namespace.run("ip", "-json", "addr", "show", "dev", name))
    return {f"{entry['local']}/{entry['prefixlen']}" for entry in row["addr_info"]}


def test_bridge_is_owned_by_the_node_without_stp_or_snooping(bridged: LabMesh) -> None:
    host = bridged.hosts[0]
    bridge, tap = get_link(host.namespace, BRIDGE), get_link(host.namespace, "mesh0")
    name = PeerName.parse(get_report(host)["name"])
    assert bridge["ifalias"] == f"meshnet:{name}"
    assert bridge["address"] == mac_of(name).hex(":")
    assert bridge["mtu"] == OVERLAY_MTU
    assert bridge["linkinfo"]["info_data"]["stp_state"] == 0
    assert bridge["linkinfo"]["info_data"]["mcast_snooping"] == 0
    assert tap["master"] == BRIDGE
    assert addresses(host.namespace, "mesh0") == set()
    assert addresses(host.namespace, BRIDGE) >= {
        f"{host.overlay_ipv4}/12",
        f"{host.overlay_ipv6}/64",
    }


def test_port_with_a_lower_mac_changes_neither_bridge_mac_nor_mtu(bridged: LabMesh) -> None:
    host = bridged.hosts[0].namespace
    before = get_link(host, BRIDGE)
    with container(host, 101) as created:
        host.ip(f"link set {created.port} address 00:00:00:00:00:02 mtu 1300")
        after = get_link(host, BRIDGE)
        assert (after["address"], after["mtu"]) == (before["address"], before["mtu"])


def test_containers_with_a_larger_mtu_get_icmp_errors_or_resegmentation(bridged: LabMesh) -> None:
    one, two, _ = bridged.hosts
    with container(one.namespace, 110) as first, container(two.namespace, 111) as second:
        for host, created in ((one, first), (two, second)):
            created.namespace.ip("link set eth0 mtu 1500")
            host.namespace.ip(f"link set {created.port} mtu 1500")
        for address in (second.ipv4, second.ipv6):
            result = first.namespace.run(
                *("ping", "-M", "do", "-c", "3", "-i", "0.2", "-s", "1400", address)
            )
            assert re.search(rf"mtu[ =:]+{OVERLAY_MTU}", result.stdout + result.stderr), (
                result.stdout
            )
        # The node resegments TCP, even though the sender has not learned the path MTU.
        data = os.urandom(1_000_000)
        for sender, receiver in ((second, first), (first, second)):
            assert transfer(sender.namespace, receiver.namespace, receiver.ipv4, data) == data


def transfer(source: Namespace, to: Namespace, address: str, data: bytes) -> bytes:
    with tcp_listener(to, address, 7000) as listener, tcp_connection(source, address, 7000) as out:
        receiver = listener.accept()[0]
        thread = threading.Thread(target=out.sendall, args=(data,))
        thread.start()
        with receiver, receiver.makefile("rb") as stream:
            received = stream.read(len(data))
        thread.join()
    return received


def test_containers_reach_each_other_and_all_hosts(bridged: LabMesh) -> None:
    one, two, three = bridged.hosts
    with container(one.namespace, 102) as first, container(two.namespace, 103) as second:
        for source, other in ((first, second), (second, first)):
            full = str(OVERLAY_MTU - 28)
            assert pings(source.namespace, other.ipv4, "-M", "do", "-s", full)
            assert pings(source.namespace, other.ipv6)
        for host in (one, two, three):
            assert pings(first.namespace, host.overlay_ipv4)
            assert pings(first.namespace, host.overlay_ipv6)
        # ARP and ND resolved both addresses across the mesh.
        neighbours = first.namespace.run("ip", "neigh").stdout
        mac = mac_address(second.namespace, "eth0").hex(":")
        for address in (second.ipv4, second.ipv6):
            assert re.search(rf"^{address} .*lladdr {mac}", neighbours, re.MULTILINE), neighbours


def test_dhcp_sized_broadcast_reaches_a_remote_container(bridged: LabMesh) -> None:
    one, two, _ = bridged.hosts
    with container(one.namespace, 104) as first, container(two.namespace, 105) as second:
        server = udp_socket(second.namespace, "0.0.0.0", 67)
        client = udp_socket(first.namespace, "0.0.0.0", 68)
        with server, client:
            server.settimeout(10)
            client.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            client.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"eth0")
            discover = b"\x01\x01\x06\x00".ljust(576, b"\x63")
            client.sendto(discover, ("255.255.255.255", 67))
            assert server.recv(2048) == discover


def test_multicast_crosses_bridges_without_a_membership_report(bridged: LabMesh) -> None:
    one, two, three = bridged.hosts
    with container(one.namespace, 106) as first, container(two.namespace, 107) as second:
        ping = ("ping", "-6", "-n", "-c", "4", "-i", "0.3", "-I", first.ipv6, "ff02::1%eth0")
        result = first.namespace.run(*ping)
        responders = set(re.findall(r"bytes from ([0-9a-f:]+): ", result.stdout))
        expected = {second.ipv6, *(host.overlay_ipv6 for host in (one, two, three))}
        assert expected <= responders, result.stdout


def test_multiple_addresses_of_both_families_are_reachable(tmp_path: Path) -> None:
    first = ("10.32.0.1/24", "10.32.0.11/24", "10.40.0.1/16", "fd32::1/64", "fd40::1/64")
    with Underlay(2) as underlay:
        one, two = underlay.hosts
        options = [word for address in first for word in ("--address", address)]
        near = Node(one, tmp_path / "1", "--bridge", BRIDGE, *options)
        far_addresses = ("10.32.0.2/24", "10.40.0.2/16", "fd32::2/64", "fd40::2/64")
        far_options = [word for address in far_addresses for word in ("--address", address)]
        far = Node(two, tmp_path / "2", *far_options, Underlay.ipv4(1))
        with near, far:
            far.connection(lambda row: row["state"] == "established")
            assert addresses(one, BRIDGE) >= set(first)
            for address in first:
                assert pings(two, address.partition("/")[0])


def build_router_advertisement(mac: bytes) -> bytes:
    """Build a router advertisement (RFC 4861) for 2001:db8:bad::/64 and a default route."""
    source, all_nodes = ipaddress.ip_address("fe80::bad"), ipaddress.ip_address("ff02::1")
    prefix = ipaddress.ip_address("2001:db8:bad::").packed
    option = struct.pack(">BBBBIII", 3, 4, 64, 0xC0, 3600, 3600, 0) + prefix
    tail = struct.pack(">BBHII", 64, 0, 1800, 0, 0) + option
    addresses = source.packed + all_nodes.packed
    pseudo = addresses + struct.pack(">II", 4 + len(tail), socket.IPPROTO_ICMPV6)
    checksum = internet_checksum(pseudo + struct.pack(">BBH", 134, 0, 0) + tail)
    icmp = struct.pack(">BBH", 134, 0, checksum) + tail
    header = struct.pack(">IHBB", 6 << 28, len(icmp), socket.IPPROTO_ICMPV6, 255)
    return b"\x33\x33\x00\x00\x00\x01" + mac + b"\x86\xdd" + header + addresses + icmp


@pytest.mark.parametrize("bridge", [(), ("--bridge", BRIDGE)], ids=["TAP", "bridge"])
def test_router_advertisements_from_the_overlay_are_ignored(
    tmp_path: Path, bridge: tuple[str, ...]
) -> None:
    interface = BRIDGE if bridge else "mesh0"
    with Underlay(2) as underlay:
        one, two = underlay.hosts
        near = Node(one, tmp_path / "1", *bridge, "--address", "fd32::1/64")
        far = Node(two, tmp_path / "2", "--address", "fd32::2/64", Underlay.ipv4(1))
        with near, far:
            far.connection(lambda row: row["state"] == "established")
            assert pings(two, "fd32::1")
            with raw_socket(two, "mesh0") as raw, Capture(one, interface) as capture:
                advertisement = build_router_advertisement(mac_address(two, "mesh0"))

                def is_accepted() -> bool:
                    raw.send(advertisement)
                    return "2001:db8:bad" in str(addresses(one, interface))

                raw.send(advertisement)
                wait_until(lambda: advertisement in capture.frames(), 10, "the advertisement")
                assert not is_accepted()
                assert not is_accepted()
                # Control: with accept_ra enabled, the kernel accepts the same advertisement.
                sysctl = f"/proc/sys/net/ipv6/conf/{interface}/accept_ra"
                assert one.run("sh", "-c", f"echo 1 > {sysctl}").returncode == 0
                wait_until(is_accepted, 10, "an address by router advertisement")


@pytest.mark.parametrize("bridge", [(), ("--bridge", BRIDGE)], ids=["TAP", "bridge"])
def test_addresses_removed_by_the_kernel_or_a_process_are_restored(
    tmp_path: Path, bridge: tuple[str, ...]
) -> None:
    interface = BRIDGE if bridge else "mesh0"
    more = ("--address", "fd40::1/64")
    with Underlay(1) as underlay, contextlib.ExitStack() as stack:
        [host] = underlay.hosts

        def is_restored() -> bool:
            return {*ADDRESSES[1::2], "fd40::1/64"} <= set(addresses(host, interface))

        node = stack.enter_context(Node(host, tmp_path / "1", *bridge, *ADDRESSES, *more))
        wait_until(lambda: "fd40::1" in node.report()["overlay_addresses"], 10, "the first poll")
        if bridge:
            stack.enter_context(container(host, 112))
        for removal in ("del fd40::1/64", "flush"):
            host.ip(f"addr {removal} dev {interface}")
            wait_until(is_restored, 10, f"the addresses after {removal}")
        for change in ("down", "mtu 1200"):
            # First revert the change immediately, then only after the node has seen it.
            host.ip(f"link set {interface} {change}", f"link set {interface} up mtu {OVERLAY_MTU}")
            wait_until(is_restored, 10, f"the address after {change}")
            host.ip(f"link set {interface} {change}")
            wait_until(lambda: "fd32::1" not in node.report()["overlay_addresses"], 10, "no IPv6")
            host.ip(f"link set {interface} up mtu {OVERLAY_MTU}")
            wait_until(is_restored, 10, f"the address after {change}")
        assert "address restored" in node.log_text()


# Ownership and cleanup of devices.


SNAPSHOT = ("ip -d link", "ip addr", "ip -4 route", "ip -6 route", "ip rule", "nft list ruleset")
# Bridge timers, whose values change between snapshots.
_TIMERS = re.compile(r"\w+_timer +[\d.]+")


def snapshot(namespace: Namespace) -> set[str]:
    """Return a host's network state, line by line, once its interfaces are stable."""

    def is_stable() -> bool:
        shown = namespace.run("ip", "addr").stdout
        return "tentative" not in shown and "NO-CARRIER" not in shown

    wait_until(is_stable, 10, "carrier and IPv6 DAD on all interfaces")
    shown = {text: namespace.run(*text.split()).stdout.splitlines() for text in SNAPSHOT}
    return {f"{text}: {_TIMERS.sub('', line)}" for text in shown for line in shown[text]}


ADDRESSES = ("--address", "10.32.0.1/24", "--address", "fd32::1/64")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_clean_stop_restores_the_host(tmp_path: Path, number: signal.Signals) -> None:
    with Underlay(1) as underlay:
        [host] = underlay.hosts
        before = snapshot(host)
        with Node(host, tmp_path / "node", "--bridge", BRIDGE, *ADDRESSES) as node:
            assert devices(host) == {"lo", "eth0", "mesh0", BRIDGE}
            wait_until(lambda: node.report()["overlay_addresses"], 10, "addresses in the report")
            shown = node.report()
            assert (shown["tap"], shown["interface"]) == ("mesh0", BRIDGE)
            assert {"10.32.0.1", "fd32::1"} <= set(shown["overlay_addresses"])
            assert node.stop(number) == 0
        assert snapshot(host) == before


FASTPATH_OPTIONS = ("--fastpath", "vxlan", "--trusted-subnets", "192.0.2.0/24")


@contextlib.contextmanager
def assert_no_ping_lost(source: Container, target: Container, directory: Path) -> Iterator[None]:
    """Ping ``target`` every 20 ms during the block, and assert that no ping is lost."""
    output = directory / "pings"
    with output.open("wb") as file:
        command = ("ping", "-n", "-q", "-i", "0.02", target.ipv4)
        process = source.namespace.start(*command, stdout=file)
    try:
        yield
    finally:
        process.send_signal(signal.SIGINT)  # Makes ping print its summary.
        process.wait(10)
    assert " 0% packet loss" in output.read_text(), output.read_text()


@deep_only(cases=["stopped"])
@pytest.mark.parametrize("end", [signal.SIGTERM, signal.SIGKILL], ids=["stopped", "killed"])
def test_bridge_in_use_outlives_the_node_and_is_adopted(
    tmp_path: Path, end: signal.Signals
) -> None:
    with Underlay(2) as underlay, contextlib.ExitStack() as stack:
        host, other = underlay.hosts
        before = snapshot(host)
        far = ("--bridge", BRIDGE, "--address", "10.32.0.2/24", *FASTPATH_OPTIONS, Underlay.ipv4(1))
        stack.enter_context(Node(other, tmp_path / "far", *far))
        node = stack.enter_context(
            Node(host, tmp_path / "node", "--bridge", BRIDGE, *ADDRESSES, *FASTPATH_OPTIONS)
        )
        one, two = (stack.enter_context(container(host, number)) for number in (101, 102))
        wait_until(lambda: pings(one.namespace, "10.32.0.2"), 15, "the mesh")
        created = get_link(host, BRIDGE)
        with assert_no_ping_lost(one, two, tmp_path):
            node.stop(end)
            wait_until(lambda: "mesh0" not in devices(host), 5, "deletion of the TAP device")
            assert addresses(host, BRIDGE) >= {"10.32.0.1/24", "fd32::1/64"}
            assert pings(one.namespace, "10.32.0.1")
            if end is signal.SIGTERM:
                assert devices(host) == {"lo", "eth0", BRIDGE, one.port, two.port}
                assert "bridge kept" in node.log_text()

            # Add a container, then start a node with another name, address, MTU and TAP device.
            three = stack.enter_context(container(host, 103))
            shutil.rmtree(tmp_path / "node" / "state")
            changed = ("--address", "10.32.0.9/24", "--mtu", "1300", "--tap", "mesh9")
            successor = Node(host, tmp_path / "node", "--bridge", BRIDGE, *changed)
            stack.enter_context(successor)
            for each in (one, two, three):
                wait_until(partial(pings, each.namespace, "10.32.0.2"), 5, "the mesh again")
            assert pings(one.namespace, "10.32.0.9")
        assert "adopted" in successor.log_text()
        adopted = get_link(host, BRIDGE)
        assert (adopted["ifindex"], adopted["address"]) == (created["ifindex"], created["address"])
        assert adopted["mtu"] == 1300
        shown = addresses(host, BRIDGE)
        assert "10.32.0.9/24" in shown
        assert not {"10.32.0.1/24", "fd32::1/64"} & shown
        ports = {each.port for each in (one, two, three)}
        assert devices(host) == {"lo", "eth0", BRIDGE, "mesh9", *ports}, "no tunnel is left"
        for each in (one, two, three):
            each.namespace.close()
        wait_until(lambda: not ports & devices(host), 10, "deletion of the containers' veths")
        assert successor.stop() == 0
        assert snapshot(host) == before


@deep_only
def test_old_bridge_in_use_coexists_with_a_new_one_until_reset(
    tmp_path: Path,
) -> None:
    with Underlay(2) as underlay, contextlib.ExitStack() as stack:
        host, other = underlay.hosts
        stack.enter_context(Node(other, tmp_path / "far", "--address", "10.32.0.2/24"))
        options = (*ADDRESSES, Underlay.ipv4(2))
        with Node(host, tmp_path / "node", "--bridge", BRIDGE, *options) as node:
            one, two = (stack.enter_context(container(host, number)) for number in (104, 105))
            assert node.stop() == 0
        shutil.rmtree(tmp_path / "node" / "state")
        # Without the state, its ownership is unknown.
        reset(node, expected_warning=f"`ip link delete {BRIDGE}`")
        with Node(host, tmp_path / "node", "--bridge", "br1", *options) as node:
            assert f"device={BRIDGE}" in node.log_text()
            assert get_link(host, one.port)["master"] == BRIDGE
            assert pings(one.namespace, two.ipv4)
            # The old bridge has lost its addresses, so it attracts no overlay traffic.
            wait_until(lambda: pings(host, "10.32.0.2"), 10, "the mesh, from the host")
            assert pings(host, "fd32::1")
            assert node.stop() == 0
        assert "br1" not in devices(host)
        assert BRIDGE in devices(host)
        assert f"removed {BRIDGE}\n" in reset(node)
        assert devices(host) == {"lo", "eth0", one.port, two.port}
        with Node(host, tmp_path / "node", "--bridge", BRIDGE, *options) as node:
            host.ip(f"link set {one.port} master {BRIDGE}")
            assert f"removed {BRIDGE}\n" in reset(node)
        assert devices(host) == {"lo", "eth0", one.port, two.port}


def reset(node: Node, expected_warning: str = "") -> str:
    """Run `meshnet reset` for a running or stopped node, and return its stdout.

    ``expected_warning`` must appear in the only line on stderr; if it is empty, so is stderr.
    """
    assert node.process is not None
    where = ["--api", str(node.api)]
    if node.process.poll() is not None:
        where += ["--state-dir", str(node.directory / "state")]
    result = run_command(*node.namespace.command(*MESHNET, "reset", "--force", *where))
    assert result.returncode == 0, result.stderr
    assert expected_warning in result.stderr
    assert result.stderr.count("\n") == bool(expected_warning), result.stderr
    return result.stdout


@deep_only(cases=["meshbr0-killed", "br7-running"])
@pytest.mark.parametrize("state", ["running", "killed"])
@pytest.mark.parametrize("bridge", [BRIDGE, "br7"])
def test_reset_restores_the_host(tmp_path: Path, state: str, bridge: str) -> None:
    with Underlay(1) as underlay:
        [host] = underlay.hosts
        if bridge != BRIDGE:
            host.ip(f"link add {bridge} address 02:00:00:00:00:77 type bridge")
            host.ip(f"link set {bridge} up")
        with container(host, 110, bridge) if bridge != BRIDGE else contextlib.nullcontext():
            before = snapshot(host)
            directory = tmp_path / "node"
            with Node(host, directory, "--bridge", bridge, *ADDRESSES) as node:
                if state == "killed":
                    node.kill()
                is_reported = f"removed {bridge}\n" in reset(node)
                assert is_reported == (state == "killed" and bridge == BRIDGE)
                node.process.wait(30)  # `reset` returns once the identity is deleted.
            assert not (directory / "state").exists()
            assert not node.api.exists()
            assert snapshot(host) == before


def test_bridge_of_a_peer_that_lost_its_state_is_adopted(tmp_path: Path) -> None:
    with Underlay(1) as underlay:
        [host] = underlay.hosts
        before = snapshot(host)
        with Node(host, tmp_path / "node", "--bridge", BRIDGE) as node:
            node.kill()
        with Node(host, tmp_path / "other", "--bridge", BRIDGE) as other:
            name = PeerName.parse(other.report()["name"])
            assert get_link(host, BRIDGE)["ifalias"] == f"meshnet:{name}"
            assert get_link(host, BRIDGE)["address"] == mac_of(name).hex(":")
            assert other.stop() == 0
        assert snapshot(host) == before


@deep_only(cases=["stopped"])
@pytest.mark.parametrize("death", ["stopped", "killed and restarted"])
def test_external_bridge_is_joined_and_restored(tmp_path: Path, death: str) -> None:
    with Underlay(1) as underlay:
        [host] = underlay.hosts
        host.ip(
            "link add br7 type bridge mcast_snooping 1",
            "addr add 10.32.0.77/24 dev br7",
            "addr add 10.32.0.2/24 dev br7",
            "link set br7 up",
        )
        with container(host, 109, "br7") as created:
            wait_until(lambda: "fe80::" in str(addresses(host, "br7")), 10, "a bridge that is up")
            before, mac = snapshot(host), get_link(host, "br7")["address"]
            options = (
                "--bridge",
                "br7",
                "--fastpath",
                "vxlan",
                *ADDRESSES,
                "--address",
                "10.32.0.2/24",
            )
            with Node(host, tmp_path / "node", *options) as node:
                assert get_link(host, "mesh0")["master"] == "br7"
                assert addresses(host, "br7") >= {"10.32.0.1/24", "fd32::1/64", "10.32.0.77/24"}
                assert pings(created.namespace, "10.32.0.1")
                assert get_link(host, "br7")["address"] == mac, "neighbours have cached this MAC"
                if death != "stopped":
                    node.kill()
                    node.start()
                assert node.stop() == 0
                assert devices(host) == {"lo", "eth0", "br7", created.port}
                assert pings(created.namespace, "10.32.0.1"), "a container uses it"
                assert "removed br7\n" not in reset(node)
            assert snapshot(host) == before
        # Without a container, the node removes its addresses when it stops.
        own = addresses(host, "br7")
        with Node(host, tmp_path / "node", *options) as node:
            assert addresses(host, "br7") > own
            assert node.stop() == 0
        assert addresses(host, "br7") == own


def test_node_addresses_are_removed_on_kernels_without_ifa_proto(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Before Linux 5.18, only the node's own addresses are removed from an external bridge."""
    monkeypatch.setattr(linux_addresses, "_IFA_PROTO", 0x3000)  # Ignored, as on old kernels.
    theirs, ours = (ipaddress.ip_interface(f"10.32.0.{number}/24") for number in (2, 1))

    def join_and_leave() -> set[str]:
        tap = find_link("mesh0")
        assert tap is not None
        desired = (theirs, ours)
        bridge = Bridge(
            "br7", tap=tap, peer=PeerName(bytes(16)), overlay_mtu=OVERLAY_MTU, addresses=desired
        )
        bridge.added += [each for each in desired if linux_addresses.add_address("br7", each)]
        present = addresses(host, "br7")
        bridge.close()
        return present

    with Underlay(1) as underlay:
        [host] = underlay.hosts
        host.ip(
            "link add br7 type bridge", f"addr add {theirs} dev br7", "tuntap add mesh0 mode tap"
        )
        assert in_namespace(host, join_and_leave) == {str(theirs), str(ours)}
        assert addresses(host, "br7") == {str(theirs)}


def get_startup_error(host: Namespace, directory: Path, *options: str) -> str:
    result = run_command(*host.command(*NODE, *node_arguments(directory), *options))
    return get_error_line(result, 1)


def test_unusable_bridge_is_rejected_and_left_unchanged(tmp_path: Path) -> None:
    with Underlay(1) as underlay:
        [host] = underlay.hosts
        before = snapshot(host)
        line = get_startup_error(host, tmp_path / "1", "--bridge", "eth0")
        assert "eth0" in line
        assert "--bridge" in line
        assert snapshot(host) == before
        with Node(host, tmp_path / "node", "--bridge", BRIDGE):
            with_bridge = snapshot(host)
            options = ("--tap", "mesh1", "--listen", ":7000")
            line = get_startup_error(host, tmp_path / "2", "--bridge", BRIDGE, *options)
            assert BRIDGE in line
            assert "mesh0" in line
            assert snapshot(host) == with_bridge


def test_failure_to_add_an_address_rolls_back_bridge_and_tap(tmp_path: Path) -> None:
    with Underlay(1) as underlay:
        [host] = underlay.hosts
        before = snapshot(host)
        disable = "echo 1 > /proc/sys/net/ipv6/conf/default/disable_ipv6"
        assert host.run("sh", "-c", disable).returncode == 0
        line = get_startup_error(
            host, tmp_path / "1", "--bridge", BRIDGE, "--address", "fd32::1/64"
        )
        assert "fd32::1/64" in line
        assert "disable_ipv6" in line
        assert snapshot(host) == before
        # The node starts if it needs no IPv6 address.
        with Node(host, tmp_path / "1", "--bridge", BRIDGE, "--address", "10.32.0.1/24") as node:
            assert node.stop() == 0
        assert snapshot(host) == before


def test_shutdown_tolerates_a_bridge_replaced_by_another_process(tmp_path: Path) -> None:
    with Underlay(1) as underlay:
        [host] = underlay.hosts
        with Node(host, tmp_path / "node", "--bridge", BRIDGE, *ADDRESSES) as node:
            host.ip(f"link delete {BRIDGE}", f"link add {BRIDGE} type bridge")
            code, log = node.stop(), node.log_text()
            # If the node notices the deletion before SIGTERM arrives, it exits with an error.
            assert code == 0 or f"{BRIDGE} was deleted" in log
            assert BRIDGE in devices(host), "the replacement does not belong to the node"
            assert "Traceback" not in log


def test_bridged_tap_originates_no_frames(bridged: LabMesh) -> None:
    """The TAP device has no address, so no frame has its MAC as the source."""
    host = bridged.hosts[2].namespace
    with Capture(host, "mesh0") as capture, container(host, 110) as created:
        assert pings(created.namespace, bridged.hosts[0].overlay_ipv4)
        macs = {mac_address(host, BRIDGE), mac_address(created.namespace, "eth0")}
        macs |= {mac_address(other.namespace, BRIDGE) for other in bridged.hosts}
        macs.add(QUERIER_MAC)  # The node sends IGMP and MLD queries periodically.
        assert {frame[6:12] for frame in capture.frames()} <= macs
    assert (
        json.loads(host.run("ip", "-json", "addr", "show", "dev", "mesh0").stdout)[0]["addr_info"]
        == []
    )
