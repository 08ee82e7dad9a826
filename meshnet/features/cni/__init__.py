"""The CNI plugin (`plugin`) and its installer, built on `attach`; see docs/guides/cni.md.

- Offers: the paths and names of the plugin's files, and the search of network configurations.
- Needs: no import. The plugin calls the node's route ``/v1/attach``.
"""

from __future__ import annotations

import json
import re
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Any

from meshnet.feature import Feature, LazyList
lazy from meshnet.containers.plugin_launcher import remove_if_uninstalled

BIN_DIR, CONF_DIR = Path("/opt/cni/bin"), Path("/etc/cni/net.d")
PROGRAM = "meshnet-cni"
DEFAULT_NETWORK = "mesh"
COPIES_DIR = ".meshnet"
"""The subdirectory of the plugin directory for the interpreter's copies. Shell globs skip it."""
ERROR_FILE = "cni-error"
"""The file in the Kubernetes pod's directory that says why the runtime cannot use the plugin."""
_CONFIG_SUFFIXES = (".conf", ".conflist", ".json")
_MAX_CONFIG_CHARACTERS = 64 * 1024


def get_conflist_name(network: str = DEFAULT_NETWORK) -> str:
    """Return a CNI network's conflist file name. The default network sorts first."""
    is_default = network == DEFAULT_NETWORK
    return "10-meshnet.conflist" if is_default else f"11-meshnet-{network}.conflist"


def find_conflists(conf_dir: Path) -> list[Path]:
    """Return the CNI network configuration files that meshnet has written."""
    patterns = map(get_conflist_name, (DEFAULT_NETWORK, "*"))
    return [path for pattern in patterns for path in sorted(conf_dir.glob(pattern))]


def list_configurations(conf_dir: Path) -> list[Path]:
    """Return all network configuration files, in the order of a runtime. Raises OSError."""
    paths = (path for path in conf_dir.iterdir() if path.suffix in _CONFIG_SUFFIXES)
    return sorted(path for path in paths if not path.is_dir())


def read_configuration(path: Path) -> Any:
    """Return a network configuration's JSON, or None if missing or invalid. Raises OSError."""
    with suppress(FileNotFoundError, ValueError, RecursionError):
        return json.loads(path.read_bytes())
    return None


def uses_plugin(configuration: Path) -> bool:
    """Return True if a configuration names the plugin, or delegates to its network like Multus."""
    with suppress(OSError), configuration.open(errors="replace") as file:
        text = file.read(_MAX_CONFIG_CHARACTERS)
        is_named = re.search(rf'"clusterNetwork"\s*:\s*"{DEFAULT_NETWORK}"', text) is not None
        return is_named or PROGRAM in text or get_conflist_name() in text
    return False


def _around_reset() -> AbstractContextManager[object]:
    return remove_if_uninstalled(BIN_DIR / PROGRAM, *find_conflists(CONF_DIR))


FEATURE = Feature(
    "cni", commands=LazyList("meshnet.features.cni.commands:cni"), around_reset=_around_reset
)
