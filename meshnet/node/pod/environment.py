"""Builds the node's environment from the pod's: Weave Net's variables, then the pod's defaults."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from meshnet.errors import ConfigError
from meshnet.features import dns, load, metrics, status
from meshnet.features.kubernetes import NODE_NAME
from meshnet.features.kubernetes.pod_layout import METRICS_PORT, STATUS_PORT
from meshnet.node.pod import weave
from meshnet.settings import core
from meshnet.settings.options import DEFAULT_BRIDGE, NodeConfig, build_config
from meshnet.settings.parsing import AUTO
from meshnet.settings.setting import Setting
from meshnet.settings.sources import MergedSettings, read_sources
from meshnet.values import Value


class PodEnvironment(Value, secret=("variables",)):
    """The node's variables and resulting configuration, and advice on each ``obsolete`` one."""

    variables: Mapping[str, str]
    config: NodeConfig
    obsolete: Mapping[str, str]


def build_environment(arguments: Sequence[str], variables: Mapping[str, str]) -> PodEnvironment:
    """Build and validate the environment for a node with these arguments. Raises ConfigError."""
    translation = weave.translate_variables(variables, read_sources(arguments, variables, load))
    merged = {**variables, **translation.variables}
    given = read_sources(arguments, merged, load)
    if not given.settings()[NODE_NAME]:
        raise ConfigError(
            f"{NODE_NAME.variable} is not set; create the DaemonSet with "
            "`meshnet kubernetes manifest`"
        )
    for setting, value in _choose_defaults(given).items():
        if setting.name not in given.given:
            merged[setting.variable] = value
    config = build_config(read_sources(arguments, merged, load), merged)
    return PodEnvironment(merged, config, translation.obsolete)


def _choose_defaults(given: MergedSettings) -> dict[Setting[Any], str]:
    """Return the defaults that differ from those of a node outside Kubernetes."""
    settings = given.settings()
    defaults: dict[Setting[Any], str] = {
        core.NICKNAME: settings[NODE_NAME],
        core.ADDRESS: AUTO,
        core.BRIDGE: DEFAULT_BRIDGE,
        metrics.ADDRESS: f":{METRICS_PORT}",
        status.ADDRESS: f"127.0.0.1:{STATUS_PORT}",
    }
    # Pods use the cluster's DNS, and a node-local cache may need port 53.
    if not any(setting.name in given.given for setting in dns.FEATURE.settings):
        defaults[dns.NO_DNS] = "1"
    # Weave Net serves both on this port. The node does so only if the addresses are equal.
    if (address := settings[status.ADDRESS]) is not None and address[1] == METRICS_PORT:
        defaults[metrics.ADDRESS] = given.given[status.ADDRESS.name].value
    return defaults
