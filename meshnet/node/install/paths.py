"""The paths of an installed node. They must match those in `meshnet.service`."""

from __future__ import annotations

import sys
from pathlib import Path

from meshnet.settings.paths import ENABLED_UNIT as ENABLED_UNIT
from meshnet.settings.paths import PACKAGE_DIR as PACKAGE_DIR
from meshnet.settings.paths import SERVICE_API, SERVICE_UNIT

DISTRIBUTION = "meshnet-ethernet"
"""The distribution name. On PyPI, `meshnet` is an unrelated project."""

BUNDLE_DIR = Path("/opt/meshnet")
"""The directory to which the installer copies a meshnet that is not from the Debian package."""
PACKAGE_COMMAND = Path("/usr/bin/meshnet")
IS_PACKAGED = Path(sys.prefix).resolve() == PACKAGE_DIR
"""True if this process runs from the Debian package, which also supplies the node's unit."""

PROGRAM = PACKAGE_DIR if IS_PACKAGED else BUNDLE_DIR
PYTHON = PROGRAM / "bin/python"
COMMAND = PROGRAM / "bin/meshnet"
LINK = Path("/usr/local/bin/meshnet")

SETTINGS_DIR = Path("/etc/meshnet")
SETTINGS = SETTINGS_DIR / "meshnet.toml"
PASSWORD = SETTINGS_DIR / "password"
KEY = SETTINGS_DIR / "key"
TOKEN = SETTINGS_DIR / "token"

SHIPPED_UNIT = PROGRAM / "meshnet.service"
"""The unit as the installed version shipped it, used to detect edits to `UNIT`."""
UNIT = SERVICE_UNIT
DROP_INS = UNIT.with_name(f"{UNIT.name}.d")
"""The operator's overrides, which `systemctl edit` creates."""
RUNTIME_DROP_INS = Path("/run/systemd/system") / DROP_INS.name
STANDBY_UNIT = UNIT.with_name("meshnet-docker-standby.service")
"""The unit that runs `STANDBY`. It is installed only with --docker."""
STANDBY = PROGRAM / "docker-standby.py"
NETWORKD = Path("/etc/systemd/network/05-meshnet.network")
"""The systemd-networkd file, named to sort early because the first match applies."""
NETWORK_MANAGER = Path("/etc/NetworkManager/conf.d/meshnet.conf")
STATE_DIR = Path("/var/lib/meshnet")
IDENTITY = STATE_DIR / "identity"
API = SERVICE_API
MACHINE_ID = Path("/etc/machine-id")

# Used only on hosts without systemd.
LOG = Path("/var/log/meshnet.log")
PID = Path("/run/meshnet.pid")

LOCK = Path("/run/meshnet-install.lock")


def get_backup_path(path: Path) -> Path:
    """Return the path of the backup that is kept when a file is replaced."""
    return path.with_name(path.name + ".old")
