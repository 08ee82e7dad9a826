"""Meshes negotiate trains over real sockets, and deliver every byte to any kind of device."""

import asyncio
from random import Random

import pytest

from meshnet.ports import Offload
from meshnet.testing import MemoryOffloadPort, MemoryPort
from meshnet.wire.offload import train_packets
from support.inner_frames import TO
from support.local_mesh import local_mesh
from support.matrix import deep_only
from support.samples import ethernet
from support.trains import start_trains, transfer

ALL = tuple(Offload)


async def send_stream(right, offloads=ALL):
    """Assert that a stream crosses in trains; return the receiver's report."""
    with MemoryOffloadPort() as left, right:
        async with (
            local_mesh(port=left, offloads=offloads) as sender,
            local_mesh(sender.address, port=right, offloads=offloads) as receiver,
        ):
            await receiver.wait_connected()
            await start_trains(sender, left, right)
            before = sender.report()["data_path"]["counters"]["trains_sent"]
            for size in (1301, 20_000, 65_000, 2600, 9000):
                payload = Random(size).randbytes(size)
                assert await transfer(left, right, payload) == payload
            assert sender.report()["data_path"]["counters"]["trains_sent"] >= before + 2
            assert sender.report()["connections"][0]["train_limit"] > 0
            return receiver.report()["data_path"]


@pytest.mark.parametrize(
    "disabled",
    [
        None,
        pytest.param(Offload.GSO, marks=deep_only),
        pytest.param(Offload.GRO, marks=pytest.mark.slow),
    ],
)
def test_a_stream_crosses_in_trains(disabled):
    offloads = tuple(each for each in ALL if each is not disabled)
    report = asyncio.run(send_stream(MemoryOffloadPort(), offloads))
    assert not report["counters"]["offload_fallbacks"]


@pytest.mark.slow
def test_a_device_without_offloads_gets_single_frames():
    asyncio.run(send_stream(MemoryPort()))


@pytest.mark.slow
def test_a_device_that_rejects_super_frames_gets_single_frames():
    port = MemoryOffloadPort()
    port.takes_joined = False
    assert asyncio.run(send_stream(port))["counters"]["offload_fallbacks"] == 3


@pytest.mark.slow
def test_a_peer_without_the_capability_gets_no_train(monkeypatch):
    async def run():
        with MemoryOffloadPort() as left, MemoryOffloadPort() as right:
            async with local_mesh(port=left) as sender:
                monkeypatch.setattr(train_packets, "IS_SUPPORTED", False)
                async with local_mesh(sender.address, port=right) as receiver:
                    await receiver.wait_connected()
                    right.send(ethernet(b"\xff" * 6, TO))
                    await left.receive()
                    for _ in range(150):
                        assert await transfer(left, right, bytes(40_000)) == bytes(40_000)
                        await asyncio.sleep(0.01)
                    return sender.report()

    report = asyncio.run(run())
    assert not report["data_path"]["counters"]["trains_sent"]
    assert report["connections"][0]["train_limit"] == 0
