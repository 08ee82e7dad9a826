"""Builds the node's environment from the pod's: Weave Net's variables, then the pod's defaults."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from meshnet.errors import ConfigError
from meshnet.features import dns, fastpath, ipam, load, metrics, status
from meshnet.features.kubernetes import NO_NETWORK_POLICY, NODE_NAME
from meshnet.settings import core
from meshnet.settings.options import NodeConfig, build_config
from meshnet.settings.pod import METRICS_PORT
from meshnet.settings.setting import Setting
from meshnet.settings.sources import COMMAND_LINE, MergedSettings, read_sources
from meshnet.values import Value

WEAVE_EQUIVALENTS: Mapping[str, Setting[Any]] = {
    "CONN_LIMIT": core.CONN_LIMIT,
    "EXPECT_NPC": NO_NETWORK_POLICY,
    "IPALLOC_RANGE": ipam.RANGE,
    "KUBE_PEERS": core.PEERS,
    "WEAVE_EXPOSE_IP": core.ADDRESS,
    "WEAVE_METRICS_ADDR": metrics.ADDRESS,
    "WEAVE_MTU": core.MTU,
    "WEAVE_NO_FASTDP": fastpath.FASTPATH,
    "WEAVE_PASSWORD": core.PASSWORD,
    "WEAVE_STATUS_ADDR": status.ADDRESS,
}
"""Weave Net's variables that work, and the setting of each."""

WEAVE_OBSOLETE: Mapping[str, str] = {
    "CHECKPOINT_DISABLE": "meshnet never checks for new versions",
    "EXTRA_ARGS": "set the MESHNET_* variable of each option instead",
    "HAIRPIN_MODE": "hairpin mode is always on, so that a pod can reach itself through a Service",
    "IPALLOC_INIT": "the nodes initialise IPAM automatically, and need no quorum",
    "IPTABLES_BACKEND": "meshnet uses nftables, and detects the host's iptables backend",
    "NO_MASQ_LOCAL": "externalTrafficPolicy: Local always preserves the client's address",
    "WEAVE_HTTP_ADDR": "the local API is a Unix socket; use `kubectl exec` and `meshnet`",
}
"""Weave Net's variables that have no effect, and what replaces each."""

# The node's limit is always finite. No Kubernetes cluster has this many nodes.
_UNLIMITED_CONNECTIONS = "65535"


class PodEnvironment(Value, secret=("variables",)):
    """The node's variables and resulting configuration, and advice on each ``obsolete`` one."""

    variables: Mapping[str, str]
    config: NodeConfig
    obsolete: Mapping[str, str]


def build_environment(arguments: Sequence[str], variables: Mapping[str, str]) -> PodEnvironment:
    """Build and validate the environment for a node with these arguments. Raises ConfigError."""
    translation = _translate_weave_variables(variables, read_sources(arguments, variables, load))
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
    defaults = {each: each.pod_default for each in given.table if each.pod_default}
    defaults[core.NICKNAME] = settings[NODE_NAME]
    # Pods use the cluster's DNS, and a node-local cache may need port 53.
    if not any(setting.name in given.given for setting in dns.FEATURE.settings):
        defaults[dns.NO_DNS] = "1"
    # Weave Net serves both on this port. The node does so only if the addresses are equal.
    if (address := settings[status.ADDRESS]) is not None and address[1] == METRICS_PORT:
        defaults[metrics.ADDRESS] = given.given[status.ADDRESS.name].value
    return defaults


class _Translation(Value, secret=("variables",)):
    """The node's variables that replace Weave Net's, and advice on each ``obsolete`` one."""

    variables: Mapping[str, str]
    obsolete: Mapping[str, str]


def _translate_weave_variables(variables: Mapping[str, str], given: MergedSettings) -> _Translation:
    """Translate Weave Net's variables. As in Weave Net, an empty one counts as unset.

    ``given`` holds the node's own settings. Raises ConfigError, which names Weave Net's variable,
    if its value is invalid or contradicts one of them.
    """
    translated = {}
    for name, setting in WEAVE_EQUIVALENTS.items():
        if text := variables.get(name):
            value = _translate_value(name, text)
            _check_conflict(name, setting, _validate(name, setting, value), given)
            translated[setting.variable] = value
    obsolete = {name: advice for name, advice in WEAVE_OBSOLETE.items() if variables.get(name)}
    return _Translation(translated, obsolete)


def _translate_value(name: str, text: str) -> str:
    if name == "WEAVE_PASSWORD":
        return text
    text = text.strip()  # A value from a ConfigMap may end in a newline.
    if name == "WEAVE_NO_FASTDP":
        return "off"  # Weave Net tests only whether the variable is empty.
    if name == "EXPECT_NPC":
        return "1" if text == "0" else "0"  # For Weave Net, any other value enables the policies.
    if name == "CONN_LIMIT" and text == "0":
        return _UNLIMITED_CONNECTIONS
    if name == "WEAVE_EXPOSE_IP":
        return "auto" if text == "net:default" else text.removeprefix("ip:")
    return text


def _validate(name: str, setting: Setting[Any], value: str) -> MergedSettings:
    """Validate one value in isolation, so that an error can be attributed to its variable."""
    try:
        in_pod = {NODE_NAME.variable: "node", setting.variable: value}
        alone = read_sources((), in_pod, load)
        build_config(alone, {})
    except ConfigError as error:
        text = str(error)
        if text.startswith(setting.variable):
            raise ConfigError(name + text.removeprefix(setting.variable)) from None
        raise ConfigError(f"{name}: {text}") from None
    return alone


def _check_conflict(
    name: str, setting: Setting[Any], alone: MergedSettings, given: MergedSettings
) -> None:
    for rival in core.SECRETS if setting in core.SECRETS else (setting,):
        found = given.given.get(rival.name)
        if found is not None and given.settings()[rival] != alone.settings()[rival]:
            where = rival.variable if found.source == rival.variable else rival.option
            if found.source not in (rival.variable, COMMAND_LINE):
                where = f"{rival.name} in {found.source}"
            raise ConfigError(f"{name} contradicts {where}; remove one of them")
