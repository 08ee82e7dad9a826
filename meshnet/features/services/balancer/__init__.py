"""Balances connections to services in the kernel of the client's host.

`compiler` turns the directory into the elements of one nftables table, whose chains `rules`
defines. `balancer.Balancer` writes that table, and `flow_cleaner` deletes the conntrack entries
that contradict it. `host` provides what the table needs from the rest of the host.
"""

from __future__ import annotations

import contextlib

lazy from meshnet.linux.firewall.host_firewall import list_own_kinds
lazy from meshnet.linux.firewall.tables import SERVICES


def has_tables(interface: str) -> bool:
    """Return True if the kernel has the balancer's table for ``interface``."""
    if not interface:
        return False
    with contextlib.suppress(OSError):  # Without nftables, there is none.
        return SERVICES in list_own_kinds(interface)
    return False
