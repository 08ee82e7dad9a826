"""Reads what an earlier run of the node has left in the balancer's table."""

from __future__ import annotations

import contextlib
from typing import NamedTuple

from meshnet.features.services.balancer import rules
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.service_rules import HAIRPIN_SET, get_hairpin_table_id


class Inheritance(NamedTuple):
    """An earlier run's state. ``backends`` holds the packed addresses by frontend key."""

    vips: frozenset[bytes]
    backends: dict[bytes, set[bytes]]
    hairpin_ports: frozenset[str]
    has_published_ports: bool
    remote_published: frozenset[bytes]


def read_inheritance(interface: str) -> Inheritance:
    """Read the balancer's state from the kernel. A missing or unreadable set counts as empty."""
    table = rules.get_table_id(interface)
    backends: dict[bytes, set[bytes]] = {}
    taken = _read(table, "taken")
    for name in rules.BACKEND_MAPS:
        for key, data in _read(table, name).items():
            if (frontend := key[: -rules.SLOT.size]) not in taken:
                backends.setdefault(frontend, set()).add(data[: -rules.TARGET_PORT.size])
    pairs = _read(get_hairpin_table_id(interface), HAIRPIN_SET)
    return Inheritance(
        frozenset((*_read(table, "vips4"), *_read(table, "vips6"))),
        backends,
        frozenset(pair.partition(b"\0")[0].decode() for pair in pairs),
        bool(_read(table, "published_backends")),
        frozenset(_read(table, "remote_published")),
    )


def _read(table: TableId, name: str) -> dict[bytes, bytes]:
    with contextlib.suppress(OSError):
        return nftables.read_elements(table, name)
    return {}
