"""Attaches a TAP device to a Linux bridge, which containers and a fast path need."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from meshnet.errors import TapError
from meshnet.ids import Interface, PeerName
from meshnet.linux.addresses import add_address
from meshnet.linux.bridge import Bridge
from meshnet.linux.links import disable_accept_ra, find_link
from meshnet.ports import FramePort


@contextlib.contextmanager
def open_bridge(name: str, tap: FramePort, peer: PeerName, *addresses: Interface) -> Iterator[None]:
    """Make ``tap`` a port of the bridge ``name``, which has ``addresses`` for the ``with`` block.

    A missing bridge is created with the TAP device's MTU and a MAC address derived from ``peer``.
    On exit, such a bridge is deleted, and any other bridge loses ``addresses``, unless ports that
    meshnet did not create are attached. Addresses that meshnet added earlier are replaced.
    Enter this block before that of the mesh. Raises TapError.
    """
    link = find_link(tap.name)
    if link is None:
        raise TapError(f"cannot attach {tap.name} to {name}: no such device; pass an open Tap")
    bridge = Bridge(name, tap=link, peer=peer, overlay_mtu=link.mtu, addresses=addresses)
    with contextlib.closing(bridge):
        if bridge.is_ours:
            # Otherwise any overlay host could become the default router (CVE-2020-11091).
            disable_accept_ra(name)
        for address in addresses:
            if add_address(name, address):
                bridge.added.append(address)
        yield
