"""Bidirectional bulk transfers during rekeying, under loss and while another peer is stopped."""

import contextlib
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshnet.cli.lab.mesh import LabHost, LabMesh
from meshnet.wire.key_lifetime import KeyLifetime
from netns.fixtures.bulk import BLOCK_BYTES, MAX_STALL_S, receive, send
from netns.fixtures.tools import (
    assert_succeeds,
    get_report,
    memory_bytes,
    tcp_connection,
    tcp_listener,
    wait_until,
)
from support.limits import report_measurement
from support.matrix import IS_DEEP, deep_only

BLOCKS_EACH_WAY = 10_000 if IS_DEEP else 1000
BLOCKS_WITH_STOPPED_PEER = 200
# Sent before measuring, so that buffers and caches reach their steady-state size.
WARM_UP_BLOCKS = 200
REKEY_S = 5.0
MAX_REKEY_INTERVAL_S = REKEY_S + KeyLifetime(REKEY_S).jitter_s
MAX_GROWTH_BYTES = 4 * 1024 * 1024


def exchange(one: LabHost, other: LabHost, count: int, *, is_ipv6: bool = False) -> float:
    """Send ``count`` blocks each way concurrently, verify them, and return the longest stall."""
    longest_s = 0.0
    with ThreadPoolExecutor() as pool:
        transfers = []
        for source, target in ((one, other), (other, one)):
            address = target.overlay_ipv6 if is_ipv6 else target.overlay_ipv4
            with tcp_listener(target.namespace, address, 7000) as listener:
                connection = tcp_connection(source.namespace, address, 7000)
                accepted, _ = listener.accept()
            transfers.append((pool.submit(send, connection, count), pool.submit(receive, accepted)))
        for sent, received in transfers:
            digest, stall_s = received.result()
            assert digest == sent.result()
            longest_s = max(longest_s, stall_s)
    return longest_s


# The amount is fixed, so the timeout must allow for the throughput of a busy machine.
@pytest.mark.timed
@pytest.mark.timeout(3600 if IS_DEEP else 600)
def test_gigabytes_arrive_intact_across_rekeys() -> None:
    with LabMesh(2, options=("--rekey-after", f"{REKEY_S:.0f}s")) as mesh:
        mesh.wait_full_mesh(30)
        one, other = mesh.hosts
        exchange(one, other, WARM_UP_BLOCKS)
        before = [memory_bytes(host) for host in mesh.hosts]
        started_at = time.monotonic()
        report_measurement("stall in seconds", exchange(one, other, BLOCKS_EACH_WAY), MAX_STALL_S)
        expected_rekeys = (time.monotonic() - started_at) / MAX_REKEY_INTERVAL_S
        for host, bytes_before in zip(mesh.hosts, before, strict=True):
            assert memory_bytes(host) - bytes_before < MAX_GROWTH_BYTES
            report = get_report(host)
            assert report["control"]["counters"]["sessions_renewed"] >= expected_rekeys - 1
            assert report["data_path"]["drops"].get("bad_tag", 0) == 0
            assert report["data_path"]["counters"]["trains_sent"]


def test_trains_stop_when_the_path_becomes_lossy() -> None:
    with LabMesh(2) as mesh:
        mesh.wait_full_mesh(30)
        one, other = mesh.hosts

        def count_trains() -> int:
            """Return the trains that a verified IPv6 transfer takes."""
            before = get_report(one)["data_path"]["counters"]["trains_sent"]
            exchange(one, other, 5, is_ipv6=True)
            return get_report(one)["data_path"]["counters"]["trains_sent"] - before

        def get_limit() -> int:
            return get_report(one)["connections"][0]["train_limit"]

        # On a busy machine, losses during the same transfer may already have stopped the trains.
        wait_until(lambda: count_trains() and get_limit(), 120, "trains")
        assert_succeeds(one.namespace.run("ethtool", "-K", "eth0", "tx-udp-segmentation", "off"))
        other.namespace.nft(
            "table netdev loss { chain c { type filter hook ingress device eth0 priority 0;"
            " numgen random mod 100 < 3 drop; }; }"
        )
        wait_until(lambda: not count_trains(), 120, "the fallback")
        assert get_limit() == 0

        def count_incomplete() -> int:
            """Return the trains that have timed out, which a node checks only during traffic."""
            count_trains()
            return sum(get_report(h)["data_path"]["drops"].get("incomplete", 0) for h in mesh.hosts)

        wait_until(count_incomplete, 120, "the timeout of an incomplete train")


@deep_only
@pytest.mark.timed
def test_stopped_peer_does_not_stall_traffic_between_others() -> None:
    with LabMesh(3) as mesh:
        mesh.wait_full_mesh(30)
        one, other, stopped = mesh.hosts
        exchange(one, other, BLOCKS_WITH_STOPPED_PEER)
        assert stopped.node is not None
        with (
            tcp_listener(stopped.namespace, stopped.overlay_ipv4, 7001),
            tcp_connection(one.namespace, stopped.overlay_ipv4, 7001) as stuck,
        ):
            stopped.node.send_signal(signal.SIGSTOP)
            try:
                stuck.setblocking(False)
                with contextlib.suppress(BlockingIOError):
                    while True:
                        stuck.send(bytes(BLOCK_BYTES))
                stall_s = exchange(one, other, BLOCKS_WITH_STOPPED_PEER)
                report_measurement("stall in seconds", stall_s, MAX_STALL_S)
            finally:
                stopped.node.send_signal(signal.SIGCONT)
