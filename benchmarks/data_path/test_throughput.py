"""Benchmarks super-frame throughput: in-place encryption, decryption and coalescing.

Also measures two full peers over loopback and, as root, a TCP stream between two TAP devices.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import AsyncExitStack, closing
from typing import Any

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from meshnet import Mesh, MeshConfig
from meshnet.cli.lab.mesh import LabMesh
from meshnet.core.datapath.tx import SealedBurst
from meshnet.testing import MemoryOffloadPort
from meshnet.wire.ciphers import CIPHERS, CipherId
from meshnet.wire.offload.tx_buffer import SuperFrame
from meshnet.wire.offload.virtio import VIRTIO_HEADER_BYTES
from netns.fixtures.tools import find_skip_reason, tcp_connection, tcp_listener
from support.data_path_pair import create_data_path_pair, receive_burst, split_burst
from support.inner_frames import TO, super_frame
from support.samples import endpoint, ethernet

SEGMENT_BYTES = 1324
"""The TCP segment size with timestamps, for an overlay MTU of 1376."""
PAYLOAD = bytes(44 * SEGMENT_BYTES)
HEADERS = super_frame(PAYLOAD)
SENT_BYTES = 200_000_000
FRAMES_PER_ROUND = 500


def run[T](benchmark: BenchmarkFixture, target: Callable[..., T], **options: Any) -> T:
    """Call `benchmark.pedantic`, which is untyped, and return the target's result."""
    result: T = benchmark.pedantic(target, **options)  # type: ignore[no-untyped-call]
    return result


@pytest.mark.parametrize("cipher_id", CIPHERS, ids=lambda number: CIPHERS[number].name)
def test_encrypt_super_frame(benchmark: BenchmarkFixture, cipher_id: CipherId) -> None:
    alice, _ = create_data_path_pair(cipher_id)

    def seal() -> SealedBurst | None:
        frame = alice.read(HEADERS, PAYLOAD, SEGMENT_BYTES)
        assert isinstance(frame, SuperFrame)
        return alice.path.tx_flows.send(frame, 1.0)

    assert benchmark(seal) is not None
    benchmark.extra_info["bytes_per_round"] = len(PAYLOAD)


@pytest.mark.parametrize("cipher_id", CIPHERS, ids=lambda number: CIPHERS[number].name)
def test_decrypt_and_coalesce(benchmark: BenchmarkFixture, cipher_id: CipherId) -> None:
    alice, bob = create_data_path_pair(cipher_id)

    def arrive() -> tuple[tuple[object, ...], dict[str, object]]:
        frame = alice.read(HEADERS, PAYLOAD, SEGMENT_BYTES)
        assert isinstance(frame, SuperFrame)
        burst = alice.path.tx_flows.send(frame, 1.0)
        assert burst is not None
        return (bob.build_burst(split_burst(burst), endpoint(1)), 1.0), {}

    def coalesce(*received: object) -> int:
        return len(receive_burst(bob.path, *received))  # type: ignore[arg-type]

    assert run(benchmark, coalesce, setup=arrive, rounds=2000) == 1
    benchmark.extra_info["bytes_per_round"] = len(PAYLOAD)


def test_two_peers_in_one_process(benchmark: BenchmarkFixture) -> None:
    """Measure both peers, their sockets and the loopback device on one core."""

    async def connect() -> None:
        one = await stack.enter_async_context(Mesh(MeshConfig(listen="127.0.0.1:0"), left))
        config = MeshConfig(listen="127.0.0.1:0", peers=[one.address])
        other = await stack.enter_async_context(Mesh(config, right))
        await other.wait_connected()
        right.send(ethernet(b"\xff" * 6, TO))
        await left.receive()

    async def transfer() -> None:
        loop = asyncio.get_running_loop()
        for _ in range(FRAMES_PER_ROUND):
            left.send_joined(HEADERS, PAYLOAD, SEGMENT_BYTES)
            arrived = 0
            while arrived < len(PAYLOAD):
                # Read raw super-frames: segmenting and checksumming them would dominate the time.
                data = await loop.sock_recv(right._host, 1 << 17)
                if data[VIRTIO_HEADER_BYTES:].startswith(HEADERS[:14]):
                    arrived += len(data) - VIRTIO_HEADER_BYTES - len(HEADERS)

    stack = AsyncExitStack()
    with (
        closing(MemoryOffloadPort()) as left,
        closing(MemoryOffloadPort()) as right,
        asyncio.Runner() as runner,
    ):
        try:
            runner.run(connect())
            # The warm-up is needed because datagrams are small until PMTU discovery completes.
            run(benchmark, lambda: runner.run(transfer()), rounds=7, warmup_rounds=1)
        finally:
            runner.run(stack.aclose())
    benchmark.extra_info["bytes_per_round"] = FRAMES_PER_ROUND * len(PAYLOAD)


@pytest.mark.long
@pytest.mark.skipif(bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}")
def test_tcp_stream_between_tap_devices(benchmark: BenchmarkFixture) -> None:
    """Measure one TCP stream between two nodes in network namespaces on this machine."""
    with LabMesh(2) as mesh:
        mesh.wait_full_mesh(30)
        one, other = mesh.hosts

        def stream() -> None:
            with tcp_listener(other.namespace, other.overlay_ipv4, 7000) as listener:
                sender = tcp_connection(one.namespace, other.overlay_ipv4, 7000)
                receiver, _ = listener.accept()
            child = os.fork()
            if child == 0:
                receiver.close()
                for _ in range(SENT_BYTES // 1_000_000):
                    sender.sendall(bytes(1_000_000))
                os._exit(0)
            sender.close()
            buffer = bytearray(1 << 20)
            with receiver:
                while receiver.recv_into(buffer):
                    pass
            os.waitpid(child, 0)

        run(benchmark, stream, rounds=3, warmup_rounds=1)
    benchmark.extra_info["bytes_per_round"] = SENT_BYTES
