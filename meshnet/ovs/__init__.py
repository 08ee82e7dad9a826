"""Open vSwitch fast path drivers: the kernel datapath alone, or the host's ovs-vswitchd."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path


def get_default_rundir() -> Path:
    """Return Open vSwitch's socket directory, as its own tools find it (ovs-vswitchd(8))."""
    return Path(os.environ.get("OVS_RUNDIR", "/var/run/openvswitch"))


def get_database_path(rundir: Path) -> Path:
    """Return the path of the OVSDB socket in Open vSwitch's run directory."""
    return rundir / "db.sock"


def has_switch(rundir: Path) -> bool:
    """Return True if an OVSDB socket is accessible, even a stale one left by a killed server."""
    with contextlib.suppress(PermissionError):
        return get_database_path(rundir).exists()
    return False


# The names of releases bd527c6 and 3f6db9c.
default_rundir = get_default_rundir
database_in = get_database_path
