"""The DNS server's sockets. The node holds them, so that queries queue while the server starts."""

from __future__ import annotations

import contextlib
import errno
import socket
from collections.abc import Collection, Iterator

from meshnet.features.dns import BindAddress, socket_store
from meshnet.ids import Address
from meshnet.linux.sock_diag import describe_listener
from meshnet.troubles import Trouble

# Room for a thousand queries, as when all containers of a host start simultaneously.
_RECEIVE_BUFFER_BYTES = 1024 * 1024
_LISTEN_BACKLOG = 512
# linux/in.h. The option applies to IPv6 sockets too.
_IP_FREEBIND = 15


class Sockets:
    """The DNS server's listening sockets: both UDP and TCP for each address, or neither."""

    def __init__(self) -> None:
        self.open: dict[BindAddress, list[socket.socket]] = {}
        self._troubles: dict[BindAddress, tuple[str, Trouble]] = {}
        self._errors: dict[BindAddress, int | None] = {}

    def bind_missing(
        self, desired: Collection[BindAddress], overlay: Collection[Address]
    ) -> dict[BindAddress, list[socket.socket]]:
        """Bind missing DNS listen addresses; return the new socket set. Slow if a port is busy.

        The ``overlay`` addresses are bound even while they are tentative, as each change of the
        socket set restarts the server.
        """
        found, errors, troubles = {}, {}, {}
        for address in desired:
            try:
                found[address] = self.open.get(address) or _listen(
                    address, is_free=address.address in overlay
                )
            except OSError as error:
                errors[address] = error.errno
                is_known = address in self._errors and self._errors[address] == error.errno
                troubles[address] = (
                    self._troubles[address] if is_known else _build_trouble(address, error)
                )
        self._errors, self._troubles = errors, troubles
        return found

    def replace(self, sockets: dict[BindAddress, list[socket.socket]]) -> None:
        """Make ``sockets`` the DNS server's listening sockets, and close all others."""
        for address in self.open.keys() - sockets.keys():
            socket_store.unstore_sockets(address.store_key)
            for each in self.open[address]:
                each.close()
        self.open = sockets

    def close(self) -> None:
        """Close this process's copies of the sockets. systemd keeps its own during a restart."""
        while self.open:
            for each in self.open.popitem()[1]:
                each.close()

    def troubles(self) -> Iterator[Trouble]:
        """Return one health warning for each distinct cause of a DNS socket bind failure."""
        return iter(dict(reversed(self._troubles.values())).values())


def _listen(address: BindAddress, *, is_free: bool) -> list[socket.socket]:
    if inherited := socket_store.take_inherited_sockets(address.store_key):
        return inherited
    family = socket.AF_INET if address.address.version == 4 else socket.AF_INET6
    with contextlib.ExitStack() as stack:
        udp = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
        udp.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, is_free)
        udp.bind((str(address.address), address.port))
        tcp = stack.enter_context(socket.socket(family, socket.SOCK_STREAM))
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        tcp.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, is_free)
        tcp.bind((str(address.address), address.port))
        tcp.listen(_LISTEN_BACKLOG)
        stack.pop_all()
    socket_store.store_sockets(address.store_key, [udp, tcp])
    return [udp, tcp]


def _build_trouble(address: BindAddress, error: OSError) -> tuple[str, Trouble]:
    """Return the cause of a failure to bind a DNS socket, and the trouble that reports it."""
    reason, advice = str(error.strerror), "Set --dns-listen to one of this host's addresses."
    if error.errno == errno.EADDRINUSE:
        reason = f"port {address.port} is in use by {describe_listener(*address)}"
        advice = "Restrict that program to its own addresses, or use --dns-listen or --no-dns."
    elif error.errno == errno.EACCES:
        reason = f"no permission to bind port {address.port}"
        advice = "Grant the node CAP_NET_BIND_SERVICE, as the unit from `meshnet install` does."
    text = f"cannot serve DNS on {address}: {reason}"
    return reason, Trouble("dns-not-listening", text, str(address), advice)
