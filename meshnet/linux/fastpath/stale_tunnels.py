"""Removes the VXLAN devices, IPsec state and rules that a peer's fast path left in the kernel."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from meshnet.errors import FastPathError
from meshnet.ids import PeerName
from meshnet.linux import bridge
from meshnet.linux.fastpath import ipsec
from meshnet.linux.firewall import nftables
from meshnet.linux.links import list_links, set_link


def remove_vxlan_tunnels(
    peer: PeerName, *, tap: str = "", remove_switches: Callable[[bool], list[str]] = lambda _: []
) -> list[str]:
    """Remove a stopped peer's still forwarding tunnels; return their names. Raises OSError.

    ``tap`` names the TAP device of a running successor, which stays on its bridge.
    ``remove_switches`` removes what feeds the tunnels; its argument says whether devices remain.
    """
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
    removed = remove_switches(bool(stale))
    if stale:
        from meshnet.linux.fastpath import fwmark, vxlan

        removed += vxlan.remove_stale_devices(peer)
        fwmark.remove_mark_rules(peer)
    remove_leak_filter(peer)  # It remains even if another program has deleted the devices.
    ipsec.remove_policies(peer)  # Last, so that nothing is sent in plaintext meanwhile.
    return removed


def list_leak_filter_tables(peer: PeerName) -> list[nftables.TableId]:
    """Return the tables that a node's leak filter uses."""
    # After a rollback, release 0.5 replaces and removes only the tables of this name.
    name = f"{nftables.get_table_name(peer)}-icmp"
    return [nftables.TableId(family, name) for family in ("ip", "ip6")]


def remove_leak_filter(peer: PeerName) -> None:
    """Remove the leak filter of this peer's node, if it exists."""
    with contextlib.suppress(FastPathError, OSError):
        if tables := set(list_leak_filter_tables(peer)).intersection(nftables.list_tables()):
            from meshnet.linux.firewall.tables import build_removal_script

            nftables.load(build_removal_script(tables))
