"""Probes many connections between network namespaces concurrently, from one thread.

    with Prober() as prober:
        prober.expect(allowed=list_probes(api, db, 5432), refused=list_probes(web, db, 5432))

The prober opens the servers' sockets itself. SCTP uses raw packets, as a kernel may lack it.
"""

import contextlib
import errno
import itertools
import selectors
import socket
import struct
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from meshnet.cli.lab.hosts import Namespace
from meshnet.linux.netns import NetworkNamespace

TIMEOUT_S = 45.0
_MIN_ROUND_S, _MAX_ROUND_S = 0.15, 3.0
# A refused probe was sent two round trips earlier, so this only covers reordering between paths.
_GRACE_S = 0.02
_IP_FREEBIND = 15
_KINDS = {
    "tcp": (socket.SOCK_STREAM, 0),
    "udp": (socket.SOCK_DGRAM, 0),
    "sctp": (socket.SOCK_RAW, socket.IPPROTO_SCTP),
}
# The client has no route or address at the moment, or an output hook drops the packet.
_NOT_SENT = (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EADDRNOTAVAIL, errno.EPERM)
_SCTP_INIT, _SCTP_INIT_ACK = 1, 2
# A probe that reused a port could match the conntrack entry of an earlier, allowed one. The range
# lies above the kubelet's ports, and below the NodePorts and the kernel's ephemeral ports.
_SOURCE_PORTS = defaultdict(lambda: itertools.cycle(range(11_000, 30_000)))
_TOKENS = itertools.count(1)


class Probe(NamedTuple):
    """A new connection from ``client`` to ``address`` and ``port`` in the namespace ``server``.

    The client binds to ``source`` if that is set, and dials ``via`` if DNAT leads to the server.
    A UDP probe and its echo have ``size_bytes``. ``name`` identifies the probe in a failure.
    Attempts with the same ``source_port`` belong to one UDP flow.
    """

    client: Namespace
    server: Namespace
    address: str
    port: int = 80
    protocol: str = "tcp"
    source: str = ""
    via: tuple[str, int] | None = None
    size_bytes: int = 4
    name: str = ""
    source_port: int = 0

    def __repr__(self) -> str:
        client = self.name or self.source or getattr(self.client, "addresses", self.client.pid)
        return f"<{client} -> {self.address} {self.port}/{self.protocol}>"


def allocate_source_port(client: Namespace) -> int:
    """Return a port that no recent probe of ``client`` has used."""
    return next(_SOURCE_PORTS[client])


def list_probes(client, server, port=80, protocols=("tcp", "udp"), **fields) -> list[Probe]:
    """Return a probe for each protocol and each of ``server.addresses``."""
    addresses = [each.partition("/")[0] for each in server.addresses]
    assert addresses
    return [Probe(client, server, a, port, p, **fields) for a in addresses for p in protocols]


class Round(contextlib.ExitStack):
    """The sockets and results of one attempt per probe.

    A probe has ``arrived`` once its server has seen it, and is ``connected`` once the reply has
    returned.
    """

    def __init__(self) -> None:
        super().__init__()
        self.arrived: set[Probe] = set()
        self.connected: set[Probe] = set()


