"""``--take-over`` under traffic, in user space and with the fast paths of the host's kernel."""

import contextlib
import sys
import time
from functools import partial
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.cli.lab.mesh import LabMesh
from meshnet.core.fastpath.handover import FastPathHandover, HeldTunnel
from meshnet.ids import Endpoint, PeerName
from meshnet.linux.fastpath.kernel_path import Inheritance, KernelPath
from meshnet.linux.fastpath.tunnels import require_link
from meshnet.linux.fastpath.vxlan import VxlanTunnels
from meshnet.linux.firewall.nftables import list_tables
from meshnet.linux.links import delete_link
from meshnet.ovs.stale_tunnels import remove_tunnels
from meshnet.settings.options import EXIT_FAILURE, EXIT_REPLACED
from netns.fixtures.fast_path import VNI, VXLAN_PORT
from netns.fixtures.takeover import (
    TIMEOUT_S,
    NumberedStream,
    TakeoverContract,
    TcpStream,
    assert_no_fast_path_state,
    list_indexes,
    take_over,
    wait_renegotiated,
)
from netns.fixtures.tools import (
    Node,
    in_namespace,
    node_arguments,
    wait_for_stable_addresses,
    wait_until,
)
from support.former_release import LAST_RELEASE, unpack
from support.samples import mac


class TestVxlan(TakeoverContract):
    settings = {"fastpath": "vxlan"}  # noqa: RUF012  (a ClassVar of the base)


class TestOpenVSwitchInUserSpace(TakeoverContract):
    settings = {"fastpath": "ovs"}  # noqa: RUF012  (a ClassVar of the base)


@pytest.mark.parametrize(
    "options",
    [("--workers", "2"), ("--bridge", "meshbr0", "--fastpath", "off")],
    ids=["tap", "bridge"],
)
def test_devices_and_connections_survive_in_user_space(options: tuple[str, ...]) -> None:
    with LabMesh(2, options=options) as mesh:
        one, two = mesh.hosts
        mesh.wait_full_mesh(TIMEOUT_S)
        devices = list_indexes(one)
        with (
            TcpStream(one, two),
            NumberedStream(one.namespace, two.namespace, two.overlay_ipv4) as forward,
            NumberedStream(two.namespace, one.namespace, one.overlay_ipv4) as backward,
        ):
            take_over(mesh, one)
            forward.list_lost()
            backward.list_lost()
        assert list_indexes(one) == devices


def test_fast_path_is_removed_if_the_successor_dies(tmp_path: Path) -> None:
    feature = tmp_path / "dying.py"
    feature.write_text(
        "import os\nfrom meshnet.feature import Feature\n"
        "FEATURE = Feature('dying', lambda node: os._exit(9))\n"
    )
    with LabMesh(2, fastpath="vxlan") as mesh:
        one, _ = mesh.hosts
        wait_renegotiated(mesh)
        predecessor = one.node
        assert predecessor is not None
        mesh.start_node(one, "--take-over", "--feature", str(feature))
        assert predecessor.wait(TIMEOUT_S) == EXIT_FAILURE
        assert_no_fast_path_state(one)


def test_peer_of_a_former_release_keeps_its_connections(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with LabMesh(2, fastpath="vxlan") as mesh:
        one, two = mesh.hosts
        two.kill_node()
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", str(unpack(LAST_RELEASE, tmp_path)))
            patch.setenv("PYTHONSAFEPATH", "1")
            mesh.start_node(two)
        wait_renegotiated(mesh)
        devices = list_indexes(one)
        with (
            TcpStream(one, two),
            NumberedStream(two.namespace, one.namespace, one.overlay_ipv4) as udp,
        ):
            take_over(mesh, one)
            wait_renegotiated(mesh)
            assert not udp.list_lost()
        assert list_indexes(one) == devices, "the peer has held the tunnel"


def test_successor_in_other_namespaces_removes_no_host_state(scratch: Path) -> None:
    """A pod has its own PID and mount namespaces. The host has IPAM, DNS and firewall state."""
    with Underlay(1) as underlay, contextlib.ExitStack() as stack:
        [host] = underlay.hosts
        options = ("--address", "auto", "--ipalloc-range", "10.32.0.0/16")
        old = stack.enter_context(Node(host, scratch, *options))
        wait_until(lambda: "10.32." in host.run("ip", "addr").stdout, TIMEOUT_S, "the address")
        wait_until(lambda: host.run("nft", "list", "tables").stdout, TIMEOUT_S, "the rules")
        addresses = wait_for_stable_addresses(host)

        tables = in_namespace(host, list_tables)
        new = host.start(
            *("unshare", "--pid", "--mount-proc", "--kill-child", sys.executable),
            *("-m", "meshnet.node", "--take-over", *node_arguments(scratch), *options),
        )
        stack.callback(new.wait)
        stack.callback(new.kill)
        deadline = time.monotonic() + TIMEOUT_S
        while old.process.poll() is None:
            assert set(in_namespace(host, list_tables)) >= set(tables)
            assert time.monotonic() < deadline
            time.sleep(0.005)
        assert old.process.returncode == EXIT_REPLACED
        assert wait_for_stable_addresses(host) == addresses


def test_fast_path_that_cannot_be_adopted_is_replaced() -> None:
    peer = PeerName(bytes(16))

    def open_path(inherited: Inheritance | None) -> KernelPath:
        tunnels = VxlanTunnels("mesh0", peer, vni=VNI, port=VXLAN_PORT)
        return KernelPath(tunnels, bridge="br0", tap="mesh0", peer=peer, inherited=inherited)

    def replace_damaged_path() -> None:
        open_path(None).abandon()
        delete_link(require_link("mesh0-vx4").index)
        held = HeldTunnel(PeerName(b"\1" * 16), Endpoint("192.0.2.2", VXLAN_PORT), (mac(1),), None)
        remove = partial(remove_tunnels, peer, tap="mesh0")
        inherited = Inheritance(FastPathHandover("vxlan", (held,)), remove)
        with contextlib.closing(open_path(inherited)) as path:
            assert (path.held, path.lost) == ((), "")
            assert require_link("mesh0-vx4").master == require_link("mesh0").master != 0

    with Underlay(1) as underlay:
        [host] = underlay.hosts
        host.ip(
            "link add br0 type bridge", "tuntap add mesh0 mode tap", "link set mesh0 master br0"
        )
        in_namespace(host, replace_damaged_path)
