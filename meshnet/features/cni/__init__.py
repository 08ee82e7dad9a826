"""The CNI plugin (`plugin`) and its installer, built on `attach`; see docs/guides/cni.md.

- Offers: the paths and names of the plugin's files. The plugin calls the API routes of `attach`.
- Needs: no import. The plugin calls the node's route ``/v1/attach``.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from pathlib import Path

from meshnet.feature import Feature, LazyList

BIN_DIR, CONF_DIR = Path("/opt/cni/bin"), Path("/etc/cni/net.d")
PROGRAM = "meshnet-cni"
DEFAULT_NETWORK = "mesh"
_CONFIG_SUFFIXES = (".conf", ".conflist", ".json")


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


def _around_reset() -> AbstractContextManager[object]:
    from meshnet.containers.plugin_launcher import remove_if_uninstalled

    return remove_if_uninstalled(BIN_DIR / PROGRAM, *find_conflists(CONF_DIR))


FEATURE = Feature(
    "cni", commands=LazyList("meshnet.features.cni.commands:cni"), around_reset=_around_reset
)
