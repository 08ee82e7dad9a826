"""``python -m meshnet.node.pod.cleanup``: removes the add-on from this host, then idles.

It runs in a DaemonSet, which would restart a container that exits. The pod is ready once the host
is clean, so `kubectl rollout status` shows the progress.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Collection
from pathlib import Path

from meshnet.errors import MeshError
from meshnet.features.cni import standalone
from meshnet.features.kubernetes.membership.snapshot import SNAPSHOT_FILE
from meshnet.features.kubernetes.pod_layout import RUN_DIR, STATE_DIR
from meshnet.linux.attachments import find_attachments
from meshnet.linux.links import list_links
from meshnet.node.logs import start_logging
from meshnet.node.pod.init import Init
from meshnet.node.pod.networkd import remove_exemption
from meshnet.node.pod.paths import build_path_parser, get_marker_path
from meshnet.node.pod.succession import is_any_pod_running
from meshnet.node.reset import clean_up_peer
from meshnet.settings.options import fail
from meshnet.settings.paths import SERVICE_API

_PROGRAM = "meshnet.node.pod.cleanup"
_POLL_INTERVAL_S = 0.2

_log = logging.getLogger("meshnet")


def clean_up_host(state_dir: Path, api: Path, bin_dir: Path, conf_dir: Path) -> list[str]:
    """Remove the add-on's plugin, devices, rules and state, and return what was removed.

    A node that was installed outside Kubernetes is left alone. The marker is removed last, so that
    the next call completes an interrupted one. Raises MeshError or OSError.
    """
    marker = get_marker_path(state_dir)
    if not marker.exists():
        return []
    ports = len(find_attachments(list_links()))
    # This raises if a node is running, before anything has been removed.
    removed = clean_up_peer(state_dir, api, keep_state=True)
    removed += map(str, standalone.uninstall(bin_dir, conf_dir, api=api))
    if ports:
        # Without a CNI configuration, containerd refuses to tear down a pod's sandbox.
        text = f"{ports} on this host; install the next pod network, then delete them"
        _log.warning("pods disconnected", extra={"text": text})
    _empty_directory(api.parent)
    _empty_directory(state_dir, keep=[marker])
    marker.unlink()
    return [*removed, str(state_dir)]


def remove_former_mesh(state_dir: Path, api: Path) -> None:
    """Remove the devices, rules and state of a former cluster's node. Raises MeshError or OSError.

    `kubeadm reset` keeps them, and they would bring that mesh's range and peers into the new one.
    The snapshot is removed last, so that the next pod completes an interrupted call.
    """
    clean_up_peer(state_dir, api, keep_state=True)
    marker = get_marker_path(state_dir)
    _empty_directory(state_dir, keep=[marker, (state_dir / SNAPSHOT_FILE).parent])
    _empty_directory(state_dir, keep=[marker])


def _empty_directory(directory: Path, keep: Collection[Path] = ()) -> None:
    """Delete the contents of a directory, which is a mount point and so cannot be deleted."""
    for path in set(directory.iterdir()).difference(keep):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()


def _wait_for_add_on(init: Init, api: Path) -> bool:
    """Wait until no pod of the add-on runs here. Return False if the container is to stop.

    The scheduler already waits for that, but a force-deleted pod outlives its API object.
    """
    if is_any_pod_running(api):
        _log.warning("clean-up waiting", extra={"reason": "the add-on runs; delete its DaemonSet"})
    while is_any_pod_running(api) and not init.is_stopping:
        init.wait(_POLL_INTERVAL_S)
    return not init.is_stopping


def main() -> None:
    parser = build_path_parser(_PROGRAM)
    parser.add_argument("--state-dir", type=Path, default=STATE_DIR, help="the node's state")
    parser.add_argument("--run-dir", type=Path, default=RUN_DIR, help="the node's socket and locks")
    paths = parser.parse_args()
    api = paths.run_dir / SERVICE_API.name
    start_logging("info", "text")
    try:
        init = Init(paths.pod_dir / "notify")
        if _wait_for_add_on(init, api):
            removed = clean_up_host(paths.state_dir, api, paths.cni_bin_dir, paths.cni_conf_dir)
            removed += map(str, remove_exemption(paths.host_run_dir))
            _log.info("clean-up done", extra={"text": ", ".join(removed) or "nothing to remove"})
            paths.ready_file.touch()
    except (MeshError, OSError) as error:
        fail(f"clean-up failed: {error}", program=_PROGRAM)
    while not init.is_stopping:
        init.wait(None)


if __name__ == "__main__":
    main()
