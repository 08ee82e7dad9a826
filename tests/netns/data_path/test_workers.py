"""With `--workers`, several processes of a node forward frames, with unchanged behaviour."""

import os
import signal
import socket
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from meshnet.cli.lab.mesh import LabHost, LabMesh
from meshnet.report import WorkerReport
from meshnet.wire.datagram import HEADER, DatagramType
from netns.fixtures.bulk import MAX_STALL_S, receive, send
from netns.fixtures.tools import (
    Capture,
    Datagram,
    assert_no_traceback,
    devices,
    get_report,
    kill_node,
    pings,
    tcp_connection,
    tcp_listener,
    udp_socket,
    wait_until,
)
from support.limits import report_measurement
from support.matrix import deep_only

PORT = 7000
FLOWS = 4
BLOCKS = 60
MIN_SHARE = 0.25
READY_WITHIN_S = 15.0
# Workers report their counters once per second.
REPORT_DELAY_S = 1.2
DATAGRAMS_PER_FLOW = 1500
BURST = 3
PROBE_BYTES = 300_000
_SO_RCVBUFFORCE = 33  # Linux (asm-generic/socket.h); the socket module lacks it.

Flow = tuple[socket.socket, socket.socket]


def get_worker(host: LabHost) -> WorkerReport:
    [worker] = get_report(host)["data_path"]["workers"]
    return worker


def mesh_with_workers(stack: ExitStack, *options: str) -> tuple[LabHost, LabHost]:
    """Start two hosts with two forwarding processes each, and wait for the workers' lane."""
    mesh = LabMesh(2, options=("--workers", "2", *options))
    stack.enter_context(mesh)
    mesh.wait_full_mesh(30)
    one, other = mesh.hosts
    wait_until(
        lambda: get_worker(one)["lanes"] == get_worker(other)["lanes"] == 1,
        READY_WITHIN_S,
        "a lane",
    )
    return one, other


@pytest.fixture(scope="module")
def pair() -> Iterator[tuple[LabHost, LabHost]]:
    with ExitStack() as stack:
        one, other = mesh_with_workers(stack)
        yield one, other
        for host in (one, other):
            assert_no_traceback(host.log.read_text())


def get_bytes_sent(host: LabHost) -> tuple[int, int]:
    """Return the frame bytes sent by the node's main process and by its worker, as last
    reported."""
    data_path = get_report(host)["data_path"]
    by_worker = data_path["workers"][0]["counters"].get("frame_bytes_sent", 0)
    return data_path["counters"]["frame_bytes_sent"] - by_worker, by_worker


def get_current_bytes_sent(host: LabHost) -> tuple[int, int]:
    time.sleep(REPORT_DELAY_S)
    return get_bytes_sent(host)


def open_balanced_flows(one: LabHost, other: LabHost, stack: ExitStack) -> list[Flow]:
    """Open TCP connections, half forwarded by the node's main process and half by its worker.

    The kernel assigns flows by an unpredictable hash, so each connection is tested.
    """
    chosen: dict[bool, list[Flow]] = {True: [], False: []}
    listener = stack.enter_context(tcp_listener(other.namespace, other.overlay_ipv4, PORT))
    before = get_current_bytes_sent(one)
    for _ in range(30):
        connection = stack.enter_context(tcp_connection(one.namespace, other.overlay_ipv4, PORT))
        accepted = stack.enter_context(listener.accept()[0])
        # Send in another thread: after a loss, the buffers cannot hold this much data.
        with ThreadPoolExecutor(1) as pool:
            sending = pool.submit(connection.sendall, bytes(PROBE_BYTES))
            remaining = PROBE_BYTES
            while remaining:
                size = len(accepted.recv(remaining))
                assert size, "the connection was closed"
                remaining -= size
            sending.result()
        expected = sum(before) + PROBE_BYTES
        wait_until(
            lambda expected=expected: sum(get_bytes_sent(one)) >= expected, 5, "updated counters"
        )
        after = get_bytes_sent(one)
        by_worker = after[1] - before[1] > after[0] - before[0]
        before = after
        if len(chosen[by_worker]) < FLOWS // 2:
            chosen[by_worker].append((connection, accepted))
        if sum(map(len, chosen.values())) == FLOWS:
            return [*chosen[True], *chosen[False]]
    raise AssertionError("all flows go to one process")


def test_both_processes_forward_a_share_of_the_traffic(pair: tuple[LabHost, LabHost]) -> None:
    one, other = pair
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        flows = open_balanced_flows(one, other, stack)
        before = get_current_bytes_sent(one)
        transfers = [
            (pool.submit(send, connection, BLOCKS), pool.submit(receive, accepted))
            for connection, accepted in flows
        ]
        for sent, received in transfers:
            assert received.result()[0] == sent.result()
        after = get_current_bytes_sent(one)
    forwarded = [now - then for now, then in zip(after, before, strict=True)]
    assert min(forwarded) >= MIN_SHARE * sum(forwarded)


