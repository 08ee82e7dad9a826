"""A node reports overload for a high drop rate, but not for the losses of TCP congestion
control."""

import asyncio

import pytest

from meshnet.aio import troubles
from meshnet.aio.troubles import OverloadDetector
from meshnet.testing import MemoryPort
from support.local_mesh import local_mesh


@pytest.mark.parametrize(("missed", "is_overloaded"), [(10, False), (100, True)])
def test_overload_is_reported_by_kernel_drop_ratio(
    monkeypatch: pytest.MonkeyPatch, missed: int, is_overloaded: bool
) -> None:
    monkeypatch.setattr(troubles, "WINDOW_S", 0.0)

    async def test() -> None:
        port = MemoryPort()
        async with local_mesh(port=port) as mesh:
            engine, udp = mesh._engine, mesh._running.udp
            assert engine is not None
            assert udp is not None
            overload = OverloadDetector(engine, udp, port)
            assert overload.troubles() == []
            engine.counters.datagrams_received += 1000
            port.overflowed += missed
            assert [trouble.id for trouble in overload.troubles()] == ["too-slow"] * is_overloaded
            engine.counters.datagrams_received += 1000
            assert overload.troubles() == [], "there were no further drops"

    asyncio.run(test())
