"""The control socket of a running lab: one JSON line per request, and one per response.

The lab's own process runs each command, because nodes die with the process that starts them. The
socket is in the lab's private directory, and is the only means of discovering a lab.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import struct
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, TypedDict, cast

from meshnet.cli.lab.directory import list_lab_directories
from meshnet.cli.lab.hosts import LabError
from meshnet.cli.lab.mesh import LabHost, LabMesh, host_name
from meshnet.errors import MeshError
from meshnet.values import Value

DIRECTIONS = ("both", "in", "out")

_SOCKET = "control.sock"
_PEER_CREDENTIALS = struct.Struct("=iII")  # struct ucred: pid, uid, gid
_MAX_LINE_BYTES = 65536
_REQUEST_TIMEOUT_S = 2.0
# A node may start slowly on a busy machine.
_NODE_START_TIMEOUT_S = 20.0
_REPLY_TIMEOUT_S = _NODE_START_TIMEOUT_S + 10.0


class HostStatus(TypedDict):
    """The status of one host of a running lab."""

    host: str
    node: str
    """"running", "killed" (by `meshnet lab kill`), or "ended" (exited on its own)."""
    underlay: str
    nat: str | None
    """The address of the host's NAT gateway, if it has one."""
    nat_kind: str | None
    udp_blocked_to: list[str]
    """The hosts that UDP packets from this host do not reach."""
    cut_off_from: list[str]
    """The hosts from which this host is partitioned."""
    enter: str
    """The command that enters the host's network namespace."""
    api: str


class LabStatus(TypedDict):
    """The status of a running lab, as `meshnet lab status --json` prints it."""

    lab: str
    topology: str
    loss_percent: float
    delay_ms: float
    jitter_ms: float
    rate_mbit: float
    hosts: list[HostStatus]


class _Reply(TypedDict, total=False):
    status: LabStatus
    error: str


class LabClient(Value):
    """A client for a running lab, whose name is the PID of its `lab run` process."""

    name: str
    socket_path: Path

    def request(self, command: str, *hosts: str) -> LabStatus:
        """Run a control command in the lab and return the resulting status. Raises LabError."""
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(_REPLY_TIMEOUT_S)
                connection.connect(str(self.socket_path))
                _send(connection, {"command": command, "hosts": hosts})
                reply = cast(_Reply, _receive(connection))
        except (OSError, ValueError) as error:
            raise LabError(f"lab {self.name} does not respond: {error}") from None
        if "error" in reply:
            raise LabError(reply["error"])
        return reply["status"]


def list_running_labs() -> list[LabClient]:
    """Return this user's labs that accept control commands, ordered by PID."""
    found = []
    for directory in list_lab_directories():
        path = directory / _SOCKET
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(path))
            size = _PEER_CREDENTIALS.size
            peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size)
            found.append((_PEER_CREDENTIALS.unpack(peer)[0], path))
    return [LabClient(str(pid), path) for pid, path in sorted(found)]


def find_lab(name: str | None = None) -> LabClient:
    """Return the named lab, or the only running one. Raises LabError that lists the choices."""
    labs = list_running_labs()
    names = ", ".join(lab.name for lab in labs)
    if not labs:
        raise LabError("no lab of this user is ready; start one with `meshnet lab run`")
    if name is None:
        if len(labs) > 1:
            raise LabError(f"{len(labs)} labs are running: pick one with --lab ({names})")
        return labs[0]
    for lab in labs:
        if lab.name == name:
            return lab
    raise LabError(f"no lab {name} is running; running labs: {names}")


