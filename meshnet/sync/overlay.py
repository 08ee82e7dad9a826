"""The blocking counterpart of `meshnet.join`."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from socket import AF_INET, AF_UNSPEC, SOCK_STREAM, getdefaulttimeout
from socket import socket as Socket  # noqa: N812  # `Overlay.socket` shadows the module.

from meshnet.aio.config import MeshConfig
from meshnet.features.programs import overlay
from meshnet.features.programs.calls import Identity
from meshnet.ids import Address
from meshnet.sync.portal import Portal


class Overlay(Portal[overlay.Overlay]):
    """A program's blocking access to the overlay, which `join` returns; see `meshnet.Overlay`."""

    @property
    def name(self) -> str:
        """The program's DNS name, without the domain."""
        return self._inner.name

    @property
    def addresses(self) -> tuple[Address, ...]:
        """The program's address from IPAM, followed by the paired IPv6 address, if any."""
        return self._inner.addresses

    def socket(self, family: int = AF_INET, type: int = SOCK_STREAM, proto: int = 0) -> Socket:  # noqa: A002
        """Return a new kernel socket on the overlay. Pass it IP addresses, and not names."""
        return self._inner.socket(family, type, proto)

    def listen(self, port: int) -> Socket:
        """Return a TCP socket that listens on ``port`` at all `addresses`. Raises OSError."""
        return self._inner.listen(port)

    def resolve(self, host: str, family: int = AF_UNSPEC) -> list[Address]:
        """Return the addresses of a mesh name or an IP literal. Raises `socket.gaierror`."""
        return self.call(lambda net: net.resolve(host, family))

    def identify(self, address: Address | str) -> Identity | None:
        """Return the name and the labels of the endpoint at an IP address, or None."""
        identity: Identity | None = self.call(lambda net: net.identify(address))
        return identity

    def connect(
        self,
        host: str,
        port: int,
        *,
        family: int = AF_UNSPEC,
        type: int = SOCK_STREAM,  # noqa: A002
        timeout_s: float | None = None,
    ) -> Socket:
        """Return a blocking socket that is connected to ``host``. Raises OSError.

        As in `socket.create_connection`, the timeout also applies to the socket's later operations.
        """
        timeout_s = getdefaulttimeout() if timeout_s is None else timeout_s
        sock: Socket = self.call(
            lambda net: net.connect(host, port, family=family, type=type), timeout_s=timeout_s
        )
        sock.settimeout(timeout_s)
        return sock

    def wait_failed(self) -> None:
        """Block until the program loses the overlay or closes it, and then raise MeshError."""
        self.call(lambda _: asyncio.Event().wait())


def join(
    config: MeshConfig,
    *,
    labels: Mapping[str, str] | None = None,
    subnet: str | None = None,
    accept_routes: Sequence[str] = (),
) -> Overlay:
    """Make this program a host on the overlay until the result is closed; see `meshnet.join`.

        with meshnet.sync.join(config) as net, net.connect("db", 5432) as sock:
            sock.sendall(request)

    Raises MeshError if the program cannot join. If the program later loses the overlay, its calls
    and the end of the block raise MeshError.
    """
    return Overlay(overlay.join(config, labels=labels, subnet=subnet, accept_routes=accept_routes))
