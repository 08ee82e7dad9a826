"""Relayed data never appears in plaintext on any underlay segment of a line of five hosts."""

import os
from collections.abc import Iterator

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.cli.lab.mesh import LabMesh
from netns.fixtures.senders import SENDERS, Sender
from netns.fixtures.tools import MARKER_BYTES, Capture, wait_until

HOSTS = 5


@pytest.fixture(scope="module")
def line() -> Iterator[LabMesh]:
    with LabMesh(HOSTS, topology="line") as mesh:
        mesh.wait_full_mesh(40)
        yield mesh


@pytest.mark.parametrize("send", SENDERS.values(), ids=SENDERS)
def test_relayed_marker_is_not_visible_on_any_underlay_segment(line: LabMesh, send: Sender) -> None:
    first, last = line.hosts[0], line.hosts[-1]
    marker = os.urandom(MARKER_BYTES)
    with (
        Capture(line.underlay.hub) as wires,
        Capture(line.hosts[2].namespace, "mesh0") as relay,
        Capture(last.namespace, "mesh0") as overlay,
    ):
        send(
            *(first.namespace, last.namespace, "mesh0"),
            *(first.overlay_ipv4, last.overlay_ipv4, marker),
        )
        wait_until(lambda: overlay.has(marker), 10, "the marker at the other end of the line")
        for encoding in (marker, marker.hex().encode()):
            assert not wires.has(encoding)
        if send is not SENDERS["arp"]:  # ARP is broadcast, so every host should receive it.
            assert not relay.has(marker)
        assert wires.frames()
        # Control: the same capture does find a marker that is sent unencrypted.
        plaintext = os.urandom(MARKER_BYTES)
        one, other = line.hosts[1:3]
        send(
            *(one.namespace, other.namespace, "eth0"),
            *(Underlay.ipv4(one.number), Underlay.ipv4(other.number), plaintext),
        )
        wait_until(lambda: wires.has(plaintext), 10, "the marker on the underlay")
