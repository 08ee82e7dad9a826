"""The setting that marks a node as running in the Kubernetes add-on's pod, and the pod's constants.

The feature ``kubernetes`` owns them, but the declarations of other settings refer to them too.
"""

from __future__ import annotations

from pathlib import Path

from meshnet.settings.setting import Setting

# Weave Net's TCP ports for its metrics and its local API, which clusters already set aside.
METRICS_PORT = 6782
STATUS_PORT = 6784

NOT_LOCKABLE = "the Kubernetes add-on does not support a locked mesh"
"""Every Node can replace the add-on's Secret, so the cluster proves nothing about a host's key."""
SET_BY_POD = "the pod sets it"

POD_DIR: Setting[Path | None] = Setting(
    "pod-dir",
    None,
    "directory with the key and the range of a Kubernetes node; the add-on's pod sets it",
    kind=Path,
    metavar="DIR",
    is_live=False,
    pod_refusal=SET_BY_POD,
)
