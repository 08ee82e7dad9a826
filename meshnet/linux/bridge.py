"""The Linux bridge that connects the node's TAP device to containers' veths.

If the bridge has ports other than the node's own, or multicast subscribers on the host, it outlives
the node, together with the node's addresses, and the next start adopts it. Otherwise the host is
restored on exit.

A bridge that a node creates has the alias ``meshnet:<peer>`` (`ip -details link`), which identifies
it after the node exits. A bridge without that alias is external: the node joins it and adds only
addresses.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterable, Sequence

from meshnet.errors import TapError
from meshnet.ids import Interface, PeerName, mac_of
from meshnet.linux.addresses import given_to, remove_our_addresses
from meshnet.linux.links import (
    VETH,
    Link,
    create_bridge,
    delete_link,
    disable_link_local,
    find_link,
    generate_port_mac,
    list_links,
    set_link,
    set_multicast_router,
)
from meshnet.linux.privileges import explain_denial
from meshnet.linux.routing.multicast_groups import list_application_groups
from meshnet.linux.routing.subnet_table import list_subnet_routes

_ALIAS_PREFIX = "meshnet:"


class Bridge:
    """A Linux bridge to which the node's TAP device is attached until `close`."""

    def __init__(
        self,
        name: str,
        *,
        tap: Link,
        peer: PeerName,
        overlay_mtu: int,
        addresses: Iterable[Interface],
    ) -> None:
        """Create or find the bridge for ``addresses`` and attach ``tap``. Raises TapError."""
        self._name = name
        self._alias = build_alias(peer)
        self.addresses = tuple(addresses)
        self._index = 0
        self._closed = False
        self.added: list[Interface] = []
        """Addresses that this node added and that the bridge did not already have."""
        self.is_ours = False
        self.existing_users: Sequence[str] = ()
        """Foreign ports for which a previous node left the bridge or its addresses in place."""
        try:
            found = find_link(name)
            if found is None:
                # Off by one, because only an MTU changed after creation survives port changes.
                create_bridge(name, mac_of(peer), overlay_mtu + 1)
            self.is_ours = found is None or is_node_device(found)
            if found is not None:
                links = list_links()
                if tap.master != found.index:  # Otherwise the TAP device is a predecessor's.
                    _check_usable(found, links)
                if self.is_ours or given_to(name):
                    self.existing_users = list_foreign_ports(found, links)
            bridge = self._configure(peer, overlay_mtu) if self.is_ours else found
            assert bridge is not None, "the bridge was found or created"
            self._index = bridge.index
            remove_our_addresses(name, keep=self.addresses)  # Left by an earlier run.
            if tap.master != bridge.index:  # A TAP device from a takeover is attached already.
                self.join(tap)
        except OSError as error:
            self.close()
            reason = {
                errno.EPERM: explain_denial("NET_ADMIN"),
                errno.EOPNOTSUPP: "no kernel bridge support: modprobe bridge, or omit --bridge",
            }.get(error.errno or 0, str(error.strerror))
            raise TapError(f"cannot set up bridge {name}: {reason}") from error

    @property
    def index(self) -> int:
        """The bridge's interface index, which is stable across renames."""
        return self._index

    def close(self) -> Sequence[str]:
        """Remove the node's bridge or addresses, or return what is using them. Idempotent."""
        if self._closed:
            return ()
        self._closed = True
        with contextlib.suppress(OSError):
            links = list_links()
            bridge = next((link for link in links if link.index == self._index), None)
            if bridge is None:
                return ()
            if users := list_users(bridge, links):
                return users if self.is_ours or self.addresses else ()
            if self.is_ours:
                delete_link(bridge.index)
            else:
                remove_our_addresses(bridge.name, only=self.addresses, given=self.added)
        return ()

    def _configure(self, peer: PeerName, overlay_mtu: int) -> Link:
        """Configure the alias, MAC address and MTU of a bridge that a node created."""
        bridge = find_link(self._name)
        if bridge is None:
            raise OSError(errno.ENODEV, "another process deleted it")
        self._index = bridge.index  # From now on `close` removes it.
        set_link(bridge.index, alias=self._alias)
        # Attached containers have cached the current MAC address, even if it is another peer's.
        # Setting the address, even to the same value, flushes the bridge's neighbour entries.
        mac = None if self.existing_users or bridge.mac == mac_of(peer) else mac_of(peer)
        set_link(bridge.index, mac=mac, mtu=overlay_mtu, up=True)
        return bridge

    def join(self, tap: Link) -> None:
        """Attach the TAP device to the bridge as a port. Raises OSError."""
        # A port needs no link-local address; with the bridge's MAC it would duplicate the bridge's.
        set_link(tap.index, up=False)
        disable_link_local(tap.index)
        set_link(tap.index, mac=generate_port_mac(is_tap=True))
        set_link(tap.index, master=self._index, alias=self._alias)
        # An external bridge may snoop, but only the node knows which groups other hosts need.
        set_multicast_router(tap.index)
        set_link(tap.index, up=True)


def build_alias(peer: PeerName) -> str:
    """Return the interface alias that marks the devices created by this peer's node."""
    return _ALIAS_PREFIX + str(peer)


def find_owner(link: Link) -> PeerName | None:
    """Return the peer whose node created the device, according to its alias, or None."""
    prefix, _, peer = link.alias.partition(_ALIAS_PREFIX)
    with contextlib.suppress(ValueError):
        return PeerName.parse(peer) if not prefix else None
    return None


def is_node_device(link: Link) -> bool:
    return link.alias.startswith(_ALIAS_PREFIX)


def list_foreign_ports(bridge: Link, links: Iterable[Link]) -> list[str]:
    """Return the names of the bridge's ports that no node created, usually containers' veths."""
    return [link.name for link in links if link.master == bridge.index and find_owner(link) is None]


def list_users(device: Link, links: Iterable[Link]) -> list[str]:
    """Return the ports, multicast groups and subnet routes for which a bridge outlives its node.

    A socket loses its memberships with their device, and its program is not notified. Raises
    OSError.
    """
    is_deletable = device.kind == "bridge" and is_node_device(device)
    groups = list_application_groups(device.index) if is_deletable else ()
    prefixes = dict.fromkeys(each.network for each in list_subnet_routes(device.name))
    return [*list_foreign_ports(device, links), *map(str, (*groups, *prefixes))]


def find_node_tap(bridge: Link, links: Iterable[Link]) -> Link | None:
    """Return the TAP device of a running node on the bridge; a TAP vanishes with its node."""
    for port in links:
        if port.master == bridge.index and port.kind == "tun" and find_owner(port) is not None:
            return port
    return None


def _check_usable(found: Link, links: Iterable[Link]) -> None:
    if found.kind != "bridge":
        raise TapError(f"{found.name} is not a bridge: choose another name with --bridge")
    if port := find_node_tap(found, links):  # Two nodes on one bridge form a loop.
        raise TapError(
            f"bridge {found.name} is used by another running node (TAP device {port.name}): "
            "stop that node, or choose another name with --bridge"
        )


def has_dormant_ports(bridge: str) -> bool:
    """Return True if a container's port on ``bridge`` is dormant, as a policy may have left it."""
    links = list_links() if bridge else []
    indexes = [link.index for link in links if link.name == bridge]
    return any(link.is_dormant and link.kind == VETH and link.master in indexes for link in links)
