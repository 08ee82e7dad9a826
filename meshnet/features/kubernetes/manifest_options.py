"""Validates node options for the add-on's manifest, and converts them to container variables."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from ipaddress import ip_address
from typing import Any

from meshnet.errors import ConfigError
from meshnet.features import load
from meshnet.features.ipam import RANGE
from meshnet.features.kubernetes import FEATURE, NOT_LOCKABLE
from meshnet.features.kubernetes.pod_layout import METRICS_PORT, STATUS_PORT
from meshnet.ids import split_host_port
from meshnet.settings import core
from meshnet.settings.command_line import parse_command_line, parse_early_options
from meshnet.settings.conversion import merge_values, split_repeated
from meshnet.settings.options import DEFAULT_BRIDGE, build_config
from meshnet.settings.setting import Setting, Settings
from meshnet.settings.sources import MergedSettings, collect_settings, read_sources
from meshnet.values import Value

_USE_SECRET = "the nodes generate a key; to use your own, put it into the Secret meshnet"
_SET_BY_POD = "the pod sets it"
_PER_HOST = "all hosts would get the same value"
_REFUSED = {
    "password": f"the manifest would contain it in plain text; {_USE_SECRET}",
    "password-file": f"the pod cannot read this file; {_USE_SECRET}",
    "key-file": f"the pod cannot read this file; {_USE_SECRET}",
    "open": "the add-on always has a key",
    "owner": NOT_LOCKABLE,
    "token": NOT_LOCKABLE,
    "token-file": NOT_LOCKABLE,
    "config": "the pod cannot read this file; pass its settings as options",
    "nickname": f"{_PER_HOST}; each peer has the name of its Node",
    "advertise": f"{_PER_HOST}; peers use the addresses of the Nodes",
    "address": f"{_PER_HOST}; each host allocates an address from --ipalloc-range",
    "no-tap": "pods need the TAP device",
    "docker": "the pod cannot reach Docker's plugin directory",
    "state-dir": _SET_BY_POD,
    "api": _SET_BY_POD,
    "take-over": _SET_BY_POD,
    "pod-dir": _SET_BY_POD,
    "cni-conf-dir": _SET_BY_POD,
    "kubernetes-node": _SET_BY_POD,
    "kubernetes-credentials": "the pod uses its service account",
}
_POD_DEFAULTS = {
    "bridge": DEFAULT_BRIDGE,
    "ipalloc-range": "the cluster's pod CIDR, else 10.32.0.0/12",
    "ipalloc-ipv6-range": "the cluster's IPv6 pod CIDR, if it has one",
    "metrics": f":{METRICS_PORT}",
    "no-dns": "disabled unless a --dns-* option is set",
    "status-addr": f"127.0.0.1:{STATUS_PORT}",
}
_LISTEN_ADDRESSES = ("listen", "metrics", "status-addr", "view")


class ContainerSettings(Value):
    """Node settings as container ``variables``, and as ``arguments`` where no variable can do."""

    variables: Mapping[str, str]
    arguments: tuple[str, ...]


def list_node_settings() -> list[tuple[str, str]]:
    """Return the usage and the description of each node option that the manifest accepts."""
    rows = []
    for setting in collect_settings(load()):
        if setting.name not in _REFUSED and setting is not core.PEERS:
            value = "" if setting.kind is bool else f" {setting.value_name}"
            default = _POD_DEFAULTS.get(setting.name)
            text = f"{setting.help} (default: {default})" if default else setting.help_with_default
            rows.append((setting.option + value, text))
    return rows


def list_refused_settings() -> list[Setting[Any]]:
    """Return the node settings that the manifest refuses."""
    return [setting for setting in collect_settings(load()) if setting.name in _REFUSED]


def convert_node_options(arguments: Sequence[str]) -> ContainerSettings:
    """Validate a node's command line, and convert it for the container. Raises ConfigError."""
    features = merge_values(parse_early_options(arguments, (core.FEATURE,))).get("feature", ())
    for name in features:
        if name.endswith(".py"):
            raise ConfigError(
                f"--feature {name}: the pod cannot read this file; install it as a module in your "
                "image and here, and name the module"
            )
    table = collect_settings(load(features))
    values = merge_values(parse_command_line(arguments, table))
    if values.get(core.ADDRESS.name) == ("auto",):
        del values[core.ADDRESS.name]  # This is the pod's default.
    if values.get(RANGE.name) == "":
        raise ConfigError(f"{RANGE.option} is empty, but pods need addresses; omit it")
    for name in values:
        if name in _REFUSED:
            raise ConfigError(f"--{name} cannot be used in the manifest: {_REFUSED[name]}")
    settings = _validate(arguments)
    _check_listen_addresses(settings)
    variables: dict[str, str] = {}
    remaining: list[str] = []
    for setting in (each for each in table if each.name in values):
        value = values[setting.name]
        texts = [str(each) for each in value] if setting.kind is tuple else [str(value)]
        if not all(map(str.isprintable, texts)):
            raise ConfigError(f"{setting.option}: the value contains a control character")
        if text := _format_variable(setting, texts):
            variables[setting.variable] = text
        else:
            remaining += (
                texts if setting is core.PEERS else [f"{setting.option}={t}" for t in texts]
            )
    return ContainerSettings(variables, tuple(remaining))


def _validate(arguments: Sequence[str]) -> Settings:
    """Validate the options as the node in the pod will, and return its settings."""
    in_pod = {core.NICKNAME.variable: "node", core.ADDRESS.variable: "auto"}
    merged = read_sources(arguments, in_pod, load)
    # This feature's own check requires the API client, which only the image needs to have.
    others = tuple(each for each in merged.features if each.name != FEATURE.name)
    merged = MergedSettings(merged.table, others, merged.given, merged.secrets, merged.warnings)
    return build_config(merged, {}).settings


def _format_variable(setting: Setting[Any], texts: list[str]) -> str:
    """Return a setting's variable, or "" if the node would read other values from it."""
    if setting.kind is bool:
        return "0" if texts == [str(False)] else "1"
    text = ",".join(texts)
    return text if setting.kind is not tuple or split_repeated(setting, text) == texts else ""


def _check_listen_addresses(settings: Settings) -> None:
    """Raise ConfigError for a listen address that only one host has, or that exposes the report."""
    for setting in settings.table:
        if setting.name not in _LISTEN_ADDRESSES or not (address := settings[setting]):
            continue
        host = split_host_port(address, 0)[0] if setting is core.LISTEN else address[0]
        if _is_loopback(host):
            if setting is core.LISTEN:
                raise ConfigError(f"--listen {address}: other hosts cannot reach it; use :PORT")
        elif setting.name == "status-addr":
            raise ConfigError(
                "--status-addr: the report is sensitive and unauthenticated; use 127.0.0.1:PORT"
            )
        elif host not in ("", "0.0.0.0", "::"):
            raise ConfigError(f"{setting.option}: not every host has the address {host}; use :PORT")


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
