"""Merges settings from a TOML file, the environment and the command line, in rising precedence.

``--log-level`` is ``MESHNET_LOG_LEVEL`` in the environment and ``log-level`` in the file. In the
environment, commas or spaces separate the values of a repeatable option, and a flag is 1 or 0.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol

from meshnet.errors import ConfigError, reason_of
from meshnet.settings.command_line import UsageError, parse_command_line, parse_early_options
from meshnet.settings.conversion import (
    SettingValues,
    convert_value,
    merge_values,
    split_repeated,
    suggest,
)
from meshnet.settings.core import CONFIG, CORE, FEATURE, PASSWORD, SECRETS, TOKENS
from meshnet.settings.setting import Setting, Settings
from meshnet.values import Value
lazy from meshnet.settings.toml_file import SettingsFile

_PREFIX = "MESHNET_"
# Kubernetes injects these Docker-link-style variables into every container of a namespace that has
# a service named meshnet or meshnet-*. The pattern is compiled only when it is needed.
_KUBERNETES_VARIABLES = (
    r"MESHNET_(\w+_)?(SERVICE_HOST|SERVICE_PORT(_\w+)?"
    r"|PORT(_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)?)"
)
COMMAND_LINE = "command line"


class SettingsProvider(Protocol):
    """The part of `Feature` that declares and validates settings."""

    @property
    def name(self) -> str: ...
    @property
    def settings(self) -> Sequence[Setting[Any]]: ...
    @property
    def check(self) -> Callable[[Settings], None] | None: ...


FeatureLoader = Callable[[Sequence[str]], Sequence[SettingsProvider]]
"""A function that loads the built-in features and those that ``--feature`` names."""


class SourcedValue(Value):
    """The unparsed value of a setting, with a human-readable name of its source."""

    value: Any
    source: str


class MergedSettings(Value, secret=("given", "secrets")):
    """The settings of all sources, merged. ``secrets`` holds (setting name, value) pairs."""

    table: tuple[Setting[Any], ...]
    features: tuple[SettingsProvider, ...]
    given: Mapping[str, SourcedValue]
    secrets: tuple[tuple[str, str], ...]
    warnings: tuple[str, ...]

    def settings(self) -> Settings:
        """Parse the merged values into the effective settings. Raises ConfigError."""
        by_name = {setting.name: setting for setting in self.table}
        values = {
            name: _parse_value(by_name[name], given.value, given.source)
            for name, given in self.given.items()
        }
        return Settings(values, self.table)


def read_sources(
    arguments: Sequence[str], environment: Mapping[str, str], load: FeatureLoader
) -> MergedSettings:
    """Read and merge the configuration file, the environment and the command line.

    A later source replaces all values of a repeatable setting, and any secret in it replaces all
    earlier secrets. Raises ConfigError, or its subclass UsageError for an invalid command line.
    Exits with 0 after ``--help``.
    """
    # Load the features first: any source may name a feature, and any source may configure it.
    early = (CONFIG, FEATURE)
    in_environment = merge_values(_read_environment(early, environment))
    early_values = in_environment | merge_values(parse_early_options(arguments, early))
    path = early_values.get(CONFIG.name)
    file = SettingsFile(path) if path is not None else None
    features = tuple(load(early_values.get(FEATURE.name) or (file.get_features() if file else ())))
    table = collect_settings(features)
    try:
        on_command_line = parse_command_line(arguments, table)
    except UsageError:
        if file is not None:  # An unreadable file may name the feature that declares the option.
            file.check()
        raise
    sources = [(_read_environment(table, environment), ""), (on_command_line, COMMAND_LINE)]
    warnings: list[str] = []
    if file is not None:
        feature_settings = [setting for feature in features for setting in feature.settings]
        in_file, warnings = file.read_values(table, feature_settings)
        sources.insert(0, (in_file, str(path)))
    given: dict[str, SourcedValue] = {}
    secrets: tuple[tuple[str, str], ...] = ()
    for pairs, source in sources:
        for group in (SECRETS, TOKENS):
            if any(setting in group for setting, _ in pairs):
                for setting in group:
                    given.pop(setting.name, None)
        if any(setting in SECRETS for setting, _ in pairs):
            secrets = tuple((s.name, text) for s, texts in pairs if s in SECRETS for text in texts)
        values = merge_values(pairs)
        for setting, _ in pairs:
            given[setting.name] = SourcedValue(values[setting.name], source or setting.variable)
    return MergedSettings(table, features, given, secrets, tuple(warnings))


def load_no_features(names: Sequence[str]) -> Sequence[SettingsProvider]:
    """Load no features, for callers that need only the core settings."""
    if names:
        raise ConfigError(f"--feature {names[0]}: features can only be loaded by a node")
    return ()


def find_misspelt_variables(
    table: Iterable[Setting[Any]], environment: Mapping[str, str]
) -> list[str]:
    """Return the ``MESHNET_*`` variables that resemble an option, each with a suggestion.

    Variables that resemble no option are skipped, because other programs may use the prefix.
    """
    known = [setting.variable for setting in table]
    matches = []
    for variable in sorted(environment.keys() - set(known)):
        if variable.startswith(_PREFIX) and not re.fullmatch(_KUBERNETES_VARIABLES, variable):
            suggestion = suggest(variable, known, _PREFIX)
            matches += [variable + suggestion] if suggestion else []
    return matches


def collect_settings(features: Iterable[SettingsProvider]) -> tuple[Setting[Any], ...]:
    """Return the core settings followed by the features'. Raises ConfigError for a duplicate."""
    table = {setting.name: setting for setting in CORE}
    for feature in features:
        for setting in feature.settings:
            if setting.name in table:
                raise ConfigError(
                    f"feature {feature.name}: setting {setting.name!r} is already declared"
                )
            table[setting.name] = setting
    return tuple(table.values())


