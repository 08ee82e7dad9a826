"""Persists whether the cluster has NetworkPolicies, for a node that starts during an API outage.

With the marker, that node admits no pod until it has listed the policies. Without the marker, it
admits all pods, so a cluster that uses no policy does not depend on its API server.
"""

from __future__ import annotations

import contextlib
import logging
from pathlib import Path

from meshnet.store.files import write_durably

MARKER_FILE = "kubernetes/has-network-policies"

_log = logging.getLogger("meshnet")


def read_marker(state_dir: Path) -> bool:
    """Return True if the cluster had NetworkPolicies when this host last listed them."""
    with contextlib.suppress(OSError):
        return (state_dir / MARKER_FILE).exists()
    return False


def write_marker(state_dir: Path, *, has_policies: bool) -> None:
    """Create or delete the marker. It is empty, so that a full disk rarely prevents that."""
    path = state_dir / MARKER_FILE
    try:
        if not has_policies:
            path.unlink(missing_ok=True)
        elif not path.exists():
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_durably(path, b"")
    except OSError as error:
        _log.warning("network policy marker not stored", extra={"reason": str(error)})
