"""``--take-over`` under traffic, in user space and with the fast paths of the host's kernel."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshnet.cli.lab.mesh import LabMesh
from meshnet.settings.options import EXIT_FAILURE
from netns.takeover import (
    TIMEOUT_S,
    NumberedStream,
    TakeoverContract,
    TcpStream,
    assert_no_fast_path_state,
    list_indexes,
    take_over,
    wait_renegotiated,
)
from support.former_release import SECOND_RELEASE, unpack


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
            patch.setenv("PYTHONPATH", str(unpack(SECOND_RELEASE, tmp_path)))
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
            udp.list_lost()
        assert list_indexes(one) != devices, "no tunnel is held towards a peer that cannot hold it"
