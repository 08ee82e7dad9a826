"""Meshes with segmentation offloads deliver every byte, even when an offload fails."""

import asyncio
import errno
import itertools
import random
import socket
import sys
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.aio import clock
from meshnet.aio.driver.offload_io import OffloadIO
from meshnet.aio.net import udp
from meshnet.ids import Endpoint
from meshnet.ports import Offload
from meshnet.testing import MemoryOffloadPort, check_frame_port
from meshnet.wire.datagram import HEADER_BYTES
from meshnet.wire.offload.segmentation import TCP, UDP
from support.inner_frames import FROM, TO, super_frame
from support.kernels import NEWEST, build_socket_class
from support.lane_pair import LanePair
from support.local_mesh import local_mesh
from support.samples import ALICE, ethernet

LOCAL = "127.0.0.1:0"
SEGMENT = 1300
ROUNDS = 30


def test_memory_offload_port_is_a_frame_port() -> None:
    port = MemoryOffloadPort()
    asyncio.run(check_frame_port(port, port.send, port.receive))


async def receive_payload(port: MemoryOffloadPort, headers: bytes, size_bytes: int) -> bytes:
    """Receive ``size_bytes`` of the flow's payload, skipping other frames such as announcements."""
    got = b""
    while len(got) < size_bytes:
        frame = await port.receive()
        if frame.startswith(headers[:14]):
            got += frame[len(headers) :]
    return got


async def transfer(
    offloads: tuple[Offload, ...] = tuple(Offload),
    halfway: Callable[[Mesh, MemoryOffloadPort], None] = lambda _mesh, _port: None,
    protocol: int = TCP,
) -> tuple[dict[str, str], int]:
    """Send a flow between two hosts; return the offload states and the number of fallbacks."""
    with closing(MemoryOffloadPort()) as left, closing(MemoryOffloadPort()) as right:
        return await _transfer(left, right, offloads, halfway, protocol)


async def _transfer(
    left: MemoryOffloadPort,
    right: MemoryOffloadPort,
    offloads: tuple[Offload, ...],
    halfway: Callable[[Mesh, MemoryOffloadPort], None],
    protocol: int,
) -> tuple[dict[str, str], int]:
    config = MeshConfig(listen=LOCAL, offloads=offloads)
    async with (
        Mesh(config, left) as a,
        local_mesh(a.address, port=right, offloads=offloads) as b,
    ):
        await b.wait_connected()
        right.send(ethernet(b"\xff" * 6, TO))
        await left.receive()
        rng, sequence = random.Random(1), 0
        for number in range(ROUNDS):
            if number == ROUNDS // 2:
                halfway(a, right)
            payload = rng.randbytes(rng.choice([1301, 20_000, 58_500]))
            headers = super_frame(payload, protocol=protocol, sequence=sequence, to=TO, source=FROM)
            left.send_joined(headers, payload, SEGMENT)
            assert await receive_payload(right, headers, len(payload)) == payload
            sequence += len(payload)
        sender, receiver = a.report()["data_path"], b.report()["data_path"]
        fallbacks = sender["counters"]["offload_fallbacks"]
        return sender["offloads"], fallbacks + receiver["counters"]["offload_fallbacks"]


def test_stream_is_delivered_with_all_offloads() -> None:
    offloads, fallbacks = asyncio.run(transfer())
    assert offloads == dict.fromkeys(("tso", "uso", "gso", "gro"), "on")
    assert fallbacks == 0


@pytest.mark.parametrize("offload", [None, Offload.GSO, Offload.GRO])
def test_stream_is_delivered_with_offloads_disabled(offload: Offload | None) -> None:
    enabled = tuple(each for each in Offload if each is not offload and offload is not None)
    offloads, fallbacks = asyncio.run(transfer(enabled))
    for each in (Offload.GSO, Offload.GRO):
        assert (offloads[each.value] == "on") == (each in enabled)
    assert fallbacks == 0


def test_gso_failure_falls_back_to_single_datagrams(monkeypatch: pytest.MonkeyPatch) -> None:
    sockets = build_socket_class(NEWEST)
    monkeypatch.setattr("meshnet._platform.sockets.Socket", sockets)

    def refuse(_mesh: Mesh, _port: MemoryOffloadPort) -> None:
        sockets.gso_errno = errno.EIO

    offloads, fallbacks = asyncio.run(transfer(halfway=refuse))
    assert fallbacks == 1, "GSO is not retried on every burst"
    assert offloads["gso"] == "on", "a failure on one path does not disable GSO for others"


