"""Loads the kernel module br_netfilter, and enables it for one bridge.

The module passes bridged packets through conntrack and the IP hooks. Without it, a reply that is
bridged to a container bypasses the reversal of DNAT. The sysctls ``bridge-nf-call-*`` apply to all
bridges and belong to the administrator, so the node sets only its own bridge's option.
"""

from __future__ import annotations

import contextlib
import socket
import time
from pathlib import Path

from meshnet.errors import TapError, reason_of
from meshnet.linux.commands import run_program
from meshnet.linux.links import Link, enable_bridge_netfilter

_MODULE = "br_netfilter"
_SYSCTL = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")
# A failure of modprobe is rarely transient, and the firewall is applied every few seconds.
_LOAD_INTERVAL_S = 30.0


class BridgeNetfilter:
    """Keeps br_netfilter in force on a bridge. Its methods block."""

    def __init__(self) -> None:
        self._load_at = 0.0
        self._load_error = ""

    def enable(self, bridge: Link) -> str:
        """Put br_netfilter in force on ``bridge``; return the reason for a failure, or ""."""
        if not _SYSCTL.exists():
            self._load()
            if not _SYSCTL.exists():
                return f"the kernel module br_netfilter is not loaded{self._load_error}"
        try:
            if bridge.kind == "bridge" and not bridge.calls_iptables:
                enable_bridge_netfilter(bridge.index)
        except OSError as error:
            return f"br_netfilter cannot be enabled on {bridge.name}: {error.strerror}"
        return ""

    def _load(self) -> None:
        if time.monotonic() < self._load_at:
            return
        self._load_at, self._load_error = time.monotonic() + _LOAD_INTERVAL_S, ""
        # For a process with CAP_SYS_MODULE, the kernel passes an unknown interface name to the
        # host's modprobe (`dev_load`). A container's own modprobe may not find the host's modules,
        # or not support their compression, but only its failure comes with a reason.
        with contextlib.suppress(OSError):
            socket.if_nametoindex(_MODULE)
        try:
            if not _SYSCTL.exists():
                run_program("modprobe", _MODULE)
        except FileNotFoundError:
            self._load_error = " (modprobe is missing)"
        except (TapError, OSError) as error:
            self._load_error = f" ({reason_of(error)})"
