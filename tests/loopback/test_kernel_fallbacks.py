"""On other kernel versions, nodes deliver all frames using the offloads that are available."""

import asyncio
import errno
import itertools
import random
import socket
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Any

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.aio.net.udp import UdpSocket
from meshnet.ids import Endpoint
from meshnet.ports import Offload
from meshnet.wire.offload.segmentation import TCP, UDP, read_layout, segment_frames
from support.inner_frames import (
    FROM,
    GENEVE,
    TO,
    VXLAN,
    build_tunnelled,
    has_valid_checksums,
    super_frame,
)
from support.kernels import KERNELS, NEWEST, Kernel, KernelPort, build_socket_class
from support.local_mesh import local_mesh
from support.samples import ethernet

LOCAL = "127.0.0.1:0"
SEGMENT = 1300


@pytest.fixture(params=KERNELS.values(), ids=list(KERNELS))
def kernel(request: pytest.FixtureRequest) -> Kernel:
    selected: Kernel = request.param
    return selected


@pytest.fixture
def sockets(kernel: Kernel, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Replace ``socket.socket`` with the emulation for ``kernel`` and return that class."""
    socket_class = build_socket_class(kernel)
    monkeypatch.setattr(socket, "socket", socket_class)
    monkeypatch.setattr("meshnet._platform.sockets.Socket", socket_class)
    return socket_class


async def receive_frames(port: KernelPort, count: int) -> list[bytes]:
    """Receive ``count`` frames of the test flows, skipping the nodes' own announcements."""
    frames: list[bytes] = []
    while len(frames) < count:
        frame = await port.receive()
        if frame[6:12] in (TO, FROM) and len(frame) > 100:
            frames.append(frame)
    return frames


async def send_tcp(source: KernelPort, target: KernelPort, macs: tuple[bytes, bytes]) -> None:
    """Send a TCP super-frame and verify its payload and checksums, however it is resegmented."""
    payload = random.Random(1).randbytes(58_500)
    source.send_joined(super_frame(payload, to=macs[0], source=macs[1]), payload, SEGMENT)
    got = b""
    while len(got) < len(payload):
        (frame,) = await receive_frames(target, 1)
        layout = read_layout(frame)
        assert layout is not None
        assert has_valid_checksums(frame, layout)
        got += frame[layout.payload_offset :]
    assert got == payload


async def send_udp(source: KernelPort, target: KernelPort, macs: tuple[bytes, bytes]) -> None:
    payload = random.Random(2).randbytes(58_500)
    headers = super_frame(payload, protocol=UDP, to=macs[0], source=macs[1])
    layout = read_layout(headers)
    assert layout is not None
    source.send_joined(headers, payload, SEGMENT)
    frames = list(segment_frames(headers, layout, payload, SEGMENT))
    assert await receive_frames(target, len(frames)) == frames


async def send_tunnelled(source: KernelPort, target: KernelPort, macs: tuple[bytes, bytes]) -> None:
    for head, ipv6 in itertools.product((VXLAN, GENEVE), (False, True)):
        sent = [
            build_tunnelled(bytes((number,)) * 1100, head, ipv6=ipv6, to=macs[0], source=macs[1])
            for number in range(20)
        ]
        for frame in sent:
            source.send_tunnelled(frame)
        # The IP identification of an atomic datagram may change (RFC 6864).
        at = 54 if ipv6 else 34
        frames = await receive_frames(target, len(sent))
        assert [frame[at:] for frame in frames] == [frame.complete[at:] for frame in sent]


async def exchange_traffic(left: KernelPort, right: KernelPort) -> list[dict[str, Any]]:
    """Send every kind of traffic in both directions and return both data path reports."""
    config = MeshConfig(listen=LOCAL)
    async with (
        Mesh(config, left) as a,
        local_mesh(a.address, port=right) as b,
    ):
        await b.wait_connected()
        right.send(ethernet(b"\xff" * 6, TO))
        await left.receive()
        for sent in (send_tcp, send_udp, send_tunnelled) * 4:
            await sent(left, right, (TO, FROM))
            await sent(right, left, (FROM, TO))
        return [mesh.report()["data_path"] for mesh in (a, b)]


@pytest.mark.slow
@pytest.mark.usefixtures("sockets")
def test_all_frames_are_delivered_without_fallbacks(kernel: Kernel) -> None:
    with closing(KernelPort(NEWEST)) as left, closing(KernelPort(kernel)) as right:
        reports = asyncio.run(exchange_traffic(left, right))
    assert [report["counters"]["offload_fallbacks"] for report in reports] == [0, 0]
    assert left.rejected == right.rejected == 0
    offloads = reports[1]["offloads"]
    assert offloads["tso"] == "on"
    assert (offloads["uso"] == "on") == bool(kernel.max_uso_segments)
    assert (offloads["gso"] == "on") == kernel.has_gso
    assert (offloads["gro"] == "on") == kernel.has_gro


@pytest.fixture
def ends(sockets: Any) -> Iterator[tuple[UdpSocket, Endpoint, socket.socket]]:
    """Yield a sender with GSO enabled, the receiver's endpoint and the receiving socket."""
    with (
        closing(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as sink,
        closing(UdpSocket(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))) as sender,
    ):
        sink.bind(("127.0.0.1", 0))
        sink.settimeout(5.0)
        sender.use_offloads([Offload.GSO])
        yield sender, Endpoint(*sink.getsockname()), sink


def test_small_device_mtu_does_not_disable_gso(
    kernel: Kernel, sockets: Any, ends: tuple[UdpSocket, Endpoint, socket.socket]
) -> None:
    """Up to Linux 6.13, an oversized GSO send fails with EINVAL instead of EMSGSIZE."""
    sender, to, sink = ends
    sockets.device_bytes = 1000
    assert sender.send([(bytes(1200), to)] * 10) == 0
    assert sender.oversized == {to: 1200}
    assert sender.fallbacks == 0
    sockets.calls = 0
    assert sender.send([(bytes(900), to)] * 10) == 0
    assert sockets.calls == (1 if kernel.has_gso else 10)
    assert [len(sink.recv(2000)) for _ in range(10)] == [900] * 10


@pytest.mark.parametrize("gso_errno", [errno.EIO, errno.EINVAL], ids=errno.errorcode.get)
def test_path_without_gso_support_falls_back_to_single_datagrams(
    kernel: Kernel, sockets: Any, ends: tuple[UdpSocket, Endpoint, socket.socket], gso_errno: int
) -> None:
    sender, to, sink = ends
    sockets.gso_errno, sockets.calls = gso_errno, 0
    for _ in range(2):
        assert sender.send([(bytes(900), to)] * 10) == 0
    assert sender.fallbacks == int(kernel.has_gso)
    assert sockets.calls == 20 + sender.fallbacks
    assert [len(sink.recv(2000)) for _ in range(20)] == [900] * 20


@pytest.mark.parametrize("kernel", [NEWEST], ids=["newest"])
@pytest.mark.parametrize(
    "gso_errno", [errno.ENOBUFS, errno.EPERM, errno.ENETUNREACH], ids=errno.errorcode.get
)
def test_unrelated_send_errors_do_not_disable_gso(
    sockets: Any, ends: tuple[UdpSocket, Endpoint, socket.socket], gso_errno: int
) -> None:
    sender, to, _ = ends
    sockets.gso_errno = gso_errno
    sender.send([(bytes(900), to)] * 10)
    sockets.gso_errno = sockets.calls = 0
    assert sender.send([(bytes(900), to)] * 10) == 0
    assert (sockets.calls, sender.fallbacks) == (1, 0)


async def send_super_frames(port: KernelPort, protocols: Sequence[int], frames: int = 40) -> Any:
    """Send one super-frame per protocol to ``port`` and return its mesh's data path report.

    The first frames arrive individually, until the sender has learnt about the other peer.
    """
    with closing(KernelPort(NEWEST)) as left:
        async with (
            local_mesh(port=left) as a,
            local_mesh(a.address, port=port) as b,
        ):
            await b.wait_connected()
            port.send(ethernet(b"\xff" * 6, TO))
            await left.receive()
            for protocol in protocols:
                payload = bytes(frames * 500)
                headers = super_frame(payload, protocol=protocol)
                left.send_joined(headers, payload, 500)
                got = 0
                while got < len(payload):
                    got += len((await receive_frames(port, 1))[0]) - len(headers)
            return b.report()["data_path"]


def test_device_that_rejects_uso_keeps_tso() -> None:
    """The device advertises USO but rejects UDP super-frames."""
    with closing(KernelPort(KERNELS["5.10"])) as port:
        port.offloads[Offload.USO] = ""
        report = asyncio.run(send_super_frames(port, [UDP, TCP] * 15))
        assert port.rejected == 3
        assert port.offloads[Offload.TSO] == ""
        assert port.coalesced > port.rejected
    assert report["offloads"]["tso"] == "on"
    assert "rejects" in report["offloads"]["uso"]
    assert report["counters"]["offload_fallbacks"] == 3


def test_exceeding_the_kernels_segment_limit_does_not_disable_uso() -> None:
    with closing(KernelPort(KERNELS["6.6"])) as port:
        report = asyncio.run(send_super_frames(port, [UDP] * 15, frames=100))
    assert report["offloads"]["uso"] == "on"


def test_frames_are_not_coalesced_for_a_device_without_offloads() -> None:
    """An offload may be disabled because its probe showed that it corrupts super-frames."""
    with closing(KernelPort(NEWEST)) as port:
        port.offloads = dict.fromkeys(port.offloads, "tried: broken")
        report = asyncio.run(send_super_frames(port, [UDP, TCP]))
        assert port.coalesced == 0
    assert report["counters"]["offload_fallbacks"] == 0
