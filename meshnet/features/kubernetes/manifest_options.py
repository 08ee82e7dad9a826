"""Validates node options for the add-on's manifest, and converts them to container variables."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from meshnet.aio.config import is_loopback_host
from meshnet.errors import ConfigError
from meshnet.features import load
from meshnet.features.ipam import RANGE
from meshnet.features.kubernetes import FEATURE
from meshnet.ids import split_host_port
from meshnet.settings import core
from meshnet.settings.command_line import parse_command_line, parse_early_options
from meshnet.settings.conversion import merge_values, split_repeated
from meshnet.settings.options import build_config
from meshnet.settings.parsing import parse_listen_address
from meshnet.settings.setting import Setting, Settings
from meshnet.settings.sources import MergedSettings, collect_settings, read_sources
from meshnet.values import Value


class ContainerSettings(Value):
    """Node settings as container ``variables``, and as ``arguments`` where no variable can do."""

    variables: Mapping[str, str]
    arguments: tuple[str, ...]


def list_node_settings() -> list[tuple[str, str]]:
    """Return the usage and the description of each node option that the manifest accepts."""
    rows = []
    for setting in collect_settings(load()):
        if not setting.pod_refusal and setting is not core.PEERS:
            value = "" if setting.kind is bool else f" {setting.value_name}"
            default = setting.pod_default_text or setting.pod_default
            text = f"{setting.help} (default: {default})" if default else setting.help_with_default
            rows.append((setting.option + value, text))
    return rows


def list_refused_settings() -> list[Setting[Any]]:
    """Return the node settings that the manifest refuses."""
    return [setting for setting in collect_settings(load()) if setting.pod_refusal]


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
    pairs = parse_command_line(arguments, table)
    values = merge_values(pairs)
    if values.get(core.ADDRESS.name) == ("auto",):
        del values[core.ADDRESS.name]  # This is the pod's default.
    if values.get(RANGE.name) == "":
        raise ConfigError(f"{RANGE.option} is empty, but pods need addresses; omit it")
    for setting, _ in pairs:
        if setting.name in values and (reason := setting.pod_refusal):
            raise ConfigError(f"{setting.option} cannot be used in the manifest: {reason}")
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
        is_listener = setting is core.LISTEN or setting.parse is parse_listen_address
        if not is_listener or not (address := settings[setting]):
            continue
        host = split_host_port(address, 0)[0] if setting is core.LISTEN else address[0]
        if is_loopback_host(host):
            if setting is core.LISTEN:
                raise ConfigError(f"--listen {address}: other hosts cannot reach it; use :PORT")
        elif setting.name == "status-addr":
            raise ConfigError(
                "--status-addr: the report is sensitive and unauthenticated; use 127.0.0.1:PORT"
            )
        elif host not in ("", "0.0.0.0", "::"):
            raise ConfigError(f"{setting.option}: not every host has the address {host}; use :PORT")
