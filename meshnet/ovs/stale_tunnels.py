"""Removes the fast path state that a peer has left in the kernel, whichever driver it used."""

from __future__ import annotations

import contextlib

from meshnet.errors import FastPathError
from meshnet.ids import PeerName
from meshnet.linux.fastpath.stale_tunnels import remove_vxlan_tunnels
from meshnet.ovs import get_default_rundir, has_switch
lazy from meshnet.ovs.odp import remove_stale_datapaths
lazy from meshnet.ovs.switch import remove_stale_bridges


def remove_tunnels(peer: PeerName, *, tap: str = "") -> list[str]:
    """Do as `remove_vxlan_tunnels`, and remove Open vSwitch's datapaths and bridges too."""

    def remove_switches(has_devices: bool) -> list[str]:
        removed: list[str] = []
        if has_devices:
            removed += remove_stale_datapaths(peer)
        if has_switch(get_default_rundir()):
            # A switch restarted since then has recreated the bridge's device without its alias.
            with contextlib.suppress(FastPathError):
                removed += remove_stale_bridges(peer)
        return removed

    return remove_vxlan_tunnels(peer, tap=tap, remove_switches=remove_switches)