def _parse_value(setting: Setting[Any], value: Any, source: str) -> Any:
    """Apply a setting's parser to its raw value. Raises ConfigError."""
    if value is None:
        return setting.default
    if setting.parse is None:
        return value
    texts = value if setting.kind is tuple else (value,)
    parsed = []
    for text in texts:
        try:
            parsed.append(setting.parse(str(text)))
        except ValueError as error:
            raise ConfigError(f"{_describe_origin(setting, text, source)}: {error}") from None
        except Exception as error:  # A bug in a custom feature's parser.
            reason = f"the setting's parser failed: {reason_of(error)}"
            raise ConfigError(f"{_describe_origin(setting, text, source)}: {reason}") from error
    return tuple(each for part in parsed for each in part) if setting.kind is tuple else parsed[0]


def _describe_origin(setting: Setting[Any], text: str, source: str) -> str:
    """Format a setting as its source spells it, for an error message, with secrets redacted."""
    written = "…" if setting.is_secret else repr(text)
    if source == COMMAND_LINE:
        return f"{setting.option} {written}"
    if source == setting.variable:
        return f"{source}={written}"
    return f"--config {source}: {setting.name} = {written}"


def _read_environment(
    table: Iterable[Setting[Any]], environment: Mapping[str, str]
) -> SettingValues:
    """Read the settings from ``MESHNET_*`` variables. An empty variable counts as unset."""
    pairs: SettingValues = []
    for setting in table:
        text = environment.get(setting.variable)
        if not text:
            continue
        if setting.kind is bool:
            if text not in ("0", "1"):
                raise ConfigError(f"{setting.variable}={text}: expected 1 or 0")
            value: Any = text == "1"
        elif setting.kind is tuple:
            value = (text,) if setting is PASSWORD else tuple(split_repeated(setting, text))
        else:
            value = convert_value(setting, text, f"{setting.variable}={text}")
        pairs.append((setting, value))
    return pairs
