"""Reads the host's policy routing rules, and maintains those that select the node's tables."""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import socket
import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from meshnet.ids import Address, Network
from meshnet.linux.netlink import (
    Flags,
    exchange,
    pack_attr,
    pack_u32,
    parse_attrs,
    parse_str,
    parse_u32,
)
from meshnet.linux.routing.routes import LOCAL, MAIN, PROTO_MESHNET
from meshnet.values import Value

# linux/rtnetlink.h, linux/fib_rules.h
_RTM_NEWRULE = 32
_RTM_DELRULE = 33
_RTM_GETRULE = 34
_FRA_DST = 1
_FRA_SRC = 2
_FRA_IIFNAME = 3
_FRA_GOTO = 4
_FRA_PRIORITY = 6
_FRA_FWMARK = 10
_FRA_TABLE = 15
_FRA_FWMASK = 16
_FRA_OIFNAME = 17
_FRA_L3MDEV = 19
_FRA_PROTOCOL = 21
_FR_ACT_TO_TBL = 1
_FR_ACT_GOTO = 2
_REJECT_ACTIONS = {6: "blackhole", 7: "unreachable", 8: "prohibit"}
_FIB_RULE_INVERT = 0x2

# family, destination prefix length, source prefix length, TOS, table, two reserved, action, flags
_RULE = struct.Struct("=BBBBBBBBI")

MARK = 0x6D
"""The node's fwmark, chosen to avoid the bits of Kubernetes, CNI plugins, Docker and Tailscale."""
UNANSWERED_MARK = 0x10
"""The fwmark of the packets that no `Skip` applies to."""
TABLE = 6783
"""The bypass table, numbered after the default port: `ip route show table 6783`."""
OVERLAY_TABLE = 6784
"""The table that keeps the overlay's routes ahead of a VPN's table."""
PIN_TABLE = 6785
"""The table that holds the next hops of pinned addresses."""
SUBNET_TABLE = 6786
"""The table of subnet routes, which the node's own packets skip."""
NODE_TABLES = (TABLE, OVERLAY_TABLE, PIN_TABLE, SUBNET_TABLE)
# The priority of Linux's rule for the main table.
MAIN_PRIORITY = 32766
FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}


def set_fwmark(sock: socket.socket) -> None:
    """Set the node's fwmark on a socket, for its packets and route lookups."""
    with contextlib.suppress(PermissionError):  # Without this privilege, no rule exists either.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, MARK)


class Skip(NamedTuple):
    """The node's rule by which the packets from ``source`` continue at the priority ``target``."""

    priority: int
    source: Address
    target: int


class Rule(Value):
    """A policy routing rule, which looks up ``table`` or else has the action ``reject``.

    ``is_ours`` marks the underlay bypass rule. ``is_first`` marks local and VRF rules, which
    precede the node's. ``destination`` is the rule's ``to`` selector, unless the rule is inverted.
    ``skips_host`` is True if its selectors exclude an unmarked packet from an unbound socket.
    """

    priority: int
    is_ours: bool
    is_first: bool
    table: int = 0
    reject: str = ""
    destination: Network | None = None
    skips_host: bool = False
    skip: Skip | None = None

    @property
    def is_foreign(self) -> bool:
        """True if another program's rule can decide a packet's route ahead of the main table."""
        is_decisive = bool(self.reject) or self.table not in (0, MAIN, *NODE_TABLES)
        return is_decisive and not self.is_first and self.priority < MAIN_PRIORITY


def list_rules(family: int) -> list[Rule]:
    """Return the policy routing rules of an address family, in order. Raises OSError."""
    try:
        bodies = exchange(_RTM_GETRULE, Flags.DUMP, _RULE.pack(family, *[0] * 8))
    except OSError as error:
        if error.errno in (errno.EAFNOSUPPORT, errno.EOPNOTSUPP):
            return []  # The kernel has no policy routing for this family.
        raise
    return [_parse_rule(body) for body in bodies]


