"""Reads from the kernel what the port guards enforce, and when they last dropped a frame."""

from __future__ import annotations

import contextlib

from meshnet.features.policy.engine import guards, rules
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.tables import POLICY, build_table_id, pack_ifname


def read_guard(interface: str, port: str) -> tuple[bytes, float | None]:
    """Return the MAC address to which a bridge port is bound, and the age of its last drop.

    The address is empty if the port has no strict guard. Raises OSError.
    """
    table, name = build_table_id("bridge", POLICY, interface), pack_ifname(port)
    if nftables.lacks_nftables() or table not in nftables.list_tables():
        return b"", None
    bound = (key for key in nftables.read_elements(table, "macs") if key.startswith(name))
    mac = next(bound, b"")[len(name) : len(name) + 6]
    return mac, read_drop_ages(interface).get(name)


def read_drop_ages(interface: str) -> dict[bytes, float]:
    """Return the seconds since each guard's last drop, by packed port name. Raises OSError."""
    table = build_table_id("bridge", POLICY, interface)
    drops = nftables.read_element_counters(table, guards.FORGED)
    return {name: rules.LOG_TIMEOUT_S - lifetime_s for name, (_, lifetime_s) in drops.items()}


def has_default_guards(interface: str) -> bool:
    """Return True if the kernel's table of the port guards is that of the default guards."""
    table = build_table_id("bridge", POLICY, interface)
    with contextlib.suppress(OSError):  # The kernel has no nftables.
        return bool(nftables.read_rules(table, guards.DEFAULT_CHAIN))
    return False
