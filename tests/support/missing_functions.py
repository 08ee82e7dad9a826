"""Supplies the functions that former releases use, and that conda's builds of Python lack.

`former_release.unpack` makes this file a module of the release, so that its installer copies it.
"""

import ctypes
import os
import signal

_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434
_libc = ctypes.CDLL(None, use_errno=True)
_posix_spawn = os.posix_spawn


def _check(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _call(*arguments):
    return _check(_libc.syscall(*map(ctypes.c_long, arguments)))


def _spawn(*arguments, setsid=False, **options):
    return _posix_spawn(*arguments, **options, **({"setpgroup": 0} if setsid else {}))


def supply():
    os.memfd_create = lambda name: _check(_libc.memfd_create(name.encode(), 1))  # MFD_CLOEXEC
    os.pidfd_open = lambda pid, flags=0: _call(_PIDFD_OPEN, pid, flags)
    os.posix_spawn = _spawn
    signal.pidfd_send_signal = lambda pidfd, number: _call(_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)
