"""Serves the Docker plugin socket while the node is down, so that dockerd does not stall.

dockerd retries each call to an absent plugin for 15 s, and makes several calls per container. The
standby waits for the node to exit, binds the socket, and exits once a node has replaced it. It
acknowledges releases, which `LeaseCollector` carries out later, and refuses allocations.

This file runs as a script and imports only the standard library, because a broken installation is
one reason for the node to be down. It therefore also defines what it shares with the node.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import socket
import sys
import threading
import time
from collections.abc import Mapping
from ipaddress import ip_network
from pathlib import Path
from typing import Any

SOCKET = Path("/run/docker/plugins/meshnet.sock")
ADDRESS_SPACE = "meshnet"
"""The address space name, by which the network driver recognises pools from the IPAM driver."""
UNAVAILABLE = "meshnet is unavailable"
"""The prefix of the driver's transient errors, by which `restarter` recognises them."""
TRANSIENT_OPTION = "--transient"
"""Marks a standby that no service manager stops. It exits when dockerd has gone."""

GATEWAY_KEY = "com.docker.network.gateway"
MAC_KEY = "com.docker.network.endpoint.macaddress"

STATIC_RESPONSES: Mapping[str, object] = {
    "Plugin.Activate": {"Implements": ["NetworkDriver", "IpamDriver"]},
    "NetworkDriver.GetCapabilities": {"Scope": "local", "ConnectivityScope": "global"},
    "NetworkDriver.EndpointOperInfo": {"Value": {}},
    **{f"NetworkDriver.{name}": {} for name in ("Leave", "DiscoverNew", "DiscoverDelete")},
    "IpamDriver.GetCapabilities": {"RequiresMACAddress": True, "RequiresRequestReplay": True},
    "IpamDriver.GetDefaultAddressSpaces": {
        "LocalDefaultAddressSpace": ADDRESS_SPACE,
        "GlobalDefaultAddressSpace": ADDRESS_SPACE,
    },
    "IpamDriver.ReleasePool": {},
}
"""The methods with a constant response."""

_RELEASES = (
    "IpamDriver.ReleaseAddress",
    "NetworkDriver.DeleteEndpoint",
    "NetworkDriver.DeleteNetwork",
)
_ALLOCATIONS = (
    "IpamDriver.RequestPool",
    "IpamDriver.RequestAddress",
    "NetworkDriver.CreateNetwork",
    "NetworkDriver.CreateEndpoint",
    "NetworkDriver.Join",
)
_REFUSAL = f"{UNAVAILABLE}: the node is not running with --docker; see `meshnet status`"

# Allocations wait this long after the node's exit, so that a restart of the node fails none.
_RESTART_GRACE_S = 15.0
# A request that waits for the node is delayed by up to this interval.
_POLL_S = 0.1
# Longer than an upgrade of Docker takes.
_DOCKERD_GRACE_S = 300.0
# Longer than the node's timeout for a request.
_NODE_TIMEOUT_S = 90.0
# An idle client delays the exit of an evicted standby by this time.
_CLIENT_TIMEOUT_S = 2.0
_MAX_REQUEST_BYTES = 1024 * 1024
_MAX_CONNECTIONS = 256
_FORWARD_ATTEMPTS = 20
_BOUND_SUFFIX = ".standby"
# dockerd listens on EXEC_ROOT/libnetwork/ID.sock for its runtime hook, whatever its options are.
_LIBNETWORK_SOCKET = re.compile(rb"/libnetwork/[0-9a-f]{12}\.sock$", re.MULTILINE)


def is_dockerd_running() -> bool:
    """Return True if a dockerd runs in this network namespace. It may still be starting.

    Unlike a connection to the API, this check does not trigger `docker.socket`.
    """
    try:
        return _LIBNETWORK_SOCKET.search(Path("/proc/net/unix").read_bytes()) is not None
    except OSError:
        return False


def is_served_by_standby(path: Path) -> bool:
    """Return True if a standby listens on the socket at ``path``."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        probe.connect(str(path))
        return _is_standby(probe)
    return False


def evict_standby(path: Path) -> None:
    """Unlink the socket at ``path`` if a standby serves it, which makes the standby exit."""
    if is_served_by_standby(path):
        with contextlib.suppress(OSError):
            path.unlink()


def describe_pool(request: Mapping[str, Any]) -> object:
    """Build the response to RequestPool. Raises LookupError or ValueError without a valid pool."""
    pool = ip_network(request["Pool"], strict=False)
    subpool = ip_network(request.get("SubPool") or pool, strict=False)
    # Docker requires a gateway but containers do not use it, so report the network address.
    gateway = f"{pool[0]}/{pool.prefixlen}"
    return {"PoolID": f"{pool},{subpool}", "Pool": str(pool), "Data": {GATEWAY_KEY: gateway}}


def build_error(method: str, reason: str) -> object:
    """Build the response that fails a call of ``method``."""
    return {"Error" if method.startswith("Ipam") else "Err": reason}


def build_response(method: str, body: bytes) -> object | None:
    """Return the standby's response to a call, or None if the driver lacks the method."""
    if method not in _ALLOCATIONS:
        return {} if method in _RELEASES else STATIC_RESPONSES.get(method)
    # A starting dockerd replays its pools and addresses, and does not repeat a failed replay.
    with contextlib.suppress(ValueError, LookupError, TypeError, AttributeError):
        request = json.loads(body)
        if method == "IpamDriver.RequestPool":
            return describe_pool(request)
        is_replay = request.get("Address") and MAC_KEY not in (request.get("Options") or {})
        if method == "IpamDriver.RequestAddress" and is_replay:
            pool = ip_network(request["PoolID"].partition(",")[0])
            return {"Address": f"{request['Address']}/{pool.prefixlen}", "Data": {}}
    return build_error(method, _REFUSAL)


