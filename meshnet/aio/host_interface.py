"""The part of `Mesh` through which a node exchanges its host's addresses with the engine."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from meshnet.aio import clock
from meshnet.aio.loop_check import Loop
from meshnet.errors import LocalProtocolError
from meshnet.ids import Address, Endpoint, PeerName
from meshnet.ports import FramePort

if TYPE_CHECKING:
    from meshnet.aio.driver.driver import Driver
    from meshnet.core.engine.engine import Engine
    from meshnet.core.multicast.snooper import MembershipSource
    from meshnet.core.switch.arp_proxy import Neighbours
    from meshnet.report import MulticastReport

NOT_STARTED = "the mesh is not running; use `async with Mesh(...)`"


class HostInterface:
    """The base class of `Mesh`: the host's device and its underlay, overlay and group addresses."""

    def __init__(self, port: FramePort | None) -> None:
        self._port = port
        self._engine: Engine | None = None
        self._driver: Driver | None = None
        self._loop: Loop | None = None
        self.overlay_hosts: Collection[str] = ()
        """This host's overlay addresses on devices other than the TAP; underlay traffic is never
        sent from them. Changes take effect at the next `set_own_addresses`."""
        self._interface = ""
        self._own_addresses: tuple[Address, ...] = ()

    @property
    def port(self) -> FramePort | None:
        """The device, such as a TAP, whose Ethernet frames this peer forwards, or None."""
        return self._port

    @property
    def interface(self) -> str:
        """The TAP device or bridge that holds the host's overlay addresses; empty if unknown."""
        return self._interface

    def set_advertised(self, endpoints: tuple[Endpoint, ...]) -> None:
        """Replace the underlay addresses that this peer advertises to other peers."""
        self._running_engine.set_endpoints(endpoints)
        self._drain()

    @property
    def underlay_hosts(self) -> set[str]:
        """The underlay hosts to which this peer currently sends link traffic or datagrams."""
        return self._running_engine.views.underlay_hosts()

    @property
    def advertised(self) -> tuple[Endpoint, ...]:
        """The underlay addresses that this peer advertises."""
        return self._running_engine.own_state.endpoints

    def path_changed(self, *, vanished: Collection[str] = ()) -> None:
        """Signal a change of the host's addresses or routes, so that peers learn of it promptly.

        ``vanished`` lists addresses that the host has lost. Connections from them are aborted,
        because the kernel would not yet have noticed that they are dead.
        """
        _ = self._running_engine
        assert self._driver is not None, "a running mesh has a driver"
        self._driver.path_changed(vanished)

    def set_own_addresses(
        self, mac: bytes, addresses: Iterable[Address], *, router: bool = False, interface: str = ""
    ) -> None:
        """Set the host's overlay addresses, all at ``mac``, and announce them to its neighbours.

        ``interface`` names their device, for the report. Set ``router`` if the host forwards IPv6.
        A trouble is reported if another host claims one of the addresses.
        """
        own = tuple(addresses)
        self._running_engine.set_own_addresses(mac, own, router=router, now=clock.now())
        self._interface, self._own_addresses = interface, own
        if self._driver is not None:
            # A bridge that includes the host's NIC may also hold underlay addresses.
            is_tap = self._port is not None and interface == self._port.name
            tap_addresses = map(str, own) if is_tap else ()
            self._driver.overlay_addresses = frozenset((*tap_addresses, *self.overlay_hosts))
        self._drain()

    def set_neighbours(self, neighbours: Neighbours) -> None:
        """Replace the ARP/ND proxy table, which maps remote IP addresses to MAC addresses.

        Local requests for these addresses are answered by this peer instead of being flooded. List
        only reachable hosts. For a large table, pass a function that returns the MAC address or
        None; it runs on the data path, so it must be fast and must not raise. Raises ConfigError
        for an invalid MAC address.
        """
        self._running_engine.set_neighbours(neighbours)

    def multicast_groups(self) -> MulticastReport:
        """Return the mesh's multicast groups with their subscribers, and its multicast routers."""
        return self._running_engine.reports.multicast_groups()

    def set_multicast_memberships(self, read: MembershipSource) -> None:
        """Call ``read`` at each IGMP and MLD query for local MACs' groups. It must not raise."""
        if (snooper := self._running_engine.data_path.forwarder.multicast.snooper) is not None:
            snooper.set_source(read, clock.now())
            self._drain()

    def local_addresses(self) -> dict[Address, bytes]:
        """Return the IP-to-MAC bindings learned from local ARP/ND traffic, even stale ones."""
        return self._running_engine.views.local_addresses()

    def list_local_claims(self, within_s: float) -> list[tuple[Address, bytes]]:
        """Return (IP address, source MAC address) of recent local ARP and ND broadcasts."""
        return self._running_engine.views.list_local_claims(clock.now() - within_s)

    def addresses_of_hosts(self) -> dict[PeerName, list[str]]:
        """Return the last known overlay addresses of each peer's host, including this one."""
        return self._running_engine.views.host_addresses()

    def is_used_elsewhere(self, address: Address) -> bool:
        """Return True if the IP ``address`` was last seen behind another peer, at any time."""
        return self._running_engine.views.is_used_elsewhere(address)

    @property
    def _running_engine(self) -> Engine:
        if self._engine is None:
            raise LocalProtocolError(NOT_STARTED)
        return self._engine

    def _drain(self) -> None:
        if self._driver is not None:
            self._driver.drain()
