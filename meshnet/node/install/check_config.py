"""`meshnet check-config`: validates a node's settings without starting a node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TypedDict

from meshnet.errors import ConfigError
from meshnet.features import load
from meshnet.node.install import paths
from meshnet.node.install.arguments import to_toml_value
from meshnet.node.install.config_editor import TomlValue
from meshnet.node.reload import get_security_warnings
from meshnet.settings.core import CONFIG
from meshnet.settings.options import build_config
from meshnet.settings.sources import read_sources


class ConfiguredSetting(TypedDict):
    """A configured setting. ``value`` is None for a secret; ``source`` says where it is set."""

    name: str
    value: TomlValue | None
    source: str


class CheckedConfig(TypedDict):
    """The result of a successful configuration check: the configured settings and warnings."""

    settings: list[ConfiguredSetting]
    warnings: list[str]


def check_config(
    file: Path | None, options: Sequence[str], environment: Mapping[str, str]
) -> CheckedConfig:
    """Read and validate the settings as a node would. Raises ConfigError if they are invalid.

    Without ``file``, use the file that the options or environment name, or else the installed one.
    """
    names_file = any(option.partition("=")[0] == CONFIG.option for option in options)
    if file is not None and names_file:
        raise ConfigError(f"both {file} and {CONFIG.option} specified; use only one")
    if file is None and not names_file and not environment.get(CONFIG.variable):
        file = _find_installed_file()
    config_options = [] if file is None else [CONFIG.option, str(file)]
    merged = read_sources([*config_options, *options], environment, load)
    config = build_config(merged, environment)
    settings: list[ConfiguredSetting] = [
        {
            "name": setting.name,
            "value": None if setting.is_secret else to_toml_value(merged.given[setting.name].value),
            "source": merged.given[setting.name].source,
        }
        for setting in merged.table
        if setting.name in merged.given and setting is not CONFIG
    ]
    ignored = [f"ignoring unknown variable {variable}" for variable in config.ignored_variables]
    is_locked = config.has_stored_owner()
    config.mesh.check_access(has_owner=is_locked)
    security = get_security_warnings(config.mesh, is_locked=is_locked)
    return {"settings": settings, "warnings": [*config.warnings, *security, *ignored]}


def _find_installed_file() -> Path | None:
    """Return the installed configuration file, or None if there is none. Raises ConfigError."""
    try:
        # Only root may search the directory, and `exists` hides that error.
        paths.SETTINGS.stat()
    except FileNotFoundError:
        return None
    except OSError as error:
        reason = f"cannot read {paths.SETTINGS}: {error.strerror}"
        raise ConfigError(f"{reason}; run the command as root, or name another file") from error
    return paths.SETTINGS