@pytest.mark.parametrize("payload", [bytes(1250), bytes(20_000)], ids=["small", "super"])
def test_emsgsize_lowers_the_path_mtu_immediately(
    monkeypatch: pytest.MonkeyPatch, payload: bytes
) -> None:
    """This must also hold without a flow cache entry, or all frames of the burst would be lost."""
    lane = LanePair()
    lane.run_for(0.1)
    monkeypatch.setattr(clock, "now", lambda: lane.now)
    sockets = build_socket_class(NEWEST)
    path = lane.bob_worker.data_path
    session = path.sessions.by_peer[ALICE.name]
    assert session.path_mtu is not None
    session.path_mtu.on_probe_ack(1472, lane.now)
    with (
        closing(MemoryOffloadPort()) as port,
        closing(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as sink,
        closing(udp.UdpSocket(sockets(socket.AF_INET, socket.SOCK_DGRAM))) as sender,
    ):
        sink.bind(("127.0.0.1", 0))
        session.remote = Endpoint(*sink.getsockname())
        frame_io = OffloadIO(lane.bob_worker, port, sender)

        def send() -> bool:
            headers = super_frame(payload, to=TO, source=FROM)
            if len(payload) > SEGMENT:
                port.send_joined(headers, payload, SEGMENT)
            else:
                port.send(headers + payload)
            return frame_io.read()

        for _ in range(3):
            send()
        assert not send(), "the driver has no pending work"
        sockets.device_bytes = 1000
        assert send()
        sender.sync(path)
        assert session.room_bytes < sockets.device_bytes


@pytest.mark.parametrize(("segments", "is_deep"), [(2, True), (45, False)])
def test_only_a_backlog_of_small_super_frames_is_read_deeply(segments, is_deep, monkeypatch):
    lane = LanePair()
    monkeypatch.setattr(clock, "now", lambda: lane.now)
    with (
        closing(MemoryOffloadPort()) as port,
        closing(udp.UdpSocket(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))) as sender,
    ):
        packets = []
        for payload in bytes(2 * SEGMENT), bytes(segments * SEGMENT):
            port.send_joined(super_frame(payload, to=TO, source=FROM), payload, SEGMENT)
            packets += port.read_packets(1)
        queue = iter(packets[:1] * 65 + packets[1:] * 400)
        port.read_packets = lambda limit: list(itertools.islice(queue, limit))
        frame_io, batches = OffloadIO(lane.bob_worker, port, sender), []
        frame_io._send_trains = lambda packets, _now: batches.append(packets)
        for _ in range(2):  # The first packet after a gap is read alone.
            frame_io.read()
    assert (len(batches[1]) == 464) == is_deep
    assert sum(map(len, batches[1])) < 3 << 20


class CorruptingGroSocket(socket.socket):
    """A socket whose kernel corrupts the datagrams that GRO coalesces."""

    def recvmsg_into(self, buffers: Any, *more: Any) -> Any:
        size, ancillary, flags, source = super().recvmsg_into(buffers, *more)
        if ancillary:
            step = int.from_bytes(ancillary[0][2], sys.byteorder)
            for at in range(HEADER_BYTES, size, step):
                buffers[0][at : min(at + 8, size)] = bytes(min(8, size - at))
        return size, ancillary, flags, source


def rewrap_socket(mesh: Mesh, kind: type[socket.socket]) -> None:
    """Give the UDP socket another class. The queue uses it too, while the peer is overloaded."""
    wrapper = mesh._running.udp
    wrapper._socket = wrapper.queue._socket = kind(fileno=wrapper._socket.detach())
    mesh._driver._watch(wrapper)


@pytest.mark.slow
def test_gro_is_disabled_temporarily_when_it_corrupts_datagrams() -> None:
    async def test() -> None:
        config = MeshConfig(listen=LOCAL)
        with closing(MemoryOffloadPort()) as left, closing(MemoryOffloadPort()) as right:
            async with (
                Mesh(config, left) as a,
                local_mesh(a.address, port=right) as b,
            ):
                await b.wait_connected()
                right.send(ethernet(b"\xff" * 6, TO))
                await left.receive()
                rewrap_socket(b, CorruptingGroSocket)
                payload = random.Random(1).randbytes(50_000)
                headers = super_frame(payload, to=TO, source=FROM)
                async with asyncio.timeout(20):
                    while b.report()["data_path"]["offloads"]["gro"] == "on":
                        left.send_joined(headers, payload, SEGMENT)
                        await asyncio.sleep(0.01)
                    assert b.report()["data_path"]["counters"]["offload_fallbacks"] == 1
                    left.send_joined(headers, payload, SEGMENT)
                    got = b""
                    while payload not in got:  # Frames sent earlier may still arrive.
                        got += (await right.receive())[len(headers) :]
                    b._running.udp._gro._enable_at = 0.0  # Skip the one-minute delay.
                    rewrap_socket(b, socket.socket)
                    while b.report()["data_path"]["offloads"]["gro"] != "on":
                        left.send_joined(headers, payload, SEGMENT)
                        await asyncio.sleep(0.01)

    asyncio.run(test())


@pytest.mark.parametrize("protocol", [TCP, UDP], ids=["tso", "uso"])
def test_rejected_super_frames_are_written_as_single_frames(protocol: int) -> None:
    def refuse(_mesh: Mesh, port: MemoryOffloadPort) -> None:
        port.takes_joined = False

    _, fallbacks = asyncio.run(transfer(halfway=refuse, protocol=protocol))
    assert fallbacks == 3


def test_offload_that_fails_its_probe_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    received = udp._receive_probe
    monkeypatch.setattr(udp, "_receive_probe", lambda *args: (received(*args)[0][1:], {1400}))
    offloads, _ = asyncio.run(transfer())
    assert "corrupted" in offloads["gso"]
    assert "corrupted" in offloads["gro"]


def test_unsupported_offload_is_reported_with_its_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(udp, "_UDP_SEGMENT", 999)
    offloads, _ = asyncio.run(transfer())
    assert offloads["gso"].startswith("on loopback: ")


def test_burst_after_a_streak_of_lone_frames_is_complete_and_in_order() -> None:
    async def exchange(left: MemoryOffloadPort, right: MemoryOffloadPort) -> None:
        async with local_mesh(port=left) as a, local_mesh(a.address, port=right) as b:
            await b.wait_connected()
            right.send(ethernet(b"\xff" * 6, TO))
            await left.receive()
            headers = ethernet(TO, FROM)
            # The burst starts at each position between two checks for a second frame.
            for streak in range(2 * udp.LONE_STREAK, 3 * udp.LONE_STREAK):
                for count in (*[1] * streak, 20):
                    for number in range(count):
                        left.send(headers + bytes([number]))
                    assert await receive_payload(right, headers, count) == bytes(range(count))

    with closing(MemoryOffloadPort()) as left, closing(MemoryOffloadPort()) as right:
        asyncio.run(exchange(left, right))
