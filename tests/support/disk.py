"""A simulated disk with power loss, I/O errors and limited capacity.

It intercepts `os` calls for paths below `ROOT`. After a power loss, each unsynced write may be
complete, torn or missing. As on Linux, a failed sync is reported only once and marks its pages
clean, although they may never have reached the disk.
"""

import errno
import itertools
import os
import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

from attrs import Factory, define

ROOT = Path("/simulated-disk")
_FIRST_DESCRIPTOR = 1_000_000
_SECTOR_BYTES = 16
"""Small enough that even short writes can be torn."""

Change = tuple[int, bytes] | int
"""A write (offset, data) or a truncation (new size)."""


class Killed(BaseException):
    """Simulates a process kill during a system call. The code under test must not catch it."""


@define(eq=False)
class _File:
    content: bytes = b""
    durable: bytes = b""
    unsynced: list[Change] = Factory(list)

    def change(self, change: Change) -> None:
        self.content = _apply_change(self.content, change)
        self.unsynced.append(change)

    def persist_randomly(self, rng: random.Random) -> None:
        """Persist, tear or drop each unsynced change independently at random."""
        for change in self.unsynced:
            whole = rng.random() < 0.5
            if isinstance(change, int):
                self.durable = _apply_change(self.durable, change) if whole else self.durable
                continue
            offset, data = change
            for at in range(0, len(data), _SECTOR_BYTES):
                if whole or rng.random() < 0.5:
                    sector = offset + at, data[at : at + _SECTOR_BYTES]
                    self.durable = _apply_change(self.durable, sector)
        self.unsynced.clear()


def _apply_change(content: bytes, change: Change) -> bytes:
    if isinstance(change, int):
        return content[:change].ljust(change, b"\0")
    offset, data = change
    return content[:offset].ljust(offset, b"\0") + data + content[offset + len(data) :]


