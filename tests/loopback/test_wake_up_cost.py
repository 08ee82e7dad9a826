"""A wake-up for cached flows executes few lines, so that no feature creeps into it unnoticed.

The RTT and the request rate follow these counts (docs/internals/code-map.md).
"""

import asyncio
import sys
from collections import Counter
from pathlib import Path

import pytest

import meshnet
from meshnet.testing import MemoryOffloadPort, MemoryPort
from support.inner_frames import FROM, TO, SingleFrame, partial_frame
from support.local_mesh import local_mesh
from support.samples import ethernet

PACKAGE = str(Path(meshnet.__file__).parent)
PING = [SingleFrame(ethernet(TO, FROM, bytes(84)), 0, 0)]
REQUESTS = [partial_frame(bytes(40))] * 10
RESPONSES = [partial_frame(bytes(1200))] * 10


def count_lines(wake_up):
    """Return the lines that a call executes in the package, except in its fakes, by function."""
    lines = Counter()

    def trace(frame, event, _argument):
        path = frame.f_code.co_filename
        if not path.startswith(PACKAGE) or path.startswith(f"{PACKAGE}/testing"):
            return None
        lines[frame.f_code.co_qualname] += event == "line"
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        wake_up()
    finally:
        sys.settrace(previous)
    return lines


async def measure(frames):
    """Return the lines of the cheapest transmit and receive wake-ups, which hit the caches."""
    readers, loop = {}, asyncio.get_running_loop()
    add_reader = loop.add_reader

    def record_reader(fd, reader, *arguments):
        readers[fd] = reader
        add_reader(fd, reader, *arguments)

    loop.add_reader = record_reader
    with MemoryOffloadPort() as left, MemoryOffloadPort() as right:
        async with local_mesh(port=left) as one, local_mesh(one.address, port=right) as other:
            await other.wait_connected()
            right.send(ethernet(b"\xff" * 6, TO))
            await left.receive()
            counts = []
            for _ in range(40):  # Path MTU discovery completes meanwhile.
                counters = other._running_engine.counters
                expected = counters.frames_received + len(frames)
                for frame in frames:
                    MemoryPort.send(left, frame.as_tap_read())
                sent = count_lines(readers[left.fileno()])
                received = count_lines(readers[other._running.udp.fileno()])
                if counters.frames_received == expected:
                    counts.append((sent, received))
                for _ in frames:
                    await right.receive()
                await asyncio.sleep(0.005)
    return [min(each, key=Counter.total) for each in zip(*counts, strict=True)]


@pytest.mark.parametrize(
    ("frames", "max_sent", "max_received"),
    [(PING, 65, 78), (REQUESTS, 112, 155), (RESPONSES, 162, 178)],
    ids=["ping", "requests", "responses"],
)
def test_lines_per_wake_up_are_bounded(frames, max_sent, max_received):
    sent, received = asyncio.run(measure(frames))
    assert sent.total() <= max_sent, sent
    assert received.total() <= max_received, received
    assert not [name for name in sent + received if "deadline" in name or "Switch" in name]
