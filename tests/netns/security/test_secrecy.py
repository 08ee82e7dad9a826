"""Data sent through the overlay never appears in plaintext on the underlay."""

import os
from collections.abc import Iterator

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.cli.lab.mesh import LabMesh
from netns.fixtures.senders import (
    SENDERS,
    Sender,
)
from netns.fixtures.tools import (
    MARKER_BYTES,
    Capture,
    kill_node,
    marker_stream,
    stop_node,
    wait_until,
)


@pytest.fixture
def wires(mesh: LabMesh) -> Iterator[Capture]:
    """Capture all underlay traffic on the hub's bridge and on each host's port."""
    with Capture(mesh.underlay.hub) as capture:
        yield capture


@pytest.mark.parametrize("send", SENDERS.values(), ids=SENDERS)
def test_marker_sent_through_the_overlay_is_not_visible_on_the_underlay(
    mesh: LabMesh, wires: Capture, send: Sender
) -> None:
    one, other = mesh.hosts[1:]
    marker = os.urandom(MARKER_BYTES)
    with Capture(other.namespace, "mesh0") as overlay:
        send(
            *(one.namespace, other.namespace, "mesh0"),
            *(one.overlay_ipv4, other.overlay_ipv4, marker),
        )
        wait_until(lambda: overlay.has(marker), 10, "the marker at the other end of the overlay")
    assert len(wires.frames()) > 0
    assert not wires.has(marker)
    assert not wires.has(marker.hex().encode())


@pytest.mark.parametrize("send", SENDERS.values(), ids=SENDERS)
def test_capture_finds_a_marker_sent_directly_on_the_underlay(
    mesh: LabMesh, wires: Capture, send: Sender
) -> None:
    one, other = mesh.hosts[1:]
    marker = os.urandom(MARKER_BYTES)
    send(
        *(one.namespace, other.namespace, "eth0"),
        *(Underlay.ipv4(one.number), Underlay.ipv4(other.number), marker),
    )
    wait_until(lambda: wires.has(marker), 10, "the marker on the underlay")


def test_no_plaintext_leaks_while_nodes_start_stop_and_crash(mesh: LabMesh, wires: Capture) -> None:
    one, other = mesh.hosts[1:]
    marker = os.urandom(MARKER_BYTES)
    with Capture(other.namespace, "mesh0") as overlay, marker_stream(one, other, marker):
        wait_until(lambda: overlay.has(marker), 10, "the marker at the other end of the overlay")
        for host in (other, one):
            stop_node(host)
            mesh.start_node(host)
            mesh.wait_full_mesh(20)
            kill_node(host)
            mesh.start_node(host)
            mesh.wait_full_mesh(20)
    with Capture(other.namespace, "mesh0") as overlay, marker_stream(one, other, marker):
        wait_until(lambda: overlay.has(marker), 10, "the marker after all restarts")
    assert not wires.has(marker)
