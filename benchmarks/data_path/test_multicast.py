"""Compares a 200 Mb/s multicast stream with the same stream by unicast.

A container sends the stream, and its neighbour sends multicast heartbeats meanwhile. Run with
`pytest benchmarks/data_path/test_multicast.py -s`, as root.
Figures are medians of interleaved rounds.
"""

import contextlib
import socket
import statistics
import time

import pytest

from meshnet.cli.lab.mesh import LabMesh
from netns.fixtures.containers import BRIDGE, container
from netns.fixtures.multicast import (
    PORT,
    drain,
    open_sender,
    subscribe,
    wait_for_delivery,
    wait_for_peers,
)
from netns.fixtures.tools import get_drops, udp_socket
from support.processes import cpu_with_children_s, list_process_tree

pytestmark = pytest.mark.long

ROUNDS = 5
DURATION_S = 1.5
PAYLOAD = bytes(1316)  # Seven MPEG-TS packets, which a relayed path must fragment.
# The kernel hashes each flow to one worker, so the stream changes its source port regularly.
FLOWS = 16
PER_S = 200e6 / 8 / len(PAYLOAD)
STREAM, HEARTBEATS = "239.1.1.1", "224.0.0.18"
MAX_CPU_RATIO = 1.5
_SO_RCVBUFFORCE = 33


def read_cpu_s(mesh):
    pids = (pid for host in mesh.hosts for pid in list_process_tree(host.node.pid))
    return sum(map(cpu_with_children_s, pids))


def run_round(mesh, stream, heartbeats, burst):
    """Return the fraction delivered, the nodes' CPU seconds, and the heartbeats lost."""
    before_s = read_cpu_s(mesh)
    count, started, beats = int(PER_S * DURATION_S), time.monotonic(), 0
    for number in range(count):
        stream[0][number * FLOWS // count].send(PAYLOAD)
        if number % 500 == 0:
            beats += bool(heartbeats[0].send(PAYLOAD))
        if number % burst == 0 and (wait_s := started + number / PER_S - time.monotonic()) > 0:
            time.sleep(wait_s)
    time.sleep(0.3)
    cpu_s = read_cpu_s(mesh) - before_s
    return (
        drain(stream[1]).count(PAYLOAD) / count,
        cpu_s,
        beats - drain(heartbeats[1]).count(PAYLOAD),
    )


@pytest.mark.parametrize(
    ("topology", "burst", "workers"),
    [("full", 20, 1), ("full", 1, 1), ("line", 20, 1), ("full", 20, 2)],
    ids=["bursts", "paced", "relayed", "workers"],
)
def test_multicast_against_unicast(topology, burst, workers):
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        mesh = enter(
            LabMesh(3, topology=topology, options=("--bridge", BRIDGE, "--workers", str(workers)))
        )
        mesh.wait_full_mesh(60)
        near, _, far = mesh.hosts
        camera, neighbour = (enter(container(near.namespace, n)).namespace for n in (101, 102))
        viewer = enter(container(far.namespace, 103))

        def open_flows(to):
            return [enter(open_sender(camera, "eth0", to)) for _ in range(FLOWS)]

        multicast = open_flows(STREAM), enter(subscribe(viewer.namespace, "eth0", STREAM))
        heartbeats = (
            enter(open_sender(neighbour, "eth0", HEARTBEATS)),
            enter(subscribe(viewer.namespace, "eth0", HEARTBEATS)),
        )
        inbox = enter(udp_socket(viewer.namespace, viewer.ipv4, PORT))
        inbox.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 2**26)
        unicast = open_flows(viewer.ipv4), inbox
        wait_for_peers(near, "flooded")
        wait_for_delivery(*heartbeats)
        for senders, receiver in (unicast, multicast):
            wait_for_delivery(senders[0], receiver)
        rounds = [
            run_round(mesh, pair, heartbeats, burst) for pair in (unicast, multicast) * ROUNDS
        ]
        drops = [get_drops(host) for host in mesh.hosts]
    (unicast_share, unicast_s, _), (share, cpu_s, _) = (
        map(statistics.median, zip(*rounds[first::2], strict=True)) for first in (0, 1)
    )
    lost = sum(each[2] for each in rounds[1::2])
    print(
        f"\ndelivered: {share:.2%}, by unicast {unicast_share:.2%}; heartbeats lost: {lost}; "
        f"CPU: {cpu_s:.2f} s, {cpu_s / unicast_s:.2f} times that of unicast"
    )
    assert share >= 0.999 * unicast_share
    assert lost == 0, drops
    assert cpu_s <= MAX_CPU_RATIO * unicast_s
