"""Persists whether the cluster has NetworkPolicies, for a node that starts during an API outage.

That node admits pods only if its host last listed no policy, so a cluster that uses none does not
depend on its API server. A host without a marker has never listed them, and fails closed.
"""

from __future__ import annotations

import logging
from pathlib import Path

from meshnet.store.files import write_durably

_FILES = {True: "kubernetes/has-network-policies", False: "kubernetes/has-no-network-policies"}

_log = logging.getLogger("meshnet")


def read_marker(state_dir: Path) -> bool | None:
    """Return whether the cluster had NetworkPolicies when this host last listed them, or None."""
    return next((value for value, name in _FILES.items() if (state_dir / name).exists()), None)


def write_marker(state_dir: Path, *, has_policies: bool | None) -> None:
    """Replace the marker, or delete it for None. A full disk leaves none, not an outdated one."""
    try:
        for value, name in _FILES.items():
            if value != has_policies:
                (state_dir / name).unlink(missing_ok=True)
        if has_policies is not None and not (path := state_dir / _FILES[has_policies]).exists():
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_durably(path, b"")
    except OSError as error:
        _log.warning("network policy marker not stored", extra={"reason": str(error)})
