"""Translates the environment variables of Weave Net's DaemonSet into the node's."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnet.errors import ConfigError
from meshnet.features import fastpath, ipam, kubernetes, load, metrics, status
from meshnet.settings import core
from meshnet.settings.options import build_config
from meshnet.settings.setting import Setting
from meshnet.settings.sources import COMMAND_LINE, MergedSettings, read_sources
from meshnet.values import Value

EQUIVALENTS: Mapping[str, Setting[Any]] = {
    "CONN_LIMIT": core.CONN_LIMIT,
    "EXPECT_NPC": kubernetes.NO_NETWORK_POLICY,
    "IPALLOC_RANGE": ipam.RANGE,
    "KUBE_PEERS": core.PEERS,
    "WEAVE_EXPOSE_IP": core.ADDRESS,
    "WEAVE_METRICS_ADDR": metrics.ADDRESS,
    "WEAVE_MTU": core.MTU,
    "WEAVE_NO_FASTDP": fastpath.FASTPATH,
    "WEAVE_PASSWORD": core.PASSWORD,
    "WEAVE_STATUS_ADDR": status.ADDRESS,
}
"""The variables that work, and the setting of each."""

OBSOLETE: Mapping[str, str] = {
    "CHECKPOINT_DISABLE": "meshnet never checks for new versions",
    "EXTRA_ARGS": "set the MESHNET_* variable of each option instead",
    "HAIRPIN_MODE": "hairpin mode is always on, so that a pod can reach itself through a Service",
    "IPALLOC_INIT": "the nodes initialise IPAM automatically, and need no quorum",
    "IPTABLES_BACKEND": "meshnet uses nftables, and detects the host's iptables backend",
    "NO_MASQ_LOCAL": "externalTrafficPolicy: Local always preserves the client's address",
    "WEAVE_HTTP_ADDR": "the local API is a Unix socket; use `kubectl exec` and `meshnet`",
}
"""The variables that have no effect, and what replaces each."""

# The node's limit is always finite. No Kubernetes cluster has this many nodes.
_UNLIMITED_CONNECTIONS = "65535"


class Translation(Value, secret=("variables",)):
    """The node's variables that replace Weave Net's, and advice on each ``obsolete`` one."""

    variables: Mapping[str, str]
    obsolete: Mapping[str, str]


def translate_variables(variables: Mapping[str, str], given: MergedSettings) -> Translation:
    """Translate Weave Net's variables. As in Weave Net, an empty one counts as unset.

    ``given`` holds the node's own settings. Raises ConfigError, which names Weave Net's variable,
    if its value is invalid or contradicts one of them.
    """
    translated = {}
    for name, setting in EQUIVALENTS.items():
        if text := variables.get(name):
            value = _translate_value(name, text)
            _check_conflict(name, setting, _validate(name, setting, value), given)
            translated[setting.variable] = value
    obsolete = {name: advice for name, advice in OBSOLETE.items() if variables.get(name)}
    return Translation(translated, obsolete)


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
        in_pod = {kubernetes.NODE_NAME.variable: "node", setting.variable: value}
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
