"""Cuts the forbidden connections whose client the rules mistake for the server.

If a local container listens on the supposed client's port, that container is the server.
docs/internals/policy.md has the steps, and docs/reference/connections.md the limits.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import time
from collections.abc import Callable, Container, Iterable, Iterator
from ipaddress import ip_address
from itertools import product, starmap

from meshnet.features.policy.engine import rules
from meshnet.features.policy.engine.address_sets import VERSIONS
from meshnet.features.policy.engine.compiler import Compiler
from meshnet.features.policy.engine.engine import find_subject
from meshnet.features.policy.model import DIRECTIONS, Direction
from meshnet.linux.firewall import conntrack, nftables
from meshnet.linux.firewall.conntrack import Direction as Connection
from meshnet.linux.firewall.probes import pack_probe

MAX_CUT_CONNECTIONS = 1024
"""The size of each set of cut connections. The oldest element makes room for a new one."""
MAX_PROBED_PER_REVIEW = 512
"""Limits the rate of probes. `rules.MAX_LISTENERS` has room for the replies."""
# Any client can cause dumps of conntrack, so they get only this share of the time.
_MAX_DUMP_SHARE = 0.05
_KEYS = {4: struct.Struct(">4sH2x4sH2x"), 6: struct.Struct(">16sH2x16sH2x")}
_SET_PREFIXES = {"tcp": "cut", "udp": "cut_udp"}

Judge = Callable[[bytes, bytes, str, int], Direction | None]
"""Returns the direction in which this host refuses a client, a server, a protocol and a port."""


def list_readings(flow: conntrack.Flow) -> list[Connection]:
    """Return the connections, from client to server, that a picked-up flow may stand for.

    Only a client's packet creates a translation.
    """
    forward = Connection(*flow.original[:2], *flow.reply[:2])
    is_translated = flow.reply != (*flow.original[2:], *flow.original[:2])
    return [forward] if is_translated else [forward, flow.reply]


def find_suspects(
    flows: Iterable[conntrack.Flow], compiler: Compiler, judge: Judge
) -> Iterator[Connection]:
    """Yield the forbidden connections to local containers whose roles the rules would swap."""
    for each in (each for flow in flows for each in list_readings(flow)):
        client, client_port, server, port = each
        subject = rules.is_client_port(port, client_port) and find_subject(compiler, server)
        if subject and subject.workload.port and judge(client, server, "tcp", port):
            yield each


def build_probes(compiler: Compiler, connection: Connection) -> Iterator[tuple[str, bytes]]:
    """Yield the bridge ports and the frames that test whether a connection's server listens.

    The probes have the client's address, because the host may have none that the container can
    reach. Their source port is 0, which no socket has. A reset aborts each handshake.
    """
    client, server = ip_address(connection.source), ip_address(connection.destination)
    subject = find_subject(compiler, server.packed)
    ports = subject.workload.ports if subject else ()
    for port, target, is_reset in product(ports, (0, connection.destination_port), (False, True)):
        frame = pack_probe(
            port.mac, client, server, socket.IPPROTO_TCP, target, 0, is_reset=is_reset
        )
        yield port.name, frame


def is_listening(connection: Connection, listeners: Container[bytes]) -> bool:
    """Return True if the server has accepted the probe of its port, but not that of port 0.

    A sidecar proxy accepts connections to every port, also to those of its own clients.
    """
    port = struct.pack(">H2x", connection.destination_port)
    return connection.destination + port in listeners and (
        connection.destination + bytes(4) not in listeners
    )


def _get_set_name(protocol: str, direction: Direction, version: int) -> str:
    return f"{_SET_PREFIXES[protocol]}_{direction}{version}"


class RoleCorrector:
    """Maintains the filter table's sets of cut connections. The caller writes the table."""

    def __init__(self, compiler: Compiler) -> None:
        self._compiler, self._table = compiler, compiler.filter
        self._probed: set[Connection] = set()
        self._pending: list[Connection] = []
        """The connections whose probes' replies the next review reads."""
        self._reviewed: tuple[int, int] | None = None
        """The table's replacements and pickups at the last dump; -1 if suspects remain."""
        self._dump_at = 0.0
        with contextlib.suppress(OSError):  # No earlier run has left these sets.
            for name in starmap(_get_set_name, product(_SET_PREFIXES, DIRECTIONS, _KEYS)):
                for key in nftables.read_elements(self._table.id, name):
                    self._table.add_element(name, key)

    def cut(self, connection: Connection, direction: Direction, protocol: str = "tcp") -> None:
        """Make the rules refuse a connection's packets once it has no conntrack entry."""
        version = VERSIONS[len(connection.source)]
        name, key = _get_set_name(protocol, direction, version), _KEYS[version].pack(*connection)
        if not self._table.has_element(name, key):
            if len(keys := self._table.list_elements(name)) >= MAX_CUT_CONNECTIONS:
                self._table.remove_element(name, next(iter(keys)))
            self._table.add_element(name, key)

    def release_allowed(self, judge: Judge) -> bool:
        """Forget the cut connections that the policies now allow; return True if there are any."""
        has_released = False
        for protocol, direction, version in product(_SET_PREFIXES, DIRECTIONS, _KEYS):
            name = _get_set_name(protocol, direction, version)
            for key in self._table.list_elements(name):
                client, _, server, port = _KEYS[version].unpack(key)
                if not judge(client, server, protocol, port):
                    self._table.remove_element(name, key)
                    has_released = True
        return has_released

    def cut_confirmed(self, judge: Judge) -> set[Connection]:
        """Cut and return the connections whose server has accepted a probe. Raises OSError."""
        names = (f"listeners{version}" for version in _KEYS if self._pending)
        listeners = {key for name in names for key in nftables.read_elements(self._table.id, name)}
        confirmed = {each for each in self._pending if is_listening(each, listeners)}
        self._pending = []
        self._probed -= confirmed
        for each in confirmed:
            if direction := judge(each.source, each.destination, "tcp", each.destination_port):
                self.cut(each, direction)
        return confirmed

    def probe_suspects(self, judge: Judge, replacements: int) -> None:
        """Probe the new suspects. ``replacements`` counts those of the table. Raises OSError."""
        state = replacements, nftables.read_counters(self._table.id).get(rules.PICKED_UP, 0)
        if state == self._reviewed or (start := time.monotonic()) < self._dump_at:
            return
        if self._reviewed and self._reviewed[0] != replacements:  # Replies may have been lost.
            self._probed.clear()
        entries = conntrack.iter_entries(conntrack.PICKED_UP_HINTS)
        flows = (each.flow for each in entries if each.is_picked_up)
        suspects = set(find_suspects(flows, self._compiler, judge))
        self._dump_at = start + (time.monotonic() - start) / _MAX_DUMP_SHARE
        self._pending = list(suspects - self._probed)[:MAX_PROBED_PER_REVIEW]
        self._probed = suspects & self._probed | set(self._pending)
        self._reviewed = state if self._probed == suspects else (replacements, -1)
        if self._pending:
            with socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0) as raw:
                for each in self._pending:
                    for port, frame in build_probes(self._compiler, each):
                        with contextlib.suppress(OSError):  # The port is down or gone.
                            raw.sendto(frame, (port, 0))
