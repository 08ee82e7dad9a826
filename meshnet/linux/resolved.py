"""Configures split DNS in systemd-resolved through resolvectl(1).

The setting is per device and vanishes with the device. Names outside the routed domain resolve as
before, even if the configured server fails.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

from meshnet.errors import TapError
from meshnet.linux.commands import run_program

_SOCKET = Path("/run/systemd/resolve/io.systemd.Resolve")
_UNIX_SOCKET_TABLE = Path("/proc/self/net/unix")
# Disabled per link: the server is only for its domain, and supports neither DNSSEC nor TLS.
_DISABLED_OPTIONS = ("default-route", "dnssec", "dnsovertls")


def get_resolved_incarnation() -> object:
    """Return a token that changes when systemd-resolved restarts, or None if it is not running."""
    with contextlib.suppress(OSError):
        found = _SOCKET.stat()
        return found.st_ino, found.st_ctime_ns
    return None


def is_resolved_in_netns() -> bool:
    """Return True if systemd-resolved runs in this network namespace.

    It identifies devices by index, so a call from another namespace would configure the wrong one.
    """
    with contextlib.suppress(OSError):
        return f" {_SOCKET}\n".encode() in _UNIX_SOCKET_TABLE.read_bytes()
    return False


def route_domain(
    device: str, servers: Sequence[str], domain: str, others: Sequence[str] = ()
) -> None:
    """Make systemd-resolved send queries for ``domain`` to ``servers``; roll back on failure.

    The domains ``others`` go there too, but are no search domains.
    Raises OSError or TapError, the latter also if ``device`` already has other DNS servers.
    """
    current = _read_setting("dns", device)
    if not set(current) <= set(servers) and domain not in _read_setting("domain", device):
        raise TapError(f"{device} already has its own DNS servers: {' '.join(current)}")
    try:
        # Set the servers last: without a domain they would receive all queries.
        _resolvectl("domain", device, domain, *(f"~{each}" for each in others))
        for option in _DISABLED_OPTIONS:
            _resolvectl(option, device, "no")
        _resolvectl("dns", device, *servers)
    except TapError, OSError:
        revert_link_dns(device)
        raise


def revert_link_dns(device: str) -> None:
    """Revert the device's systemd-resolved settings, ignoring errors."""
    with contextlib.suppress(TapError, OSError):
        _resolvectl("revert", device)


def _read_setting(name: str, device: str) -> list[str]:
    """Read a per-link setting from resolvectl, which prints ``Link 4 (meshbr0): 10.32.0.1``."""
    return _resolvectl(name, device).partition("):")[2].split()


def _resolvectl(*args: str) -> str:
    return run_program("resolvectl", "--", *args)
