"""Makes a Python on Linux resemble one on macOS, if this directory is on its PYTHONPATH.

It hides the names and refuses the socket options that macOS lacks. Only `meshnet._platform` sees
another `sys.platform`, because the standard library would look for macOS's own modules.
"""

import asyncio  # noqa: F401  # It must choose its selector before `select.epoll` is hidden.
import ctypes  # noqa: F401
import errno
import fcntl
import importlib
import os
import select
import socket
import sys
import time
import types

_LINUX_NAMES = {
    os: "fdatasync posix_fadvise getxattr setxattr pidfd_open memfd_create sched_getaffinity",
    select: "epoll",
    socket: "SOCK_NONBLOCK SOCK_CLOEXEC AF_NETLINK AF_PACKET SO_MARK",
    time: "CLOCK_BOOTTIME",
}
_LINUX_OPTIONS = {
    socket.SOL_SOCKET: (32, 33, 36, 55),
    socket.IPPROTO_IP: (8, 10),
    socket.IPPROTO_IPV6: (23, 49),
    socket.IPPROTO_TCP: (25,),
    socket.IPPROTO_UDP: (103, 104),
}
_MAX_BUFFER_BYTES = 3 * 2**20  # A small kern.ipc.maxsockbuf.
_BUFFER_OPTIONS = (socket.SOL_SOCKET, socket.SO_SNDBUF), (socket.SOL_SOCKET, socket.SO_RCVBUF)


def _refuse_linux_options(method):
    def call(self, level, option, *values):
        if option in _LINUX_OPTIONS.get(level, ()):
            raise OSError(errno.ENOPROTOOPT, os.strerror(errno.ENOPROTOOPT))
        if (level, option) in _BUFFER_OPTIONS and values and values[0] > _MAX_BUFFER_BYTES:
            raise OSError(errno.ENOBUFS, os.strerror(errno.ENOBUFS))
        return method(self, level, option, *values)

    return call


def _control_file(descriptor, command, *arguments, real=fcntl.fcntl):
    if command == fcntl.F_FULLFSYNC:
        return os.fsync(descriptor)
    return real(descriptor, command, *arguments)


for module, names in _LINUX_NAMES.items():
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count  # As `os` defines it without `sched_getaffinity`.
sys.modules.update(uvloop=None, pytun=None)
socket.socket.getsockopt = _refuse_linux_options(socket.socket.getsockopt)
socket.socket.setsockopt = _refuse_linux_options(socket.socket.setsockopt)
fcntl.F_FULLFSYNC, fcntl.fcntl = 51, _control_file

sys.platform = "darwin"
for name in ("clocks", "commands", "files", "loops", "sockets"):
    importlib.import_module(f"meshnet._platform.{name}").sys = types.SimpleNamespace(**vars(sys))
sys.platform = "linux"
