"""The time for which a peer has been unreachable is persisted across restarts."""

import asyncio
import logging
import time
from collections.abc import Mapping

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.aio import clock
from meshnet.aio.polling import poll_until
from meshnet.errors import StateError
from meshnet.testing import MemoryState
from support.local_mesh import local_mesh

PSK = bytes(32)
LOCAL = "127.0.0.1:0"


async def run_incarnation(state: MemoryState) -> float:
    """Run a mesh while another peer joins and stops; return how long that peer has been gone."""
    async with asyncio.timeout(30), local_mesh(state=state, psk=PSK) as mesh:
        async with local_mesh(mesh.address, psk=PSK, state=MemoryState()) as other:
            await asyncio.gather(mesh.wait_connected(), other.wait_connected())
        return await gone_s(mesh)


async def gone_s(mesh: Mesh) -> float:
    while True:
        for row in mesh.report()["peers"]:
            if row["gone"] is not None:
                return row["gone"]["for_s"]
        await asyncio.sleep(0.01)


def test_absence_keeps_counting_after_a_restart() -> None:
    async def test() -> None:
        state = MemoryState()
        await run_incarnation(state)
        [(name, _)] = state.absent_s.items()
        state.keep_absent_s({name: 1000.0})
        async with asyncio.timeout(30):
            config = MeshConfig(listen=LOCAL, psk=PSK)
            async with Mesh(config, state=state.next_life()) as mesh:
                assert 1000.0 <= await gone_s(mesh) < 1030.0
        assert state.absent_s[name] >= 1000.0

    asyncio.run(test())


def test_age_of_a_short_lease_is_persisted_before_it_expires() -> None:
    async def test() -> None:
        state = MemoryState()
        async with asyncio.timeout(60), local_mesh(state=state, peer_lease_s=60) as mesh:
            async with local_mesh(mesh.address, state=MemoryState()) as other:
                await asyncio.gather(mesh.wait_connected(), other.wait_connected())
            await poll_until(lambda: state.absent_s)

    asyncio.run(test())


def test_absence_is_correct_after_the_host_was_suspended(monkeypatch: pytest.MonkeyPatch) -> None:
    """The monotonic clock stops during suspension, so mixing clocks gives a negative absence."""
    monkeypatch.setattr(clock, "now", lambda: time.monotonic() + 3600.0)
    state = MemoryState()
    assert 0.0 <= asyncio.run(run_incarnation(state)) < 30.0
    assert [0.0 <= gone_s < 30.0 for gone_s in state.absent_s.values()] == [True]


def test_failure_to_persist_absences_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    class FullState(MemoryState):
        def keep_absent_s(self, absent_s: Mapping[str, float]) -> None:
            raise StateError("the disk is full")

    asyncio.run(run_incarnation(FullState()))
    [warned] = [r for r in caplog.records if r.levelno == logging.WARNING and "kept" in r.message]
    assert warned.msg == "absences not kept"
    assert warned.__dict__["reason"] == "the disk is full"
