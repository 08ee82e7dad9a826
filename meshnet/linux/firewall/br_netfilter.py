"""Loads the kernel module br_netfilter, and enables it for one bridge while features need it.

The module passes bridged packets through conntrack and the IP hooks. Without it, a reply that is
bridged to a container bypasses the reversal of DNAT, and bridged traffic bypasses the policy. The
sysctls ``bridge-nf-call-*`` apply to all bridges, so the node uses its own bridge's options.

An nftables set records which options the node has enabled. A later run or `meshnet reset` can thus
disable those, and leave the administrator's alone.
"""

from __future__ import annotations

import contextlib
import logging
import re
import socket
import time
from collections.abc import Collection
from pathlib import Path

from meshnet.errors import TapError, reason_of
from meshnet.linux.commands import run_program
from meshnet.linux.firewall import bridge_sysctls, inspection, nftables
from meshnet.linux.firewall.isolation_rules import ISOLATION
from meshnet.linux.firewall.tables import Set, Table, build_table_id
from meshnet.linux.links import Link, find_link, set_bridge_netfilter

_MODULE = "br_netfilter"
_SYSCTL = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")
# A failure of modprobe is rarely transient, and the firewall is applied every few seconds.
_LOAD_INTERVAL_S = 30.0
_RECORD = "br_netfilter_versions"

_log = logging.getLogger("meshnet")


class BridgeNetfilter:
    """Keeps br_netfilter in force on a bridge. Its methods block.

    The caller runs `prepare`, writes the tables of `build_record`, and then runs `enable`.
    """

    def __init__(self) -> None:
        self.has_module: bool | None = None
        """Whether `prepare` has found the module loaded; None if the module is not needed."""
        self._needed: frozenset[int] = frozenset()
        self._owned: frozenset[int] = frozenset()
        """The IP versions whose option the node has enabled, or is about to enable."""
        self._load_at = 0.0
        self._load_error = ""

    def adopt(self, interface: str) -> None:
        """Take over the options that an earlier run has enabled on ``interface``."""
        self._owned = _read_record(interface)

    def prepare(self, bridge: Link, versions: Collection[int], *, is_kubernetes: bool) -> None:
        """Load the module for the needed IP ``versions``, and disable others. Raises OSError."""
        self._needed = frozenset(versions if bridge.kind == "bridge" else ())
        if unneeded := (self._owned - self._needed) & bridge.filtered_versions:
            set_bridge_netfilter(bridge.index, unneeded, is_enabled=False)
        self._owned = self._needed - (bridge.filtered_versions - self._owned)
        self.has_module = None
        if self._needed or is_kubernetes:
            self.has_module = is_loaded() or self._load(is_kubernetes=is_kubernetes)

    def build_record(self, interface: str) -> list[Table]:
        """Build the part of the isolation table that lists the options enabled by the node."""
        elements = {bytes((version,)): b"" for version in self._owned}
        record = Set(_RECORD, ("inet_proto",), elements)
        return [Table(build_table_id("ip", ISOLATION, interface), "", (record,))] * bool(elements)

    def is_diverting(self, version: int) -> bool:
        """Return True if only the node's option sends bridged packets through the IP hooks."""
        return version in self._owned and not inspection.are_all_bridges_filtered(version)

    def enable(self, bridge: Link) -> str:
        """Enable the needed options; return why br_netfilter is not in force, or ""."""
        try:
            # With the options set, the module takes effect the moment that it is loaded.
            if missing := self._needed - bridge.filtered_versions:
                set_bridge_netfilter(bridge.index, missing, is_enabled=True)
        except OSError as error:
            return f"br_netfilter cannot be enabled on {bridge.name}: {error.strerror}"
        if self.has_module is False:
            return f"the kernel module br_netfilter is not loaded{self._load_error}"
        return ""

    def release(self, interface: str) -> None:
        """Disable the options that the node has enabled on ``interface``. Raises OSError."""
        _disable(interface, self._owned)
        self._owned = frozenset()

    def _load(self, *, is_kubernetes: bool) -> bool:
        if time.monotonic() < self._load_at:
            return False
        self._load_error = load_module(is_kubernetes=is_kubernetes)
        if not (has_module := is_loaded()):
            self._load_at = time.monotonic() + _LOAD_INTERVAL_S
        return has_module


def is_loaded() -> bool:
    """Return True if br_netfilter is loaded, or built into the kernel."""
    return _SYSCTL.exists()


def is_loadable() -> bool:
    """Return True if modprobe would load the module. Loading it would affect all bridges."""
    with contextlib.suppress(TapError, OSError):
        steps = run_program("modprobe", "--dry-run", "--verbose", _MODULE)
        return not re.search(r"^install \S*(false|true)\b", steps, re.MULTILINE)
    return False


def load_module(*, is_kubernetes: bool) -> str:
    """Load the module if it is missing; return the cause of a failure in parentheses, or "".

    The host's other bridges keep their behaviour, unless the node ``is_kubernetes``.
    """
    # The values are chosen first, because all bridges are filtered until they are written.
    values = {} if is_kubernetes else bridge_sysctls.choose_values()
    if is_loaded():
        return ""
    # For a process with CAP_SYS_MODULE, the kernel passes an unknown interface name to the
    # host's modprobe (`dev_load`). A container's own modprobe may not find the host's modules,
    # or not support their compression, but only its failure comes with a reason.
    with contextlib.suppress(OSError):
        socket.if_nametoindex(_MODULE)
    try:
        if not is_loaded():
            run_program("modprobe", _MODULE)
    except FileNotFoundError:
        return " (modprobe is missing)"
    except (TapError, OSError) as error:
        return f" ({reason_of(error)})"
    for name, value in values.items():
        try:
            _SYSCTL.with_name(name).write_text(value, encoding="utf-8")
        except OSError as error:
            extra = {"reason": reason_of(error), "text": name}
            _log.warning("br_netfilter now filters all bridges", extra=extra)
    return ""


def restore_options(interface: str) -> None:
    """Disable the options that a stopped node has enabled on ``interface``. Raises OSError."""
    _disable(interface, _read_record(interface))


def _disable(interface: str, versions: Collection[int]) -> None:
    if versions and (bridge := find_link(interface)) is not None and bridge.kind == "bridge":
        set_bridge_netfilter(bridge.index, versions, is_enabled=False)


def _read_record(interface: str) -> frozenset[int]:
    with contextlib.suppress(OSError):  # The set, the table or nftables does not exist.
        table = build_table_id("ip", ISOLATION, interface)
        return frozenset(key[0] for key in nftables.read_elements(table, _RECORD))
    return frozenset()
