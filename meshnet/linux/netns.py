"""Opens and enters network namespaces. Only CLI commands have the privileges; a node does not."""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Self

from meshnet.linux.lock_file import hold_lock_file, lock_descriptor

CURRENT_NETNS = Path("/proc/thread-self/ns/net")
# The node's runtime directory: a sandboxed or containerised node shares it with the host.
LOCK_DIR = Path("/run/meshnet")
LOCK_PATTERN = "netns-*.lock"
# An attach holds the lock for well under a second, unless it is waiting for an address.
LOCK_TIMEOUT_S = 15.0
# linux/nsfs.h
_NS_GET_NSTYPE = 0xB703


def get_netns_path(pid: int) -> Path:
    return Path(f"/proc/{pid}/ns/net")


class NetworkNamespace:
    """An open handle that keeps a network namespace alive until its ``with`` block exits."""

    def __init__(self, path: Path) -> None:
        """Open the network namespace at ``path``. Raises OSError, EINVAL for any other file."""
        import fcntl  # Windows lacks it, but imports this module through `meshnet.types`.

        self.descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            kind = fcntl.ioctl(self.descriptor, _NS_GET_NSTYPE)
        except OSError:
            kind = 0
        if kind != os.CLONE_NEWNET:
            os.close(self.descriptor)
            raise OSError(errno.EINVAL, f"{path} is not a network namespace")
        self.inode = os.fstat(self.descriptor).st_ino
        """The namespace's inode number, which is not reused while any of its devices exists."""
        self._locks = ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self._locks.close()
        finally:
            os.close(self.descriptor)

    def lock(self) -> None:
        """Take an exclusive inter-process lock on the network namespace until the handle closes.

        Raises OSError, which is ETIMEDOUT if another process holds the lock for too long.
        """
        try:
            self._acquire_lock()
        except BlockingIOError:
            raise OSError(
                errno.ETIMEDOUT,
                "another attach or detach has held the container's lock for "
                f"{LOCK_TIMEOUT_S:.0f} s; find the process with `lslocks`, or try again",
            ) from None
        except OSError as error:
            reason = f"no lock file can be created in {LOCK_DIR} ({error.strerror})"
            raise OSError(error.errno, reason) from error

    def _acquire_lock(self) -> None:
        # Any process in the container can flock the namespace file, so use a file of root's.
        path = LOCK_DIR / LOCK_PATTERN.replace("*", str(self.inode))
        try:
            LOCK_DIR.mkdir(mode=0o755, exist_ok=True)
            self._locks.enter_context(hold_lock_file(path, LOCK_TIMEOUT_S))
        except OSError as error:
            if error.errno not in (errno.EACCES, errno.EROFS):
                raise
            # A rootless lab, or a container with a read-only /run, has no shared directory.
            lock_descriptor(self.descriptor, time.monotonic() + LOCK_TIMEOUT_S)

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Enter the network namespace in this thread, for sockets and sysctls. Raises OSError."""
        with NetworkNamespace(CURRENT_NETNS) as original:
            os.setns(self.descriptor, os.CLONE_NEWNET)
            try:
                yield
            finally:
                os.setns(original.descriptor, os.CLONE_NEWNET)
