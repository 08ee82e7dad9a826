"""The connection between a node and its successor: JSON objects and file descriptors.

A node listens on an abstract Unix socket, which any process in the network namespace can find and
connect to, even one that is root only in its container. Both ends therefore prove with a token from
the lock file that they can read the state directory.
The two ends may run different releases, so a receiver ignores the keys that it does not know.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import os
import socket
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from meshnet.aio.tasks import wait_readable
from meshnet.features import metrics, status
from meshnet.features.fastpath import FASTPATH, FASTPATH_PORT, select_driver
from meshnet.features.workers import WORKERS
from meshnet.settings import core
from meshnet.settings.setting import Setting, Settings

SERVER_SETTINGS = (status.ADDRESS, metrics.ADDRESS)
"""The addresses of the HTTP servers, without which a node does not start."""
# Enough for the fast path's flows to a million MAC addresses.
MAX_MESSAGE_BYTES = 32 * 2**20

_LENGTH = struct.Struct("=I")
_TOKEN_BYTES = 16
# The lock and the TAP device, and room for later releases.
_MAX_DESCRIPTORS = 8
# Increment this when a release cannot adopt the previous release's devices, flows or nftables sets.
_LAYOUT = "1"
_DATA_PATH_SETTINGS: tuple[Setting[Any], ...] = (
    *(core.NETWORK, core.LISTEN, core.TRUSTED_SUBNETS, core.MTU, core.OFFLOAD),
    *(core.TAP, core.NO_TAP, core.BRIDGE, core.ADDRESS, WORKERS, FASTPATH_PORT),
)


def describe_data_path(settings: Settings) -> dict[str, str]:
    """Return the settings that must be equal for a successor to inherit the devices."""
    values = {setting.name: repr(settings[setting]) for setting in _DATA_PATH_SETTINGS}
    return {"layout": _LAYOUT, FASTPATH.name: repr(select_driver(settings)), **values}


def get_spare_path(api: Path, lock: os.stat_result) -> Path:
    """Return the file beside the API socket that has the credentials if the lock is unwritable."""
    return Path(f"{api}.takeover-{lock.st_dev}-{lock.st_ino}")


class Credentials(NamedTuple):
    """The content of the lock file: the random name of a node's socket, and each end's token.

    The tokens differ, so a process that binds the name of an exited node cannot echo the token
    that it receives.
    """

    name: bytes
    successor_token: bytes
    predecessor_token: bytes

    @staticmethod
    def generate() -> Credentials:
        return Credentials(*(os.urandom(_TOKEN_BYTES).hex().encode() for _ in Credentials._fields))

    @staticmethod
    def parse(content: bytes) -> Credentials | None:
        """Decode a lock file; return None if no node has written it."""
        fields = content.partition(b"\n")[0].split()
        return Credentials(*fields) if len(fields) == len(Credentials._fields) else None

    def pack(self) -> bytes:
        return b" ".join(self) + b"\n"

    @property
    def address(self) -> bytes:
        return b"\0meshnet-takeover-" + self.name


class Connection:
    """One end of a takeover connection. Its methods raise OSError, also if the other end closes."""

    def __init__(self, connected: socket.socket) -> None:
        connected.setblocking(False)
        self._socket = connected
        self._descriptors: list[int] = []

    def send_token(self, token: bytes) -> None:
        self._socket.send(token)

    async def verify_token(self, token: bytes) -> None:
        """Raise PermissionError unless the other end starts by sending ``token``."""
        await wait_readable([self._socket.fileno()])
        if not hmac.compare_digest(self._socket.recv(len(token)), token):
            raise PermissionError("invalid takeover token")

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
            await wait_readable([self._socket.fileno()])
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

    def abort(self) -> None:
        """Make a pending read fail. The connection must still be closed."""
        self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        for descriptor in self.take_descriptors():
            os.close(descriptor)
        self._socket.close()