class Standby:
    """Serves the plugin socket at ``path`` for one outage of the node."""

    def __init__(self, path: Path, *, is_transient: bool) -> None:
        self._path = path
        self._is_transient = is_transient
        self._inode = -1
        self._refuse_at = 0.0
        self._evicted = threading.Event()
        self._slots = threading.BoundedSemaphore(_MAX_CONNECTIONS)

    def run(self) -> None:
        """Wait for the node to exit, and serve until it returns. Raises OSError."""
        with socket.socket(socket.AF_UNIX) as listener:
            if not self._wait_for_vacancy():
                return
            try:
                self._bind(listener)
                self._serve(listener)
            finally:
                if self._owns_path():
                    self._path.unlink()
                self._evicted.set()

    def _wait_for_vacancy(self) -> bool:
        """Block while the socket is served. Return False if this standby is redundant."""
        while True:
            with socket.socket(socket.AF_UNIX) as probe:
                try:
                    probe.connect(str(self._path))
                except FileNotFoundError:
                    return True
                except ConnectionRefusedError:
                    self._path.unlink(missing_ok=True)
                    return True
                if self._is_transient and _is_standby(probe):
                    return False
                with contextlib.suppress(ConnectionError):
                    probe.recv(1)  # The server closes the connection when it exits or times out.
            time.sleep(_POLL_S)

    def _bind(self, listener: socket.socket) -> None:
        """Bind under another name, which identifies a standby to its clients, and link to that."""
        name = self._path.with_name(f".{os.getpid()}{_BOUND_SUFFIX}")
        name.parent.mkdir(parents=True, exist_ok=True)
        name.unlink(missing_ok=True)
        listener.bind(str(name))  # No client can connect before `listen`, so `chmod` is in time.
        try:
            name.chmod(0o660)
            listener.listen(_MAX_CONNECTIONS)
            self._inode = name.stat().st_ino
            with contextlib.suppress(FileExistsError):  # A node has just started.
                self._path.hardlink_to(name)
        finally:
            name.unlink()

    def _owns_path(self) -> bool:
        with contextlib.suppress(OSError):
            return self._path.stat().st_ino == self._inode
        return False

    def _serve(self, listener: socket.socket) -> None:
        listener.settimeout(_POLL_S)
        self._refuse_at = time.monotonic() + _RESTART_GRACE_S
        check_at = time.monotonic() + _DOCKERD_GRACE_S
        was_running = True
        # This file disappears with an uninstallation or a rollback.
        while self._owns_path() and Path(__file__).exists():
            with contextlib.suppress(TimeoutError):
                connection, _ = listener.accept()
                self._slots.acquire()
                threading.Thread(target=self._handle, args=(connection,)).start()
            if self._is_transient and time.monotonic() > check_at:
                is_running = is_dockerd_running()
                if not (is_running or was_running):
                    return
                check_at, was_running = time.monotonic() + _DOCKERD_GRACE_S, is_running

    def _handle(self, connection: socket.socket) -> None:
        try:
            with connection, contextlib.suppress(OSError, ValueError):
                connection.settimeout(_CLIENT_TIMEOUT_S)
                head, body = _read_request(connection)
                connection.sendall(self._respond(head, body))
        finally:
            self._slots.release()

    def _respond(self, head: bytes, body: bytes) -> bytes:
        method = head.partition(b" /")[2].partition(b" ")[0].decode()
        if method in _ALLOCATIONS and self._evicted.wait(self._refuse_at - time.monotonic()):
            for _ in range(_FORWARD_ATTEMPTS):  # The node binds the socket after the eviction.
                with contextlib.suppress(FileNotFoundError, ConnectionRefusedError):
                    return self._forward(head + body)
                time.sleep(_POLL_S)
        response = build_response(method, body)
        # Docker takes 404 to mean that the method is not implemented.
        status = "404 Not Found" if response is None else "200 OK"
        content = json.dumps(response or {})
        headers = f"Content-Length: {len(content)}\r\nConnection: close"
        return f"HTTP/1.1 {status}\r\n{headers}\r\n\r\n{content}".encode()

    def _forward(self, request: bytes) -> bytes:
        with socket.socket(socket.AF_UNIX) as node:
            node.settimeout(_NODE_TIMEOUT_S)
            node.connect(str(self._path))
            node.sendall(request)
            with node.makefile("rb") as response:
                return response.read()


def _is_standby(connection: socket.socket) -> bool:
    return str(connection.getpeername()).endswith(_BOUND_SUFFIX)


def _read_request(connection: socket.socket) -> tuple[bytes, bytes]:
    """Read the head and the body of an HTTP request. Raises OSError or ValueError."""
    with connection.makefile("rb") as stream:
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            if not (line := stream.readline(_MAX_REQUEST_BYTES - len(head))):
                raise ValueError("the request is truncated or too large")
            head += line
        length = re.search(rb"\ncontent-length: *(\d+)", head, re.IGNORECASE)
        return head, stream.read(min(int(length[1]), _MAX_REQUEST_BYTES)) if length else b""


def main() -> None:
    """Run the standby for one outage of the node."""
    os.chdir("/")
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))  # Those that the node inherited.
    os.umask(0o022)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        Standby(SOCKET, is_transient=TRANSIENT_OPTION in sys.argv).run()
    except OSError as error:
        sys.exit(f"cannot serve the Docker plugin at {SOCKET}: {error.strerror}")


if __name__ == "__main__":
    main()