@lru_cache(maxsize=64)  # Each poll dumps the same rules several times.
def _parse_rule(body: bytes) -> Rule:
    _, prefix, source_prefix, _, table, _, _, action, flags = _RULE.unpack_from(body)
    values = dict(parse_attrs(body[_RULE.size :]))
    table = parse_u32(values.get(_FRA_TABLE, b"")) or table
    is_ours = table == TABLE and parse_u32(values.get(_FRA_FWMARK, b"")) == MARK
    is_first = table == LOCAL or any(values.get(_FRA_L3MDEV, b""))
    is_inverted = bool(flags & _FIB_RULE_INVERT)
    packed = None if is_inverted else values.get(_FRA_DST)
    is_selective = (
        source_prefix > 0
        or parse_u32(values.get(_FRA_FWMARK, b"")) > 0
        or parse_str(values.get(_FRA_IIFNAME, b"lo")) != "lo"
        or _FRA_OIFNAME in values
    )
    priority, skip = parse_u32(values.get(_FRA_PRIORITY, b"")), None
    if action == _FR_ACT_GOTO and values.get(_FRA_PROTOCOL) == bytes((PROTO_MESHNET,)):
        skip = Skip(priority, ipaddress.ip_address(values[_FRA_SRC]), parse_u32(values[_FRA_GOTO]))
    return Rule(
        priority,
        is_ours,
        is_first,
        table if action == _FR_ACT_TO_TBL else 0,
        _REJECT_ACTIONS.get(action, ""),
        ipaddress.ip_network((packed, prefix), strict=False) if packed else None,
        is_selective and not is_inverted,
        skip,
    )


def choose_rule_priority(found: Sequence[Rule]) -> int:
    """Return a priority for the node's rule ahead of any rule that could select the overlay.

    A rule added without a priority is inserted first, so the node's rule may have to move.
    """
    others = [rule.priority for rule in found if not (rule.is_ours or rule.is_first)]
    first = min(others, default=MAIN_PRIORITY)
    ours = [rule.priority for rule in found if rule.is_ours and rule.priority < first]
    return max(ours) if ours else max(0, first - 1)


def reconcile_rule(family: int, *, wanted: bool) -> None:
    """Keep one underlay bypass policy rule in place, or none if unwanted. Raises OSError."""
    found = list_rules(family)
    place_rule(family, TABLE, choose_rule_priority(found) if wanted else None, found)


def place_rule(family: int, table: int, priority: int | None, found: Sequence[Rule]) -> None:
    """Leave one rule for a node's ``table`` at ``priority``, or none. Raises OSError.

    ``found`` lists the family's current rules.
    """
    ours = [r.priority for r in found if r.table == table and (r.is_ours or table != TABLE)]
    # Another node on this host may react to the same notification first.
    if priority in ours:
        ours.remove(priority)
    elif priority is not None:
        with contextlib.suppress(FileExistsError):
            exchange(_RTM_NEWRULE, Flags.CREATE_EXCL, _pack_rule(family, table, priority))
    for stale in ours:
        with contextlib.suppress(FileNotFoundError):
            exchange(_RTM_DELRULE, Flags.ACK, _pack_rule(family, table, stale))


def add_skip(skip: Skip) -> None:
    """Add a rule, also beside one that differs only in its target. Raises OSError."""
    exchange(_RTM_NEWRULE, Flags.CREATE, _pack_skip(skip))


def delete_skip(skip: Skip) -> None:
    """Delete the oldest rule with the priority and the source of ``skip``. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        exchange(_RTM_DELRULE, Flags.ACK, _pack_skip(skip))


def _pack_skip(skip: Skip) -> bytes:
    family, length = FAMILIES[skip.source.version], skip.source.max_prefixlen
    return (
        _RULE.pack(family, 0, length, 0, 0, 0, 0, _FR_ACT_GOTO, 0)
        + pack_attr(_FRA_PRIORITY, pack_u32(skip.priority))
        + pack_attr(_FRA_SRC, skip.source.packed)
        + pack_attr(_FRA_FWMARK, pack_u32(0))
        + pack_attr(_FRA_FWMASK, pack_u32(UNANSWERED_MARK))
        + pack_attr(_FRA_GOTO, pack_u32(skip.target))
        + pack_attr(_FRA_PROTOCOL, bytes((PROTO_MESHNET,)))
    )


def _pack_rule(family: int, table: int, priority: int) -> bytes:
    mark = pack_attr(_FRA_FWMARK, pack_u32(MARK)) + pack_attr(_FRA_FWMASK, pack_u32(0xFFFFFFFF))
    flags = _FIB_RULE_INVERT if table == SUBNET_TABLE else 0
    return (
        _RULE.pack(family, 0, 0, 0, 0, 0, 0, _FR_ACT_TO_TBL, flags)
        + pack_attr(_FRA_PRIORITY, pack_u32(priority))
        + (mark if table in (TABLE, SUBNET_TABLE) else b"")
        + pack_attr(_FRA_TABLE, pack_u32(table))
        + pack_attr(_FRA_PROTOCOL, bytes((PROTO_MESHNET,)))
    )
