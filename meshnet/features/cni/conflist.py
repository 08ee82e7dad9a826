"""Names and builds the network configuration lists that select the CNI plugin."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from meshnet.features.cni import (
    PROGRAM,
)
from meshnet.features.cni.protocol import PUBLISH_PORTS

# podman 4 rejects `cniVersion` 1.1.0. Runtimes that support `cniVersions` use the latest of those.
_VERSION, _VERSIONS = "1.0.0", ["0.4.0", "1.0.0", "1.1.0"]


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
