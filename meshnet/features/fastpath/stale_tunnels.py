"""Removes the fast path state that a node has left in the kernel, whichever driver it used."""

from __future__ import annotations

import contextlib

from meshnet.errors import FastPathError
from meshnet.ids import PeerName
from meshnet.linux import bridge
from meshnet.linux.fastpath import ipsec
from meshnet.linux.links import list_links, set_link
from meshnet.ovs import get_default_rundir, has_switch


def remove_tunnels(peer: PeerName, *, tap: str = "") -> list[str]:
    """Remove a stopped node's still forwarding tunnels; return their names. Raises OSError.

    ``tap`` names the TAP device of a running successor, which stays on its bridge.
    """
    removed: list[str] = []
    alias = bridge.build_alias(peer)
    links = list_links()
    bridges = {link.index for link in links if link.kind == "bridge"}
    stale = [link for link in links if link.alias == alias and link.kind != "bridge"]
    stale = [link for link in stale if link.name != tap]
    for link in stale:
        if link.master in bridges:
            # Detach first, because the daemon that owns the device may not be running.
            set_link(link.index, master=0)
    ipsec.remove_keys(peer)
    if stale:
        from meshnet.linux.fastpath import fwmark, icmp_filter, vxlan
        from meshnet.ovs import odp

        removed = odp.remove_stale_datapaths(peer) + vxlan.remove_stale_devices(peer)
        fwmark.remove_mark_rules(peer)
        icmp_filter.remove_icmp_filter(peer)
    if has_switch(get_default_rundir()):
        # A switch restarted since then has recreated the bridge's device without its alias.
        from meshnet.ovs import switch

        with contextlib.suppress(FastPathError):
            removed += switch.remove_stale_bridges(peer)
    ipsec.remove_policies(peer)  # Last, so that nothing is sent in plaintext meanwhile.
    return removed
