"""The connection between a node and its successor: JSON objects and file descriptors.

A node listens on an abstract Unix socket with a random name, which it writes into the lock file of
its state directory. The name thus identifies the holder of the lock in any PID or mount namespace.
The two ends may run different releases, so a receiver ignores the keys that it does not know.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import struct
from collections.abc import Sequence
from typing import Any

from meshnet.features.fastpath import FASTPATH, FASTPATH_PORT
from meshnet.features.workers import WORKERS
from meshnet.settings import core
from meshnet.settings.setting import Setting, Settings

SOCKET_PREFIX = b"meshnet-takeover-"
# Enough for the fast path's flows to a million MAC addresses.
MAX_MESSAGE_BYTES = 32 * 2**20

_LENGTH = struct.Struct("=I")
# struct ucred: pid, uid, gid
_CREDENTIALS = struct.Struct("=iII")
# The lock and the TAP device, and room for later releases.
_MAX_DESCRIPTORS = 8
# Increment this when a release cannot adopt the previous release's devices, flows or nftables sets.
_LAYOUT = "1"
_DATA_PATH_SETTINGS: tuple[Setting[Any], ...] = (
    *(core.NETWORK, core.LISTEN, core.TRUSTED_SUBNETS, core.MTU, core.OFFLOAD),
    *(core.TAP, core.NO_TAP, core.BRIDGE, core.ADDRESS, WORKERS, FASTPATH, FASTPATH_PORT),
)


def describe_data_path(settings: Settings) -> dict[str, str]:
    """Return the settings that must be equal for a successor to inherit the devices."""
    values = {setting.name: repr(settings[setting]) for setting in _DATA_PATH_SETTINGS}
    return {"layout": _LAYOUT, **values}


class Connection:
    """One end of a takeover connection. Its methods raise OSError, also if the other end closes."""

    def __init__(self, connected: socket.socket) -> None:
        connected.setblocking(False)
        self._socket = connected
        self._descriptors: list[int] = []

    @property
    def peer_uid(self) -> int:
        raw = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        return int(_CREDENTIALS.unpack(raw)[1])

    async def send(self, message: dict[str, Any], descriptors: Sequence[int] = ()) -> None:
        """Send a message, with duplicates of ``descriptors``."""
        body = json.dumps(message).encode()
        # The ends take turns, so the send buffer is empty and accepts the whole header.
        socket.send_fds(self._socket, [_LENGTH.pack(len(body))], descriptors)
        await asyncio.get_running_loop().sock_sendall(self._socket, body)

    async def receive(self) -> dict[str, Any]:
        """Return the next message. `take_descriptors` returns the descriptors that came with it."""
        [size] = _LENGTH.unpack(await self._read(_LENGTH.size))
        try:
            message = json.loads(await self._read(size)) if size <= MAX_MESSAGE_BYTES else None
        except ValueError:
            message = None
        if not isinstance(message, dict):
            raise ConnectionError("malformed takeover message")
        return message

    def take_descriptors(self) -> list[int]:
        """Return the received descriptors, which the caller must close."""
        descriptors, self._descriptors = self._descriptors, []
        return descriptors

    async def _read(self, size: int) -> bytes:
        data = bytearray()
        while len(data) < size:
            await self._wait_readable()
            chunk, descriptors, *_ = socket.recv_fds(
                self._socket, size - len(data), _MAX_DESCRIPTORS
            )
            for descriptor in descriptors:
                os.set_inheritable(descriptor, False)
            self._descriptors += descriptors
            if not chunk:
                raise ConnectionResetError("the takeover connection was closed")
            data += chunk
        return bytes(data)

    async def _wait_readable(self) -> None:
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._socket.fileno(), readable.set)
        try:
            await readable.wait()
        finally:
            loop.remove_reader(self._socket.fileno())

    def close(self) -> None:
        for descriptor in self.take_descriptors():
            os.close(descriptor)
        self._socket.close()
