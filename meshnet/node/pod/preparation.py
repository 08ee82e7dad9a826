"""The launcher's steps that need the node's settings, and so import most of the node.

The launcher lives as long as the pod, so it runs `prepare_pod` in a child process. Each function
therefore imports what it needs.
"""

from __future__ import annotations

import logging
import os
import sys
from functools import cached_property
from pathlib import Path

from meshnet.node.logs import start_logging
from meshnet.node.pod.launcher import LaunchPlan
from meshnet.troubles import Trouble
from meshnet.values import Value
lazy from meshnet.aio.config import DEFAULT_PORT
lazy from meshnet.features import load
lazy from meshnet.features.kubernetes import CNI_CONF_DIR
lazy from meshnet.features.kubernetes.host import find_running_weave
lazy from meshnet.ids import split_host_port
lazy from meshnet.node.host.bridge_name import find_managed_bridge
lazy from meshnet.node.pod.environment import build_environment
lazy from meshnet.node.pod.events import EventRecorder
lazy from meshnet.node.pod.networkd import exempt_devices
lazy from meshnet.node.pod.paths import build_path_parser
lazy from meshnet.settings.pod import POD_DIR
lazy from meshnet.settings.sources import read_sources

PROGRAM = "meshnet.node.pod"

_log = logging.getLogger("meshnet")


class PodSettings(Value, secret=("arguments",)):
    """What the launcher needs of the pod's options. ``arguments`` are those for the node.

    ``blocked_port`` is the mesh's port if Weave Net held that port when the pod started.
    """

    plan: LaunchPlan
    arguments: tuple[str, ...]
    log_level: str
    log_format: str
    cni_bin_dir: Path
    cni_conf_dir: Path
    blocked_port: int | None


def prepare_pod() -> PodSettings:
    """Validate the pod's options, and configure systemd-networkd. Raises MeshError or OSError."""
    paths, arguments = build_path_parser(PROGRAM).parse_known_args()
    variables = {
        # Per-thread malloc arenas and the column tables of code objects cost each process memory.
        "MALLOC_ARENA_MAX": "1",
        "PYTHONNODEBUGRANGES": "1",
        **os.environ,
        POD_DIR.variable: str(paths.pod_dir),
        CNI_CONF_DIR.variable: str(paths.cni_conf_dir),
    }
    environment = build_environment(arguments, variables)
    config = environment.config
    start_logging(config.log_level, config.log_format)
    for variable, advice in environment.obsolete.items():
        _log.warning("variable has no effect", extra={"text": f"{variable}: {advice}"})
    if config.tap is not None:
        exempt_devices(paths.host_run_dir, config.tap, find_managed_bridge(config))
    plan = LaunchPlan(
        bootstrap=(sys.executable, "-m", "meshnet.features.kubernetes.bootstrap", *arguments),
        node=(sys.executable, "-m", "meshnet.node", "--take-over", *arguments),
        variables=environment.variables,
        state_dir=config.state_dir,
        api=config.api,
        pod_dir=paths.pod_dir,
        ready_file=paths.ready_file,
        needs_address=config.has_address_of_mesh,
    )
    port = split_host_port(config.mesh.listen, DEFAULT_PORT)[1]
    return PodSettings(
        plan=plan,
        arguments=tuple(arguments),
        log_level=config.log_level,
        log_format=config.log_format,
        cni_bin_dir=paths.cni_bin_dir,
        cni_conf_dir=paths.cni_conf_dir,
        blocked_port=port if find_running_weave(port) else None,
    )


class TroubleHandler:
    """Finds and reports what keeps the node from starting. Without a trouble, it loads nothing."""

    def __init__(self, settings: PodSettings) -> None:
        self._settings = settings

    def find_blocker(self) -> Trouble | None:
        """Return a trouble for as long as Weave Net holds the mesh's port."""
        if self._settings.blocked_port is None:
            return None
        return find_running_weave(self._settings.blocked_port)

    def report(self, trouble: Trouble) -> None:
        """Record or refresh the trouble's Event if that is due."""
        self._recorder.report(trouble)

    @cached_property
    def _recorder(self) -> EventRecorder:
        sources = read_sources(self._settings.arguments, self._settings.plan.variables, load)
        return EventRecorder(sources.settings())
