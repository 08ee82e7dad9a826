"""Keeps the DNS server's sockets open across a restart, in systemd's file descriptor store.

Queries then queue in the kernel while the node is down. The protocol is that of sd_notify(3) and
sd_listen_fds(3). Without systemd nothing is stored, and no function here raises.
"""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import struct
from collections.abc import Sequence

_FIRST_FD = 3
_PREFIX = "dns-"

_stored_keys: set[str] = set()


def store_sockets(key: str, sockets: Sequence[socket.socket]) -> None:
    """Pass ``sockets`` to systemd, which returns them to the node's next process."""
    _stored_keys.add(key)
    _notify(f"FDSTORE=1\nFDNAME={_PREFIX}{key}", [each.fileno() for each in sockets])


def unstore_sockets(key: str) -> None:
    """Make systemd close its copies of the sockets that are stored under ``key``."""
    _stored_keys.discard(key)
    _notify(f"FDSTOREREMOVE=1\nFDNAME={_PREFIX}{key}")


def unstore_all_sockets() -> None:
    """Free the stored sockets' ports for a restart within this process, which inherits nothing."""
    for key in list(_stored_keys):
        unstore_sockets(key)


def take_inherited_sockets(key: str) -> list[socket.socket]:
    """Return the sockets that an earlier process has stored under ``key``, and keep them stored."""
    _stored_keys.add(key)
    return _load_inherited_sockets().pop(key, [])


def release_inherited_sockets() -> None:
    """Free the ports of all inherited sockets that have not been taken."""
    for key in list(_load_inherited_sockets()):
        unstore_sockets(key)
        for each in take_inherited_sockets(key):
            each.close()


@functools.cache
def _load_inherited_sockets() -> dict[str, list[socket.socket]]:
    found: dict[str, list[socket.socket]] = {}
    if os.environ.get("LISTEN_PID") == str(os.getpid()):
        for fd, name in enumerate(os.environ.get("LISTEN_FDNAMES", "").split(":"), _FIRST_FD):
            if name.startswith(_PREFIX):
                with contextlib.suppress(OSError):
                    os.set_inheritable(fd, False)
                    inherited = socket.socket(fileno=fd)
                    found.setdefault(name.removeprefix(_PREFIX), []).append(inherited)
    return found


def _notify(state: str, fds: Sequence[int] = ()) -> None:
    path = os.environ.get("NOTIFY_SOCKET", "")
    if not path.startswith(("/", "@")):
        return
    address = "\0" + path[1:] if path.startswith("@") else path
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack(f"{len(fds)}i", *fds))]
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendmsg([state.encode()], rights if fds else [], socket.MSG_DONTWAIT, address)
