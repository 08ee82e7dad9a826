"""The setting that marks a node as running in the Kubernetes add-on's pod.

The feature ``kubernetes`` owns it, but IPAM, which that feature builds on, reads it too.
"""

from __future__ import annotations

from pathlib import Path

from meshnet.settings.setting import Setting

POD_DIR: Setting[Path | None] = Setting(
    "pod-dir",
    None,
    "directory with the key and the range of a Kubernetes node; the add-on's pod sets it",
    kind=Path,
    metavar="DIR",
    is_live=False,
)
