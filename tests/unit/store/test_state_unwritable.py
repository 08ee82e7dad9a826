"""A node's state opens on a full or read-only disk, and no counter value is used twice."""

import contextlib
import errno
import os
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from meshnet.aio.config import MeshConfig
from meshnet.aio.engine_config import build_engine_config
from meshnet.core.engine.engine import Engine
from meshnet.core.gossip.state.merkle import EMPTY
from meshnet.errors import StateError
from meshnet.ids import POLICIES
from meshnet.node.host_report import find_disk_troubles
from meshnet.store.identity import SPARE_FILE
from meshnet.store.state import FileState


@contextlib.contextmanager
def refuse_writes(fault: int) -> Iterator[None]:
    """Simulate a full disk that cannot overwrite in place, or a read-only one."""
    real_open = os.open

    def fail(*_: object, **__: object) -> int:
        raise OSError(fault, os.strerror(fault))

    def open_(path: Path, flags: int, *mode: int) -> int:
        is_refused = fault == errno.EROFS and flags & (os.O_WRONLY | os.O_RDWR)
        return (fail if is_refused else real_open)(path, flags, *mode)

    with mock.patch.multiple(os, open=open_, pwrite=fail, mkdir=fail):
        yield


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.fixture(params=[errno.ENOSPC, errno.EROFS], ids=["full", "read-only"])
def fault(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> int:
    for name in ("fsync", "fdatasync"):  # Durability has its own tests.
        monkeypatch.setattr(os, name, lambda _descriptor: None)
    return request.param


def test_state_is_readable_and_accepts_writes_once_the_disk_does(
    tmp_path: Path, fault: int
) -> None:
    with FileState(tmp_path, repair=True) as state:
        seed = state.identity_seed
        state.journal.compact([b"compacted"])
        state.journal.append([b"appended"])
    (tmp_path / SPARE_FILE).unlink()
    before = read_files(tmp_path)
    with contextlib.ExitStack() as stack:
        with refuse_writes(fault):
            state = stack.enter_context(FileState(tmp_path, repair=True))
            assert (state.identity_seed, state.generation) == (seed, 2)
            assert state.journal.records() == [b"compacted", b"appended"]
            assert state.journal_of("new").records() == []
            for journal in (state.journal, state.journal_of("new")):
                for write in (journal.append, journal.compact):
                    with pytest.raises(StateError, match=os.strerror(fault)):
                        write([b"refused"])
            assert [each.id for each in find_disk_troubles(state)] == ["disk"]
            with pytest.raises(StateError, match="in use"):
                FileState(tmp_path, repair=True)
        assert read_files(tmp_path) == before
        assert find_disk_troubles(state) == []
        state.journal.append([b"later"])
        state.journal_of("new").compact([b"first"])
    with FileState(tmp_path) as state:
        assert state.generation == 3
        assert state.journal.records() == [b"compacted", b"appended", b"later"]
        assert state.journal_of("new").records() == [b"first"]


def test_sequences_increase_across_starts_that_store_nothing(tmp_path: Path, fault: int) -> None:
    sequences = []
    for number, is_writable in enumerate([True, False, False, True, False, True]):
        with (
            mock.patch.object(time, "time", return_value=2e9 + number),
            contextlib.nullcontext() if is_writable else refuse_writes(fault),
            FileState(tmp_path, repair=True) as state,
        ):
            config = build_engine_config(MeshConfig(), state, (bytes(32),), ("127.0.0.1", 1))
        gossip = Engine(config, os.urandom, 0.0).gossip
        sequences += [gossip.sign(POLICIES, EMPTY).head.sequence for _ in range(3)]
    assert sequences == sorted(set(sequences))
