"""A closed gate keeps frames from the frame port, and lets messages pass."""

import asyncio

import pytest
from loopback.test_metrics import meshes

from meshnet.core.datapath.datapath import MAX_GATED_FRAMES
from support.node_process import LOCAL
from support.polling import until
from support.samples import BROADCAST, ethernet, mac


async def receive_unicast(port, **limit):
    while (frame := await port.receive(**limit)).startswith(BROADCAST):
        pass
    return frame


@pytest.mark.parametrize("queues", [False, True])
def test_gate_withholds_the_frames_of_a_cached_flow_until_it_opens(queues):
    async def run():
        async with meshes(LOCAL, LOCAL) as ((sender, receiver), (source, sink)):
            frames = [ethernet(mac(2), mac(1), b"%04d" % n) for n in range(MAX_GATED_FRAMES + 9)]
            sink.send(ethernet(mac(1), mac(2), b"hello"))
            await receive_unicast(source)
            for frame in frames[:3]:
                source.send(frame)
                assert await receive_unicast(sink) == frame

            receiver.frame_gate.close("closed", queues=queues)
            counters = receiver._engine.data_path.counters
            for count, frame in enumerate(frames, counters.frames_received + 1):
                source.send(frame)
                await until(lambda count=count: counters.frames_received >= count, poll_s=0)
            await sender.ping(receiver.name)
            with pytest.raises(TimeoutError):
                await receive_unicast(sink, timeout_s=0.05)

            receiver.frame_gate.open()
            if queues:
                assert await receive_unicast(sink) in frames[-MAX_GATED_FRAMES:]
            else:
                source.send(frames[0])
                assert await receive_unicast(sink) == frames[0]

    asyncio.run(run())