class Prober(contextlib.ExitStack):
    """Both ends of the probes. The servers' sockets stay open until the prober is closed."""

    def __init__(self) -> None:
        super().__init__()
        self._selector = self.enter_context(selectors.DefaultSelector())
        self._namespaces: dict[Namespace, NetworkNamespace] = {}
        self._servers: set[tuple[object, ...]] = set()
        self._in_flight: dict[int, tuple[Round, Probe]] = {}

    def expect(
        self,
        allowed: Iterable[Probe] = (),
        refused: Iterable[Probe] = (),
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        """Wait until all ``allowed`` probes connect while none of the ``refused`` arrives."""
        self._repeat(list(allowed), list(refused), timeout_s, is_leak_fatal=False)

    def check(self, allowed: Iterable[Probe] = (), refused: Iterable[Probe] = ()) -> None:
        """Wait until all ``allowed`` probes connect, and fail if a ``refused`` one ever arrives."""
        self._repeat(list(allowed), list(refused), TIMEOUT_S, is_leak_fatal=True)

    def start(self, probes: Collection[Probe]) -> Round:
        """Send each probe once. `poll` updates the returned round until that is closed."""
        for probe in probes:
            self._listen(probe)
        with Round() as guard:
            attempt = Round()
            guard.push(attempt)
            for probe in probes:
                self._dial(probe, attempt)
            guard.pop_all()
        return attempt

    def poll(self, timeout_s: float, until: Callable[[], object] = lambda: False) -> None:
        """Serve all sockets for ``timeout_s``, or until a condition holds."""
        deadline = time.monotonic() + timeout_s
        while not until():
            remaining_s = deadline - time.monotonic()
            for key, _ in self._selector.select(max(0.0, remaining_s)):
                key.data()
            if remaining_s <= 0:
                return

    def _repeat(self, allowed, refused, timeout_s, *, is_leak_fatal) -> None:
        deadline, round_s = time.monotonic() + timeout_s, _MIN_ROUND_S
        while True:
            missing, leaked = self._try_once(allowed, refused, round_s)
            if not missing and not leaked:
                return
            problem = f"refused, but should be allowed: {missing}; the reverse: {leaked}"
            assert time.monotonic() < deadline, problem
            assert not (leaked and is_leak_fatal), problem
            if leaked:
                self.poll(_GRACE_S)
            else:
                round_s = min(2 * round_s, _MAX_ROUND_S)

    def _try_once(self, allowed, refused, round_s) -> tuple[list[Probe], list[Probe]]:
        """Return the allowed probes that did not connect, and the refused ones that arrived.

        The allowed probes follow the refused ones twice in sequence, so that a slow machine also
        gives the refused ones more time.
        """
        missing = []
        with self.start(refused) as forbidden:
            for _ in range(2):
                with self.start(allowed) as wanted:
                    count = len(set(allowed))
                    self.poll(
                        round_s,
                        lambda w=wanted, count=count: (
                            forbidden.arrived or len(w.connected) == count
                        ),
                    )
                    missing = [each for each in allowed if each not in wanted.connected]
                if missing or forbidden.arrived:
                    break
            else:
                self.poll(_GRACE_S if allowed else 2 * _MIN_ROUND_S, lambda: forbidden.arrived)
            leaked = [each for each in refused if each in forbidden.arrived]
        return [] if leaked else missing, leaked

    def _open(self, namespace: Namespace, address: str, protocol: str) -> socket.socket:
        if namespace not in self._namespaces:
            opened = NetworkNamespace(Path(f"/proc/{namespace.pid}/ns/net"))
            self._namespaces[namespace] = self.enter_context(opened)
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with self._namespaces[namespace].entered():
            opened_socket = socket.socket(family, *_KINDS[protocol])
        opened_socket.setblocking(False)
        if address.startswith("fe80:"):
            opened_socket.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"ethmesh")
        opened_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        return opened_socket

    def _listen(self, probe: Probe) -> None:
        port = 0 if probe.protocol == "sctp" else probe.port
        if (key := (probe.server, probe.address, probe.protocol, port)) in self._servers:
            return
        self._servers.add(key)
        server = self.enter_context(self._open(probe.server, probe.address, probe.protocol))
        if probe.protocol != "sctp":  # The address may still be absent. Raw IPv6 lacks the option.
            server.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        server.bind((probe.address, port))
        if probe.protocol == "tcp":
            server.listen(1024)
        serve = {"tcp": _accept, "udp": self._echo, "sctp": self._answer_init}[probe.protocol]
        self._selector.register(server, selectors.EVENT_READ, partial(_drain, serve, server))

    def _dial(self, probe: Probe, attempt: Round) -> None:
        destination, token = probe.via or (probe.address, probe.port), next(_TOKENS)
        client = attempt.enter_context(self._open(probe.client, destination[0], probe.protocol))
        port = probe.source_port or allocate_source_port(probe.client)
        self._in_flight[token] = attempt, probe
        attempt.callback(self._in_flight.pop, token)
        try:
            client.bind((probe.source, 0 if probe.protocol == "sctp" else port))
            if probe.protocol == "tcp":
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                with contextlib.suppress(BlockingIOError):
                    client.connect(destination)
            elif probe.protocol == "udp":
                client.connect(destination)
                client.send(token.to_bytes(4).ljust(probe.size_bytes, b"\0"))
            else:
                client.connect((destination[0], 0))
                client.send(_build_sctp(_SCTP_INIT, port, destination[1], 0, token))
        except OSError as error:
            if error.errno not in _NOT_SENT:
                raise
            return
        event = selectors.EVENT_WRITE if probe.protocol == "tcp" else selectors.EVENT_READ
        self._selector.register(client, event, partial(self._receive_reply, client, token))
        attempt.callback(self._unregister, client)

    def _unregister(self, client: socket.socket) -> None:
        with contextlib.suppress(KeyError):
            self._selector.unregister(client)

    def _receive_reply(self, client: socket.socket, token: int) -> None:
        attempt, probe = self._in_flight[token]
        error = client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if (
            not error
            and probe.protocol == "sctp"
            and _read_sctp(client)[0][4:8] != token.to_bytes(4)
        ):
            return  # A raw socket also receives the packets of other probes.
        self._unregister(client)
        if error in (0, errno.ECONNRESET):
            attempt.connected.add(probe)
        if error in (0, errno.ECONNRESET, errno.ECONNREFUSED):
            attempt.arrived.add(probe)

    def _record_arrival(self, token: bytes) -> None:
        if found := self._in_flight.get(int.from_bytes(token)):
            found[0].arrived.add(found[1])

    def _echo(self, server: socket.socket) -> None:
        data, sender = server.recvfrom(65536)
        self._record_arrival(data[:4])
        server.sendto(data, sender)

    def _answer_init(self, server: socket.socket) -> None:
        packet, sender = _read_sctp(server)
        if packet[12] == _SCTP_INIT:
            self._record_arrival(packet[16:20])
            source, destination, token = struct.unpack_from(">HH12xI", packet)
            server.sendto(_build_sctp(_SCTP_INIT_ACK, destination, source, token, token), sender)


def _drain(serve: Callable[[socket.socket], None], server: socket.socket) -> None:
    # A reply can also fail, for lack of a route.
    with contextlib.suppress(OSError):
        while True:
            serve(server)


def _accept(server: socket.socket) -> None:
    server.accept()[0].close()


def _read_sctp(raw: socket.socket) -> tuple[bytes, tuple[object, ...]]:
    """Return the next SCTP packet and its sender. Only IPv4 raw sockets include the IP header."""
    packet, sender = raw.recvfrom(2048)
    return packet[4 * (packet[0] & 15) :] if raw.family == socket.AF_INET else packet, sender


def _build_sctp(chunk: int, source: int, destination: int, tag: int, own_tag: int) -> bytes:
    """Build an INIT or INIT ACK (RFC 9260 section 3.3.2). Conntrack verifies its CRC32c."""
    header = struct.pack(">HHI", source, destination, tag)
    body = struct.pack(">BBHIIHHI", chunk, 0, 20, own_tag, 65535, 1, 1, 1)
    crc = 0xFFFFFFFF
    for byte in header + bytes(4) + body:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return header + struct.pack("<I", crc ^ 0xFFFFFFFF) + body
