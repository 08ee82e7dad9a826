"""The paths and time limits on which the manifests and the pods' programs agree."""

from __future__ import annotations

from pathlib import Path

STATE_DIR = Path("/var/lib/meshnet")
RUN_DIR = Path("/run/meshnet")
POD_DIR = Path("/run/meshnet-pod")
"""An emptyDir, which is private to the pod. It outlives a container restart, but not a reboot."""
READY_FILE = Path("/run/meshnet-ready")
"""The file that the probes test. It is on no volume, so a restarted container starts unready."""
HOST_RUN_DIR = Path("/host/run")
"""Holds the host's /run/systemd and /run/dbus. In /run, the node would take them for its own."""

GRACE_PERIOD_S = 30
"""The time from SIGTERM until the kubelet kills a container."""
FORMER_CLUSTER_FILE = "former-cluster"
"""Exists in the pod's directory if the host's state belongs to another cluster."""
