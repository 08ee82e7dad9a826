"""Default locations of a node's API socket and state directory."""

from __future__ import annotations

import os
from pathlib import Path

_SOCKET = Path("meshnet", "meshnet.sock")
SERVICE_API = "/run" / _SOCKET
SERVICE_UNIT = Path("/etc/systemd/system/meshnet.service")
ENABLED_UNIT = SERVICE_UNIT.parent / "multi-user.target.wants" / SERVICE_UNIT.name
PACKAGE_DIR = Path("/usr/lib/meshnet")
"""The Python environment of the Debian package."""


def default_api_path() -> Path:
    """Return the path of the current user's API socket: ``$MESHNET_API`` or the default."""
    if configured := os.environ.get("MESHNET_API"):
        return Path(configured)
    if os.geteuid() == 0:
        return SERVICE_API
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    return (Path(runtime) if runtime else _get_state_home()) / _SOCKET


def get_error_path(api: Path) -> Path:
    """Return the file in which a failed node leaves its error for the clients of socket ``api``."""
    return Path(f"{api}.error")


def get_crashes_path(api: Path) -> Path:
    """Return the file that only a crashed or killed service leaves beside its socket ``api``."""
    return Path(f"{api}.crashes")


def list_fallback_api_paths() -> list[Path]:
    """Return the API sockets of nodes started by root, before login, or by the sudo user."""
    user = os.environ.get("SUDO_UID") or str(os.geteuid())
    directories = Path("/run"), Path("/run/user", user), _get_state_home()
    return [directory / _SOCKET for directory in directories]


def default_state_dir() -> Path:
    """Return the default state directory for the current user's node."""
    if os.geteuid() == 0:
        return Path("/var/lib/meshnet")
    return _get_state_home() / "meshnet"


def _get_state_home() -> Path:
    """Return the user's state directory, as the XDG Base Directory Specification defines it."""
    if configured := os.environ.get("XDG_STATE_HOME"):
        return Path(configured)
    try:
        home = Path.home()
    except RuntimeError:  # A UID without a passwd entry, as in containers. Docker also uses "/".
        home = Path("/")
    return home / ".local" / "state"
