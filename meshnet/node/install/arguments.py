"""Parses the installer's node options with the node's own parser."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from meshnet.features import load
from meshnet.features.firewall import NETWORK_LISTS
from meshnet.node.install.config_editor import TomlValue
from meshnet.settings.command_line import UsageError, parse_command_line, parse_early_options
from meshnet.settings.conversion import merge_values
from meshnet.settings.core import FEATURE
from meshnet.settings.options import EXIT_USAGE, NodeConfig, build_config, fail
from meshnet.settings.sources import collect_settings, read_sources


def parse_node_options(
    arguments: Sequence[str], features: Sequence[str] = ()
) -> dict[str, TomlValue]:
    """Return the settings that a command line specifies, keyed by configuration file key.

    ``features`` are the custom features that the existing configuration names. Exits with status 2
    for an invalid command line, as the node does.
    """
    try:
        named = merge_values(parse_early_options(arguments, (FEATURE,))).get(FEATURE.name, features)
        values = merge_values(parse_command_line(arguments, collect_settings(load(named))))
        if FEATURE.name in values:  # The installed node has a different working directory.
            values[FEATURE.name] = tuple(
                str(Path(name).resolve()) if name.endswith(".py") else name
                for name in values[FEATURE.name]
            )
        for name in values.keys() & {each.name for each in NETWORK_LISTS}:
            values[name] = tuple(filter(str.strip, values[name]))  # An empty one clears the list.
    except UsageError as error:
        fail(f"{error} (see --help)", EXIT_USAGE, program="meshnet install")
    return {name: to_toml_value(value) for name, value in values.items()}


def load_config(file: Path, secret_options: Sequence[str]) -> NodeConfig:
    """Validate a configuration file as the node would. Raises ConfigError if it is invalid.

    ``secret_options`` override the secret files that it names, which may not exist yet.
    """
    return build_config(read_sources(["--config", str(file), *secret_options], {}, load), {})


def to_toml_value(value: Any) -> TomlValue:
    """Convert a setting's value to a type that TOML can represent."""
    if isinstance(value, tuple):
        return list(value)
    return str(value) if isinstance(value, Path) else value
