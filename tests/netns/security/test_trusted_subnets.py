"""Frames are unencrypted only if both peers trust the subnet, and the node reports it."""

import os
import re

import pytest

from meshnet.cli.lab.hosts import UNDERLAY_IPV4, UNDERLAY_IPV6
from meshnet.cli.lab.mesh import LabMesh
from netns.fixtures.senders import SENDERS, Sender, send_udp
from netns.fixtures.tools import (
    MARKER_BYTES,
    Capture,
    get_report,
    meshnet,
    running_mesh,
    wait_until,
)

# With both address families trusted, the first session is already unencrypted.
TRUST = ("--trusted-subnets", f"{UNDERLAY_IPV4},{UNDERLAY_IPV6}")


def is_marker_visible(mesh: LabMesh, send: Sender) -> bool:
    """Return True if a marker sent between the last two hosts is readable on the underlay."""
    one, other = mesh.hosts[1:]
    marker = os.urandom(MARKER_BYTES)
    with Capture(mesh.underlay.hub) as wires, Capture(other.namespace, "mesh0") as overlay:
        addresses = (one.overlay_ipv4, other.overlay_ipv4)
        send(one.namespace, other.namespace, "mesh0", *addresses, marker)
        wait_until(lambda: overlay.has(marker), 10, "the marker at the other end of the overlay")
        assert len(wires.frames()) > 0
        return wires.has(marker)


def test_traffic_between_mutually_trusting_hosts_is_unencrypted() -> None:
    with running_mesh(options=TRUST) as mesh:
        for send in SENDERS.values():
            assert is_marker_visible(mesh, send)
        for host in mesh.hosts:
            rows = get_report(host)["connections"]
            assert [(row["encrypted"], row["cipher"]) for row in rows] == [(False, "none")] * 2
            status = meshnet("status", "-v", "--api", host.api).stdout
            assert re.search(r"\b2\b.*UNENCRYPTED", status), status
            assert "not encrypted" in host.log.read_text()


def test_dual_stack_hosts_use_the_only_trusted_address_family() -> None:
    """The links, and thus the first sessions, use IPv4."""
    with running_mesh(options=("--trusted-subnets", str(UNDERLAY_IPV6))) as mesh:

        def are_all_unencrypted() -> bool:
            rows = [row for host in mesh.hosts for row in get_report(host)["connections"]]
            return [row["encrypted"] for row in rows] == [False] * 6

        wait_until(are_all_unencrypted, 20, "unencrypted sessions")
        assert is_marker_visible(mesh, send_udp)


@pytest.mark.parametrize("index", [1, 2])
def test_traffic_is_encrypted_if_either_peer_does_not_trust(index: int) -> None:
    with running_mesh(options=TRUST) as mesh:
        host = mesh.hosts[index]
        assert host.node is not None
        host.node.terminate()
        host.node.wait(10)
        mesh._options = ()
        mesh.start_node(host)
        mesh.wait_full_mesh(20)
        assert not is_marker_visible(mesh, send_udp)
        assert all(row["encrypted"] for row in get_report(host)["connections"])
