"""Targets added at run time are persisted and dialled after a restart, until they are forgotten."""

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.aio.persistence import state as persisted_state
from meshnet.errors import StateError
from meshnet.store.state import FileState
from support.local_mesh import local_mesh


def get_static_targets(mesh: Mesh) -> set[str]:
    return {row["address"] for row in mesh.targets() if row["given"]}


def test_targets_survive_a_restart(tmp_path: Path) -> None:
    async def run_incarnation(
        *, connect: str = "", forget: str = "", peers: tuple[str, ...] = ()
    ) -> set[str]:
        state = FileState(tmp_path)
        try:
            config = MeshConfig(listen="127.0.0.1:0", peers=peers)
            async with Mesh(config, state=state) as mesh:
                before = get_static_targets(mesh)
                if connect:
                    mesh.connect(connect)
                if forget:
                    assert mesh.forget(forget)
                return before
        finally:
            state.close()

    async def test() -> None:
        assert await run_incarnation(connect="127.0.0.9") == set()
        assert await run_incarnation(connect="127.0.0.10:7000") == {"127.0.0.9:6783"}
        assert await run_incarnation(forget="127.0.0.9") == {"127.0.0.9:6783", "127.0.0.10:7000"}
        # A target from the configuration is not persisted, even if it is also added at run time.
        again = await run_incarnation(connect="127.0.0.11", peers=("127.0.0.11",))
        assert again == {"127.0.0.10:7000", "127.0.0.11:6783"}
        assert await run_incarnation() == {"127.0.0.10:7000"}

    asyncio.run(asyncio.wait_for(test(), 30))


def test_forgotten_target_is_not_persisted_even_if_it_is_configured(
    tmp_path: Path,
) -> None:
    alone = MeshConfig(listen="127.0.0.1:0")
    both = MeshConfig(listen="127.0.0.1:0", peers=["127.0.0.9", "127.0.0.10"])

    async def test() -> None:
        state = FileState(tmp_path)
        async with Mesh(alone, state=state) as mesh:
            mesh.connect("127.0.0.9")
            mesh.connect("127.0.0.10")
            await mesh.reload(both)
            assert mesh.forget("127.0.0.9")
            await mesh.reload(alone)  # Omitted peers are forgotten, as by `forget`.
            assert get_static_targets(mesh) == set()
        state.close()
        again = FileState(tmp_path)
        assert again.targets == ()
        again.close()

    asyncio.run(asyncio.wait_for(test(), 30))


def test_invalid_persisted_target_is_dropped_with_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        state = FileState(tmp_path)
        state.keep_targets(["a b:6783", "127.0.0.9:6783"])
        async with local_mesh(state=state) as mesh:
            assert get_static_targets(mesh) == {"127.0.0.9:6783"}
        assert state.targets == ("127.0.0.9:6783",)
        state.close()

    asyncio.run(asyncio.wait_for(test(), 30))
    [record] = [record for record in caplog.records if record.msg == "kept target dropped"]
    assert "'a b' is not a host name" in vars(record)["reason"]


def test_slow_disk_does_not_block_the_loop_and_writes_are_coalesced(tmp_path: Path) -> None:
    writes: list[list[str]] = []

    class SlowState(FileState):
        def keep_targets(self, targets: Sequence[str]) -> None:
            time.sleep(0.05)
            writes.append(list(targets))
            super().keep_targets(targets)

    async def test() -> None:
        state = SlowState(tmp_path)
        async with local_mesh(state=state) as mesh:
            for number in range(1, 101):
                mesh.connect(f"127.0.9.{number}")
            mesh.forget("127.0.9.7")
            assert writes == [], "the loop does not wait for the disk"
            await mesh.targets_kept()
            assert len(state.targets) == 99
            mesh.connect("127.0.9.7")
        assert len(state.targets) == 100, "shutdown waits for the write"
        assert len(writes) <= 4
        state.close()

    asyncio.run(asyncio.wait_for(test(), 30))


def test_full_disk_is_reported_and_the_write_is_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(persisted_state, "RETRY_S", 0.02)

    class FullState(FileState):
        is_full = True

        def keep_targets(self, targets: Sequence[str]) -> None:
            if self.is_full:
                raise StateError("No space left on device")
            super().keep_targets(targets)

    async def test() -> None:
        state = FullState(tmp_path)
        async with local_mesh(state=state) as mesh:
            mesh.connect("127.0.9.7")
            assert await mesh.targets_kept() == "No space left on device"
            assert [each.id for each in mesh.troubles.current()] == ["disk"]
            state.is_full = False
            while mesh.troubles.current():
                await asyncio.sleep(0.01)
            assert state.targets == ("127.0.9.7:6783",)
            assert await mesh.targets_kept() == ""
        state.close()

    asyncio.run(asyncio.wait_for(test(), 30))


@pytest.mark.parametrize("text", ["", "{}", "[1]", "nonsense"])
def test_corrupt_targets_file_is_rejected(tmp_path: Path, text: str) -> None:
    FileState(tmp_path).close()
    (tmp_path / "targets.json").write_text(text, encoding="utf-8")
    with pytest.raises(StateError, match=r"targets\.json is damaged.* remove it$"):
        FileState(tmp_path)