@deep_only
@pytest.mark.timed
def test_killed_worker_is_replaced_without_data_loss(
    pair: tuple[LabHost, LabHost],
) -> None:
    one, other = pair
    killed = get_worker(one)
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        flows = open_balanced_flows(one, other, stack)
        transfers = [
            (pool.submit(send, connection, BLOCKS * 4), pool.submit(receive, accepted))
            for connection, accepted in flows
        ]
        time.sleep(0.5)
        os.kill(killed["pid"], signal.SIGKILL)
        for sent, received in transfers:
            assert received.result()[0] == sent.result()
        stall_s = max(received.result()[1] for _, received in transfers)
        report_measurement("stall in seconds", stall_s, MAX_STALL_S)
    wait_until(lambda: get_worker(one)["lanes"] == 1, READY_WITHIN_S, "the new worker's lane")
    replaced = get_worker(one)
    assert replaced["pid"] != killed["pid"]
    assert replaced["starts"] == killed["starts"] + 1


def test_unresponsive_worker_is_replaced(pair: tuple[LabHost, LabHost]) -> None:
    one, other = pair
    stopped = get_worker(one)["pid"]
    os.kill(stopped, signal.SIGSTOP)
    wait_until(lambda: get_worker(one)["pid"] != stopped, 10.0, "a new worker")
    wait_until(lambda: get_worker(one)["lanes"] == 1, READY_WITHIN_S, "the new worker's lane")
    assert pings(one.namespace, other.overlay_ipv4)


@deep_only
def test_flows_stay_in_order_and_no_nonce_is_reused() -> None:
    # Without offloads, the capture sees each datagram as a separate packet.
    with ExitStack() as stack:
        one, other = mesh_with_workers(stack, "--offload", "off")
        capture = stack.enter_context(Capture(one.namespace, "eth0"))
        sink = stack.enter_context(udp_socket(other.namespace, other.overlay_ipv4, PORT))
        sink.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 1 << 24)
        # Enough flows for the kernel's hash to assign some to each process.
        sources = [stack.enter_context(udp_socket(one.namespace)) for _ in range(4 * FLOWS)]
        # Resolve the address first: the kernel itself may reorder frames that wait for ARP.
        assert pings(one.namespace, other.overlay_ipv4)
        sink.settimeout(30)
        next_number: dict[object, int] = defaultdict(int)
        # Wait for each burst, so that a busy machine neither overflows a queue nor merges bursts.
        for first in range(0, DATAGRAMS_PER_FLOW, BURST):
            for number in range(first, first + BURST):
                for source in sources:
                    source.sendto(number.to_bytes(4, "big"), (other.overlay_ipv4, PORT))
            for _ in range(BURST * len(sources)):
                data, address = sink.recvfrom(64)
                assert int.from_bytes(data, "big") == next_number[address], "reordered or lost"
                next_number[address] += 1
        # The replacement worker uses the same port with different keys.
        killed = get_worker(one)["pid"]
        os.kill(killed, signal.SIGKILL)
        wait_until(lambda: get_worker(one)["pid"] != killed, READY_WITHIN_S, "a new worker")
        wait_until(lambda: get_worker(one)["lanes"] == 1, READY_WITHIN_S, "the new worker's lane")
        for number in range(50):
            for source in sources:
                source.sendto(number.to_bytes(4, "big"), (other.overlay_ipv4, PORT))
            time.sleep(0.001)
        for port in (6783, 6784):
            datagrams = [Datagram.from_frame(frame, port) for frame in capture.frames()]
            used: set[tuple[str, int, int]] = set()
            for datagram in datagrams:
                if datagram is None or datagram.payload[:1] != bytes((DatagramType.DATA,)):
                    continue
                _, _, _, index, counter = HEADER.unpack_from(datagram.payload)
                assert (datagram.destination, index, counter) not in used
                used.add((datagram.destination, index, counter))
            assert (
                len(used) >= DATAGRAMS_PER_FLOW // BURST
            )  # The frames of a burst may share a datagram.


def test_workers_exit_when_their_node_is_killed(pair: tuple[LabHost, LabHost]) -> None:
    _, host = pair
    command = Path("/proc", str(get_worker(host)["pid"]), "cmdline")
    assert b"meshnet.features.workers.process" in command.read_bytes()
    kill_node(host)
    # A zombie process has an empty command line.
    wait_until(lambda: not command.exists() or not command.read_bytes(), 2.0, "the worker exits")
    wait_until(lambda: "mesh0" not in devices(host.namespace), 2.0, "the TAP device is removed")


@deep_only
def test_node_with_workers_reaches_peers_without_workers() -> None:
    with LabMesh(3) as mesh:
        mesh.wait_full_mesh(30)
        with_workers, *others = mesh.hosts
        assert with_workers.node is not None
        with_workers.node.terminate()
        with_workers.node.wait()
        mesh.start_node(with_workers, "--workers", "3")
        mesh.wait_full_mesh(30)
        wait_until(
            lambda: all(w["ready"] for w in get_report(with_workers)["data_path"]["workers"]),
            READY_WITHIN_S,
            "workers",
        )
        for host in others:
            assert pings(with_workers.namespace, host.overlay_ipv4, "-i", "0.05", "-c", "20")
            assert pings(host.namespace, with_workers.overlay_ipv6, "-i", "0.05", "-c", "20")
        with ExitStack() as stack, ThreadPoolExecutor() as pool:
            listener = stack.enter_context(tcp_listener(others[0].namespace, "0.0.0.0", PORT))
            connection = tcp_connection(with_workers.namespace, others[0].overlay_ipv4, PORT)
            received = pool.submit(receive, listener.accept()[0])
            assert send(connection, BLOCKS) == received.result()[0]
        assert [w["lanes"] for w in get_report(with_workers)["data_path"]["workers"]] == [0, 0]