class LabServer:
    """Serves the control socket of a lab."""

    def __init__(self, mesh: LabMesh) -> None:
        self.name = str(os.getpid())
        self._mesh = mesh
        self._killed: set[LabHost] = set()
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(mesh.directory / _SOCKET))
        self._listener.listen()

    def serve(self) -> None:
        """Handle control requests until a signal arrives. Raises LabError if the emulator exits."""
        self._listener.settimeout(1.0)
        while True:
            with contextlib.suppress(TimeoutError):
                connection = self._listener.accept()[0]
                # Ignore a client that sends nothing or disconnects.
                with connection, contextlib.suppress(OSError):
                    connection.settimeout(_REQUEST_TIMEOUT_S)
                    _send(connection, self._reply(connection))
            emulator = self._mesh.underlay.emulator
            if emulator is not None and emulator.poll() is not None:
                raise LabError("the link emulator has exited, so all hosts are unreachable")

    def _reply(self, connection: socket.socket) -> _Reply:
        try:
            request = _receive(connection)
            command = request["command"]
            hosts = [self._find_host(name) for name in request["hosts"]]
            self._commands()[command](*hosts)
        except MeshError as error:
            return {"error": str(error)}
        except ValueError, TypeError, KeyError:
            return {"error": "invalid lab request: is the lab running another version?"}
        return {"status": self.status()}

    def status(self) -> LabStatus:
        """Return the lab's impairments and the state of each host."""
        impairments = self._mesh.impairments
        return {
            "lab": self.name,
            "topology": self._mesh.topology,
            "loss_percent": impairments.loss_percent,
            "delay_ms": impairments.delay_s * 1e3,
            "jitter_ms": impairments.jitter_s * 1e3,
            "rate_mbit": impairments.rate_bits_per_s / 1e6,
            "hosts": [self._host_status(host) for host in self._mesh.hosts],
        }

    def _host_status(self, host: LabHost) -> HostStatus:
        underlay = self._mesh.underlay
        if host.number in underlay.cuts.hosts:
            cut = [other.nickname for other in self._mesh.hosts if other is not host]
        else:
            cut = [host_name(number) for number in underlay.cuts.partners(host.number)]
        ended = "killed" if host in self._killed else "ended"
        return {
            "host": host.nickname,
            "node": "running" if host.is_running else ended,
            "underlay": host.underlay_ipv4,
            "nat": underlay.ipv4(host.number) if host.behind_nat else None,
            "nat_kind": underlay.nat_kinds.get(host.number),
            "udp_blocked_to": [
                host_name(b) for a, b in sorted(underlay.cuts.udp) if a == host.number
            ],
            "cut_off_from": cut,
            "enter": host.namespace.get_enter_command(),
            "api": str(host.api),
        }

    def _commands(self) -> dict[str, Callable[..., None]]:
        return {
            "status": lambda: None,
            "cut": self._cut,
            **{f"block-udp {each}": partial(self._block_udp, each) for each in DIRECTIONS},
            "heal": self._heal,
            "kill": self._kill,
            "start": self._start,
            "rebind": self._rebind,
        }

    def _cut(self, first: LabHost, second: LabHost | None = None) -> None:
        if first is second:
            raise LabError(f"cannot partition {first.nickname} from itself")
        self._mesh.underlay.cut(first.number, second.number if second else None)

    def _block_udp(self, direction: str, first: LabHost, second: LabHost | None = None) -> None:
        if first is second:
            raise LabError(f"cannot block UDP between {first.nickname} and itself")
        self._mesh.underlay.block_udp(first.number, second.number if second else None, direction)

    def _heal(self, first: LabHost | None = None, second: LabHost | None = None) -> None:
        for host in (first, second) if second else ():
            if host is not None and host.number in self._mesh.underlay.cuts.hosts:
                name = host.nickname
                raise LabError(
                    f"{name} is partitioned from all hosts; run `meshnet lab heal {name}`"
                )
        self._mesh.underlay.heal(first.number if first else None, second.number if second else None)

    def _kill(self, host: LabHost) -> None:
        if not host.is_running:
            name = host.nickname
            raise LabError(f"no node runs on {name}; start it with `meshnet lab start {name}`")
        host.kill_node()
        self._killed.add(host)

    def _start(self, host: LabHost) -> None:
        if host.is_running:
            raise LabError(f"the node of {host.nickname} is already running")
        self._killed.discard(host)
        self._mesh.start_node(host)
        host.wait_up(_NODE_START_TIMEOUT_S)

    def _rebind(self, host: LabHost) -> None:
        if not host.behind_nat:
            raise LabError(f"{host.nickname} is not behind NAT: see --nat of `meshnet lab run`")
        self._mesh.underlay.rebind(host.number)

    def _find_host(self, name: str) -> LabHost:
        for host in self._mesh.hosts:
            if host.nickname == name:
                return host
        names = [host.nickname for host in self._mesh.hosts]
        raise LabError(f"no host '{name}' in this lab: it has {names[0]} to {names[-1]}")


def _send(connection: socket.socket, value: object) -> None:
    connection.sendall(json.dumps(value).encode() + b"\n")


def _receive(connection: socket.socket) -> Any:
    """Read one line of JSON from a socket. Raises OSError, or ValueError if it is invalid."""
    with connection.makefile("rb") as stream:
        return json.loads(stream.readline(_MAX_LINE_BYTES))
