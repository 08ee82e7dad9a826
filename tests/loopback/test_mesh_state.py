"""A mesh loads its persisted state in a thread and reports recovery from a torn write."""

import asyncio
import logging
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.crdt import LwwMap
from meshnet.errors import LocalProtocolError, StateError
from meshnet.store.state import FileState
from meshnet.testing.fakes.state import MemoryJournal, MemoryState
from meshnet.types import Engine
from support.polling import until

CONFIG = MeshConfig(listen="127.0.0.1:0", psk=b"\x07" * 32)


class SlowState:
    """A state whose journal blocks on opening until ``may_open`` is set."""

    def __init__(self, error: StateError | None = None) -> None:
        memory = MemoryState()
        self.identity_seed, self.incarnation, self.generation = memory.identity_seed, 1, 1
        self.is_opening, self.may_open, self.is_open = (threading.Event() for _ in range(3))
        self.targets: tuple[str, ...] = ()
        self.absent_s: dict[str, float] = {}
        self._journal = memory.journal
        self._error = error

    @property
    def journal(self) -> MemoryJournal:
        self.is_opening.set()
        assert self.may_open.wait(10), "opening the journal blocks the event loop"
        if self._error is not None:
            raise self._error
        self.is_open.set()
        return self._journal

    def keep_targets(self, targets: Sequence[str]) -> None:
        self.targets = tuple(targets)

    def keep_absent_s(self, absent_s: Mapping[str, float]) -> None:
        self.absent_s = dict(absent_s)

    def close(self) -> None:
        self._journal.close()


async def wait_until_opening(state: SlowState) -> None:
    async with asyncio.timeout(10):
        while not state.is_opening.is_set():
            await asyncio.sleep(0.001)


def test_opening_the_journal_does_not_block_the_loop() -> None:
    async def test() -> None:
        state = SlowState()
        starting = asyncio.ensure_future(Mesh(CONFIG, state=state).__aenter__())
        await wait_until_opening(state)
        assert not starting.done()
        state.may_open.set()
        mesh = await starting
        assert mesh.is_ready
        await mesh.__aexit__(None, None, None)

    asyncio.run(test())


def test_cancelled_start_waits_until_the_journal_has_opened() -> None:
    async def test() -> None:
        state = SlowState()
        starting = asyncio.ensure_future(Mesh(CONFIG, state=state).__aenter__())
        await wait_until_opening(state)
        # Even after two cancellations it must wait, as the caller closes the state next.
        for _ in range(2):
            starting.cancel()
            done, _ = await asyncio.wait([starting], timeout=0.05)
            assert not done
        state.may_open.set()
        with pytest.raises(asyncio.CancelledError):
            await starting
        assert state.is_open.is_set()

    asyncio.run(test())


def test_unreadable_journal_fails_the_start() -> None:
    async def test() -> None:
        state = SlowState(StateError("journal is damaged; restore it"))
        state.may_open.set()
        with pytest.raises(StateError, match="restore it"):
            await Mesh(CONFIG, state=state).__aenter__()

    asyncio.run(test())


def test_recovery_from_a_torn_append_is_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    state = FileState(tmp_path)
    state.journal.append([b"never acknowledged"])
    state.close()
    path = tmp_path / "journal"
    path.write_bytes(path.read_bytes()[:-5])

    async def test() -> None:
        again = FileState(tmp_path)
        try:
            async with Mesh(CONFIG, state=again):
                pass
        finally:
            again.close()

    asyncio.run(test())
    [warning] = [record for record in caplog.records if "journal" in record.getMessage()]
    assert (warning.name, warning.levelno) == ("meshnet", logging.WARNING)
    assert vars(warning)["recovered_bytes"] > 0
    caplog.clear()
    asyncio.run(test())
    assert not [record for record in caplog.records if "journal" in record.getMessage()]


def test_state_must_be_reopened_for_each_start(tmp_path: Path) -> None:
    """A second start in one generation would repeat handshake counters, which peers reject."""

    async def test() -> None:
        memory = MemoryState()
        for state in (FileState(tmp_path), memory):
            async with Mesh(CONFIG, state=state):
                with pytest.raises(LocalProtocolError, match="reopen"):
                    await Mesh(CONFIG, state=state).__aenter__()
            with pytest.raises(LocalProtocolError, match="reopen"):
                await Mesh(CONFIG, state=state).__aenter__()
            if isinstance(state, FileState):
                state.close()
        for state in (FileState(tmp_path), memory.next_life()):
            async with Mesh(CONFIG, state=state) as mesh:
                assert mesh.is_ready
            state.close()

    asyncio.run(test())


def test_loop_runs_while_the_state_loads_and_calls_are_refused(tmp_path, monkeypatch):
    is_loading, may_finish, load = threading.Event(), threading.Event(), Engine.load

    def load_slowly(*arguments):
        is_loading.set()
        assert may_finish.wait(20), "the load blocks the loop"
        load(*arguments)

    async def test():
        config = MeshConfig(listen="127.0.0.1:0")
        with FileState(tmp_path) as state:
            async with Mesh(config, state=state) as mesh:
                await mesh.channel("c", LwwMap).update(LwwMap.put, "key", b"")
        monkeypatch.setattr(Engine, "load", load_slowly)
        with FileState(tmp_path) as state:
            mesh = Mesh(config, state=state)
            starting = asyncio.create_task(mesh.start())
            await until(is_loading.is_set)
            with pytest.raises(LocalProtocolError):
                mesh.channel("c", LwwMap)
            may_finish.set()
            await starting
            assert "key" in mesh.channel("c", LwwMap).value
            await mesh.stop()

    asyncio.run(test())
