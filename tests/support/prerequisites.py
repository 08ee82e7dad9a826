"""Probes for what a test needs of the machine.

A probe attempts the operation itself, because root in a container lacks most privileges. No probe
runs meshnet's code, whose failure would otherwise skip the tests that must report it.
"""

import ctypes
import errno
import functools
import os
import select
import shutil
import socket
import struct
import subprocess
import sys

import pytest

from support.tree import PACKAGE, ROOT

AS_NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
READ_PACKAGE = (sys.executable, "-c", f"open({str(PACKAGE / '__init__.py')!r}).close()")
"""A command that succeeds if its user can run this Python and read meshnet's files."""

IS_LINUX = hasattr(select, "epoll")
"""False also in the emulation of macOS, which leaves `sys.platform` alone."""
linux_only = pytest.mark.skipif(not IS_LINUX, reason="not on this machine: Linux")
posix_only = pytest.mark.skipif(os.name != "posix", reason="not on this machine: POSIX")

_BPF_SYSCALLS = {"x86_64": 321, "aarch64": 280}
# linux/bpf.h
_BPF_PROG_LOAD = 5
_BPF_PROG_QUERY = 16
_BPF_PROG_TYPE_SCHED_CLS = 3
_BPF_TCX_INGRESS = 46
_RETURN_ZERO = bytes.fromhex("b700000000000000 9500000000000000")  # r0 = 0; exit


@functools.cache
def find_failure(*command: str) -> str:
    """Run a command; return why it failed, in one line, or "" if it succeeded."""
    if shutil.which(command[0]) is None:
        return f"{command[0]} is not installed"
    done = subprocess.run(command, cwd="/", capture_output=True, text=True, check=False)
    if done.returncode == 0:
        return ""
    return " ".join(done.stderr.split()) or f"{command[0]} exited with status {done.returncode}"


def require(prerequisite: str, *command: str) -> None:
    """Skip the test unless ``command``, which probes for ``prerequisite``, succeeds."""
    if failure := find_failure(*command):
        pytest.skip(f"not on this machine: {prerequisite} ({failure})")


def require_git_commit(commit: str = "HEAD") -> None:
    """Skip the test unless the project is a git repository that has ``commit``."""
    # git would otherwise use a repository that encloses an unpacked archive.
    if not (ROOT / ".git").exists():
        pytest.skip("not on this machine: the project's git history")
    require(f"the commit {commit}", "git", "-C", str(ROOT), "cat-file", "-e", commit)


def require_ipv6_loopback() -> None:
    """Skip the test unless a socket can bind ``::1``."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("not on this machine: IPv6 loopback")


def has_esp() -> bool:
    """Return True if a new network namespace accepts an ESP SA with AES-GCM."""
    state = "src 192.0.2.1 dst 192.0.2.2 proto esp spi 256"
    cipher = f"aead rfc4106(gcm(aes)) 0x{'01' * 36} 128"
    return not find_failure(*f"unshare --net ip xfrm state add {state} {cipher}".split())


def probe_tcx() -> None:
    """Query a tcx hook, and load a trivial tc program without attaching it. Raises OSError."""
    _call_bpf(_BPF_PROG_QUERY, struct.pack("=II", socket.if_nametoindex("lo"), _BPF_TCX_INGRESS))
    code = ctypes.create_string_buffer(_RETURN_ZERO)
    licence = ctypes.create_string_buffer(b"Apache-2.0")
    addresses = map(ctypes.addressof, (code, licence))
    program = struct.pack("=IIQQ", _BPF_PROG_TYPE_SCHED_CLS, len(_RETURN_ZERO) // 8, *addresses)
    os.close(_call_bpf(_BPF_PROG_LOAD, program))


def _call_bpf(command: int, attributes: bytes) -> int:
    number = _BPF_SYSCALLS.get(os.uname().machine)
    if number is None or sys.maxsize < 2**32:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    # The kernel writes a query's results behind its arguments.
    buffer = ctypes.create_string_buffer(attributes, 128)
    result = ctypes.CDLL(None, use_errno=True).syscall(number, command, buffer, len(buffer))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
