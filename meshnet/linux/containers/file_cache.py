"""Keeps the files of cgroupfs open, because opening one costs three times as much as reading it."""

from __future__ import annotations

import contextlib
import fcntl
import os
import resource
import threading

from meshnet.linux.containers.pseudo_files import MAX_BYTES

MAX_OPEN_FILES = 2048
"""Enough for 290 containers on cgroup v1, or 400 on v2. The kernel needs about 5 kB for each."""
# The lower descriptors stay available to the rest of the process, and to select(2).
_MIN_DESCRIPTOR = 1024


class FileCache:
    """Reads files as `read_file` does. It is thread-safe, and raises the soft RLIMIT_NOFILE."""

    def __init__(self) -> None:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        limit = max(soft, min(hard, _MIN_DESCRIPTOR + MAX_OPEN_FILES))
        with contextlib.suppress(OSError, ValueError):  # Files are then opened for each read.
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
        self._capacity = MAX_OPEN_FILES
        self._descriptors: dict[str, int] = {}
        self._used: set[str] = set()
        self._lock = threading.Lock()

    def read(self, path: str) -> bytes:
        """Return the current contents of a file. Raises OSError."""
        with self._lock:
            self._used.add(path)
            if (descriptor := self._descriptors.get(path)) is not None:
                try:
                    return os.pread(descriptor, MAX_BYTES, 0)
                except OSError:  # The cgroup was removed, and may have been created again.
                    os.close(self._descriptors.pop(path))
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            try:
                self._keep(path, descriptor)
                return os.read(descriptor, MAX_BYTES)
            finally:
                os.close(descriptor)

    def close_unused(self) -> None:
        """Close the files that were not read since the previous call."""
        with self._lock:
            for path in self._descriptors.keys() - self._used:
                os.close(self._descriptors.pop(path))
            self._used.clear()

    def close(self) -> None:
        """Close all files. Later reads still succeed, but keep no file open."""
        with self._lock:
            self._capacity = 0
            while self._descriptors:
                os.close(self._descriptors.popitem()[1])

    def _keep(self, path: str, descriptor: int) -> None:
        if len(self._descriptors) < self._capacity:
            with contextlib.suppress(OSError):  # RLIMIT_NOFILE is reached.
                copy = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, _MIN_DESCRIPTOR)
                self._descriptors[path] = copy
