"""Names and builds the network configuration lists that select the CNI plugin."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from meshnet.features.cni.protocol import PUBLISH_PORTS

BIN_DIR, CONF_DIR = Path("/opt/cni/bin"), Path("/etc/cni/net.d")
PROGRAM = "meshnet-cni"
DEFAULT_NETWORK = "mesh"

# podman 4 rejects `cniVersion` 1.1.0. Runtimes that support `cniVersions` use the latest of those.
_VERSION, _VERSIONS = "1.0.0", ["0.4.0", "1.0.0", "1.1.0"]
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


def build_conflist(
    name: str, options: Mapping[str, object], portmap_versions: Sequence[str] = ()
) -> dict[str, object]:
    """Build a CNI conflist that publishes ports with portmap if available, or else the node."""
    capabilities = dict.fromkeys(("ips", "mac", "dns", "aliases", "portMappings"), True)
    plugins = [{"type": PROGRAM, **options, "capabilities": capabilities}]
    versions = _VERSIONS
    if _VERSION in portmap_versions:
        # portmap does not check for listeners on the host, so meshnet still needs the mappings.
        plugins[0][PUBLISH_PORTS] = False
        plugins.append({"type": "portmap", "capabilities": {"portMappings": True}})
        versions = [version for version in _VERSIONS if version in portmap_versions]
    return {"cniVersion": _VERSION, "cniVersions": versions, "name": name, "plugins": plugins}
