"""Finds the unprivileged owner of a container's user namespace, and runs code with its privileges.

That user controls the container's mounts, so a path in the container can lead to any file of the
host that the user can see. Root must not open such a path with its own privileges.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import pwd
import select
import signal
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple, NoReturn

from meshnet.errors import ConfigError

# linux/nsfs.h
_NS_GET_USERNS, _NS_GET_PARENT, _NS_GET_OWNER_UID = 0xB701, 0xB702, 0xB704
_CURRENT_USERNS = Path("/proc/self/ns/user")
# The owner can stall the child indefinitely, with SIGSTOP or a FUSE file system.
_CHILD_TIMEOUT_S = 5.0
_EXIT_TIMEOUT_S = 1.0
_RETURNED, _RAISED = b"+", b"-"


class UserNamespace(NamedTuple):
    """An open user namespace, and the user who created it."""

    descriptor: int
    owner_uid: int


@contextlib.contextmanager
def open_unprivileged_userns(process: int) -> Iterator[UserNamespace | None]:
    """Yield the outermost user namespace of a container that root does not own, or None.

    ``process`` is a descriptor of /proc/PID. The user namespaces that own its mount and network
    namespaces count as well as its own. Raises OSError.
    """
    with contextlib.ExitStack() as stack:
        found = (
            userns
            for kind in (("user", "mnt", "net") if _CURRENT_USERNS.exists() else ())
            for userns in reversed(_open_ancestry(process, kind, stack))
            if userns.owner_uid != 0
        )
        yield next(found, None)


def _open_ancestry(process: int, kind: str, stack: contextlib.ExitStack) -> list[UserNamespace]:
    """Open the user namespaces from a process's namespace up to ours, which is excluded."""
    descriptor = os.open(f"ns/{kind}", os.O_RDONLY, dir_fd=process)
    stack.callback(os.close, descriptor)
    ancestry = []
    try:
        if kind != "user":
            descriptor = fcntl.ioctl(descriptor, _NS_GET_USERNS)
            stack.callback(os.close, descriptor)
        while not os.path.samestat(os.fstat(descriptor), _CURRENT_USERNS.stat()):
            [owner_uid] = struct.unpack("I", fcntl.ioctl(descriptor, _NS_GET_OWNER_UID, bytes(4)))
            ancestry.append(UserNamespace(descriptor, owner_uid))
            descriptor = fcntl.ioctl(descriptor, _NS_GET_PARENT)
            stack.callback(os.close, descriptor)
    except PermissionError:  # ioctl_nsfs(2): the namespace does not descend from ours.
        return []
    return ancestry


def run_as_owner(userns: UserNamespace, function: Callable[[], str], keep_descriptor: int) -> str:
    """Call ``function`` with the privileges of a user namespace's owner, and return its short text.

    It runs in a child process inside the namespace, so the kernel also grants access to the files
    of the owner's subordinate ids. The child inherits only ``keep_descriptor``. Raises ConfigError
    with the text of the function's exception, or OSError if the child does not finish.
    """
    groups = _list_groups(userns.owner_uid)
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb", buffering=0) as pipe:
        try:
            if (pid := os.fork()) == 0:
                _run_child(userns, groups, function, keep_descriptor, writer)
        finally:
            os.close(writer)
        try:
            if not select.select([pipe], (), (), _CHILD_TIMEOUT_S)[0]:
                raise OSError(errno.ETIMEDOUT, f"no response within {_CHILD_TIMEOUT_S:.0f} s")
            reply = pipe.read(select.PIPE_BUF)
        finally:
            os.kill(pid, signal.SIGKILL)
            # EOF means that the child is exiting. An unanswered FUSE request outlasts SIGKILL.
            is_exiting = select.select([pipe], (), (), _EXIT_TIMEOUT_S)[0]
            os.waitpid(pid, 0 if is_exiting and not pipe.read(1) else os.WNOHANG)
    if not reply:
        raise OSError(errno.EINTR, "the child process was killed")
    text = reply[1:].decode(errors="replace")
    if reply.startswith(_RAISED):
        raise ConfigError(text)
    return text


def _list_groups(uid: int) -> list[int]:
    with contextlib.suppress(KeyError):  # A subordinate id has no passwd entry.
        user = pwd.getpwuid(uid)
        return os.getgrouplist(user.pw_name, user.pw_gid)
    return []


def _run_child(
    userns: UserNamespace, groups: list[int], function: Callable[[], str], keep: int, writer: int
) -> NoReturn:
    try:
        # A stalled child must not hold the parent's locks, or the pipes of a container runtime.
        for descriptor in set(map(int, os.listdir("/proc/self/fd"))):  # noqa: PTH208
            if descriptor not in (userns.descriptor, keep, writer):
                with contextlib.suppress(OSError):  # The listing's own descriptor is closed.
                    os.close(descriptor)
        _become_owner(userns, groups)
        os.write(writer, _RETURNED + function().encode(errors="replace"))
    except Exception as error:
        os.write(writer, _RAISED + str(error).encode(errors="replace"))
    finally:
        os._exit(0)


def _become_owner(userns: UserNamespace, groups: list[int]) -> None:
    """Enter a user namespace and assume its lowest ids, as its owner can. Raises ConfigError."""
    try:
        os.setgroups(groups)  # The namespace may deny setgroups(2).
        os.setns(userns.descriptor, os.CLONE_NEWUSER)
        # setns(2) drops the host's capabilities, but uid 0 would still own root's files.
        gid, uid = _read_lowest_id("gid_map"), _read_lowest_id("uid_map")
        os.setresgid(gid, gid, gid)
        os.setresuid(uid, uid, uid)
    except OSError as error:
        raise ConfigError(
            f"the user namespace of user {userns.owner_uid} cannot be entered ({error.strerror})"
        ) from error


def _read_lowest_id(map_name: str) -> int:
    lines = Path("/proc/self", map_name).read_bytes().splitlines()
    if not lines:
        raise OSError(errno.EINVAL, f"its {map_name} is empty")
    return min(int(line.split()[0]) for line in lines)