class Disk:
    """A simulated directory, `ROOT`, whose random behaviour is determined by a seed."""

    def __init__(self, seed: int) -> None:
        self.calls = 0
        """The number of system calls so far."""
        self.capacity_bytes: int | None = None
        self._rng = random.Random(seed)
        self._names: dict[str, _File] = {}
        self._durable_names: dict[str, _File] = {}
        # Directory entries changed since the last directory sync. None means unlinked.
        self._moves: list[tuple[str, _File | None]] = []
        # Open descriptors. None stands for the directory itself.
        self._files: dict[int, _File | None] = {}
        self._numbers = itertools.count(_FIRST_DESCRIPTOR)
        self._faulty_calls = range(0)
        self._fault: int | None = None

    def fail_at(self, call: int, fault: int | None, times: int = 1) -> None:
        """Fail ``times`` consecutive calls with errno ``fault``, from the ``call``-th next call.

        If ``fault`` is None, the process is killed during that call instead.
        """
        self._faulty_calls = range(self.calls + call, self.calls + call + times)
        self._fault = fault

    def heal(self) -> None:
        """Stop injecting faults."""
        self._faulty_calls = range(0)

    def kill(self) -> None:
        """Simulate a process kill. Unsynced writes stay in the page cache for the next process."""
        self._files.clear()
        self.heal()

    def lose_power(self) -> None:
        """Simulate a power loss, after which only data that reached the disk remains."""
        moved = [file for _, file in self._moves if file is not None]
        held = [file for file in self._files.values() if file is not None]
        for file in [*self._names.values(), *self._durable_names.values(), *moved, *held]:
            file.persist_randomly(self._rng)
        for name, target in self._moves:
            if self._rng.random() < 0.5:
                _set_name(self._durable_names, name, target)
        self._moves.clear()
        self._names = dict(self._durable_names)
        for file in self._names.values():
            file.content = file.durable
        self.kill()

    def content(self, name: str) -> bytes:
        """Return the content that a process would currently read from a file."""
        return self._names[name].content

    def put(self, name: str, content: bytes) -> None:
        """Create or replace a file durably, bypassing fault injection."""
        self._names[name] = self._durable_names[name] = _File(content, content)

    @property
    def names(self) -> set[str]:
        return set(self._names)

    @contextmanager
    def mounted(self) -> Iterator[None]:
        """Patch `os` so that calls for this disk are simulated and all others pass through."""
        calls: dict[str, Callable[..., Any]] = {
            "open": self._do_open,
            "close": self._do_close,
            "pread": self._do_pread,
            "pwrite": self._do_pwrite,
            "ftruncate": self._do_ftruncate,
            "fsync": self._do_sync,
            "fdatasync": self._do_sync,
            "replace": self._do_replace,
            "unlink": self._do_unlink,
        }
        with ExitStack() as stack:
            for name, simulated in calls.items():
                routed = self._intercept(getattr(os, name), simulated)
                stack.enter_context(mock.patch.object(os, name, routed))
            yield

    def _intercept(
        self, real: Callable[..., Any], simulated: Callable[..., Any]
    ) -> Callable[..., Any]:
        def call(target: Any, *args: Any, **kwargs: Any) -> Any:
            if isinstance(target, int):
                is_simulated = target >= _FIRST_DESCRIPTOR
            else:
                is_simulated = Path(os.fsdecode(target)).is_relative_to(ROOT)
            return simulated(target, *args) if is_simulated else real(target, *args, **kwargs)

        return call

    def _count(self, before: Callable[[], object] | None = None) -> None:
        """Count a call and raise its injected fault, if any.

        ``before`` runs first and applies the partial effect of the failing call.
        """
        self.calls += 1
        if self.calls not in self._faulty_calls:
            return
        if before is not None:
            before()
        if self._fault is None:
            raise Killed
        raise OSError(self._fault, os.strerror(self._fault))

    def _file(self, descriptor: int) -> _File:
        file = self._files[descriptor]
        assert file is not None, "a directory can only be synced"
        return file

    def _move(self, name: str, file: _File | None) -> None:
        _set_name(self._names, name, file)
        self._moves.append((name, file))

    # Simulated system calls.

    def _do_open(self, path: Path, flags: int, mode: int = 0o777) -> int:
        self._count()
        name = Path(path).name
        if Path(path) == ROOT:
            file = None
        elif name in self._names:
            file = self._names[name]
            if flags & os.O_TRUNC:
                file.change(0)
        elif flags & os.O_CREAT:
            file = _File()
            self._move(name, file)
        else:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        descriptor = next(self._numbers)
        self._files[descriptor] = file
        return descriptor

    def _do_close(self, descriptor: int) -> None:
        del self._files[descriptor]

    def _do_pread(self, descriptor: int, size: int, offset: int) -> bytes:
        self._count()
        return self._file(descriptor).content[offset : offset + size]

    def _do_pwrite(self, descriptor: int, data: bytes, offset: int) -> int:
        file, data = self._file(descriptor), bytes(data)
        part = data[: self._rng.randrange(len(data) + 1)]
        self._count(lambda: file.change((offset, part)))
        if self.capacity_bytes is not None:
            others = sum(len(other.content) for other in self._names.values() if other != file)
            free_bytes = max(0, self.capacity_bytes - others - offset)
            inside = max(0, len(file.content) - offset)
            data = data[: max(free_bytes, inside)]
            if not data:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        file.change((offset, data))
        return len(data)

    def _do_ftruncate(self, descriptor: int, size: int) -> None:
        self._count()
        self._file(descriptor).change(size)

    def _do_sync(self, descriptor: int) -> None:
        file = self._files[descriptor]
        if file is None:
            self._count()
            self._durable_names = dict(self._names)
            self._moves.clear()
            return
        # A kill is not an I/O error, so the pages stay dirty.
        self._count(None if self._fault is None else lambda: file.persist_randomly(self._rng))
        # Write only dirty pages. Pages that an earlier sync failed to write count as clean.
        for change in file.unsynced:
            file.durable = _apply_change(file.durable, change)
        file.unsynced.clear()

    def _do_replace(self, source: Path, target: Path) -> None:
        self._count()
        self._move(Path(target).name, self._names[Path(source).name])

    def _do_unlink(self, path: Path) -> None:
        self._count()
        if Path(path).name not in self._names:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        self._move(Path(path).name, None)


def _set_name(names: dict[str, _File], name: str, file: _File | None) -> None:
    if file is None:
        names.pop(name, None)
        return
    # A file has one name, so a durable rename removes the old name.
    for other in [other for other, held in names.items() if held is file]:
        del names[other]
    names[name] = file
