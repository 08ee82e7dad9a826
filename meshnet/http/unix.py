"""Binds listening Unix sockets, replacing stale ones, and identifies their clients."""

from __future__ import annotations

import os
import socket
import stat
import struct
from pathlib import Path

from meshnet.errors import ListenError

_API_ADVICE = "choose another with --api"
_CREDENTIALS = struct.Struct("=iII")


def bind_unix(path: Path, what: str = "API", advice: str = _API_ADVICE) -> socket.socket:
    """Bind and listen on a Unix socket with mode 0660, replacing one left by a killed process.

    Raises ListenError with a message that names the service ``what``, and ends with ``advice``.
    """
    bound = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        if path.exists():
            remove_stale(path, what, advice)
        # Use the umask, so that the socket is never accessible to other users.
        old_umask = os.umask(0o117)
        try:
            bound.bind(str(path))
        finally:
            os.umask(old_umask)
        # Listen immediately, because a socket that is not listening looks stale.
        bound.listen()
    except OSError as error:
        bound.close()
        reason = error.strerror or str(error)
        raise ListenError(f"cannot serve the {what} at {path}: {reason}; {advice}") from error
    except ListenError:
        bound.close()
        raise
    return bound


def read_credentials(connection: socket.socket) -> tuple[int, int]:
    """Return the user ID and the primary group ID of a Unix socket's client."""
    raw = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _pid, uid, gid = _CREDENTIALS.unpack(raw)
    return uid, gid


def remove_stale(path: Path, what: str = "API", advice: str = _API_ADVICE) -> None:
    """Unlink a stale socket. Raises ListenError if it is in use, or is not a socket."""
    if not stat.S_ISSOCK(path.lstat().st_mode):
        raise ListenError(f"cannot serve the {what} at {path}: the file is not a socket; {advice}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        # Do not block: a hung node's accept queue may be full.
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            path.unlink(missing_ok=True)
            return
        except BlockingIOError:
            pass
    raise ListenError(f"another node serves its {what} at {path}; {advice}")
