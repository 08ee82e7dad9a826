"""The files that the launcher and the clean-up share, and the options that locate them."""

from __future__ import annotations

from pathlib import Path
lazy import argparse

from meshnet.features.cni import BIN_DIR, CONF_DIR
from meshnet.features.kubernetes.pod_layout import HOST_RUN_DIR, POD_DIR, READY_FILE


def build_path_parser(program: str) -> argparse.ArgumentParser:
    """Build a parser for the options that name a pod's directories."""
    parser = argparse.ArgumentParser(prog=program, allow_abbrev=False)
    for option, default, text in (
        ("--cni-bin-dir", BIN_DIR, "the host's directory of CNI plugins"),
        ("--cni-conf-dir", CONF_DIR, "the host's directory of CNI network configurations"),
        (
            "--host-run-dir",
            HOST_RUN_DIR,
            "the parent of the host's /run/systemd and /run/dbus",
        ),
        ("--pod-dir", POD_DIR, "a directory that is private to the pod and outlives the container"),
        ("--ready-file", READY_FILE, "the file that exists while the pod is ready"),
    ):
        parser.add_argument(
            option, type=Path, default=default, metavar="PATH", help=f"{text} (default: {default})"
        )
    return parser


def get_marker_path(state_dir: Path) -> Path:
    """Return the file that marks a state directory as the add-on's, which the clean-up may wipe."""
    return state_dir / "kubernetes-add-on"
