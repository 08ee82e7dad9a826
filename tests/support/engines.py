"""Locates the programs that `make test` unpacks if the host lacks them (tools/engines.sh)."""

import os
import sys
from pathlib import Path

_ENGINES = Path(sys.prefix) / "engines"
_PROGRAMS = ("usr/bin", "usr/sbin", "usr/lib/openvswitch-switch")
# Debian 12 packages install some libraries outside usr/.
_LIBRARIES = ("usr/lib/*-linux-gnu", "lib/*-linux-gnu", "usr/lib/*-linux-gnu/systemd")
_UNITS = ("usr/lib/systemd/system", "lib/systemd/system")
_SCHEMAS = "usr/share/openvswitch"
_IPTABLES = "usr/lib/*-linux-gnu/xtables"


def find_unpacked(*paths: str) -> Path | None:
    """Return the first of the given unpacked paths that exists, for files not on the PATH."""
    return next((_ENGINES / path for path in paths if (_ENGINES / path).exists()), None)


def add_unpacked_to_environment() -> None:
    """Add the unpacked programs to the environment's search paths, after the host's own."""
    if not _ENGINES.is_dir():
        return
    libraries = [str(found) for pattern in _LIBRARIES for found in _ENGINES.glob(pattern)]
    for name, found in (
        ("PATH", [str(_ENGINES / directory) for directory in _PROGRAMS]),
        ("LD_LIBRARY_PATH", libraries),
    ):
        known = [*filter(None, os.environ.get(name, "").split(":"))]
        os.environ[name] = ":".join([*known, *(each for each in found if each not in known)])
    if (_ENGINES / _SCHEMAS).is_dir():
        os.environ["OVS_PKGDATADIR"] = str(_ENGINES / _SCHEMAS)
    for found in _ENGINES.glob(_IPTABLES):
        os.environ["XTABLES_LIBDIR"] = str(found)
    if units := [str(_ENGINES / path) for path in _UNITS if (_ENGINES / path).is_dir()]:
        # The trailing colon makes systemd append its default unit path.
        os.environ["SYSTEMD_UNIT_PATH"] = ":".join([*units, ""])
