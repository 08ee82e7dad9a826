"""Reads settings from a TOML file, accepting every unambiguous spelling of keys and values."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from meshnet.errors import ConfigError
from meshnet.settings.conversion import (
    SettingValues,
    convert_value,
    normalise_key,
    split_repeated,
    suggest,
)
from meshnet.settings.core import CONFIG, FEATURE, SECRETS
from meshnet.settings.setting import Setting
from meshnet.settings.text_files import check_permissions, name_errors, read_text
from meshnet.settings.toml_syntax import parse_toml

# Example values for error messages, by metavar.
_EXAMPLES = {
    "PEER": "host-2",
    "auto|CIDR": "10.32.0.1/12",
    "ADDR[:PORT]": "192.0.2.1",
    "[HOST]:PORT": "127.0.0.1:6782",  # A port that a node does not use by default.
    "NAME": "meshbr0",
    "FILE": "/etc/meshnet/password",
}

Table = Sequence[Setting[Any]]


class SettingsFile:
    """The configuration file that ``--config`` names. Errors are deferred until it is queried."""

    def __init__(self, path: Path) -> None:
        self._source = f"--config {path}"
        self._keys: dict[str, Any] = {}
        self._read_error: ConfigError | None = None
        self._permission_error: ConfigError | None = None
        self._warnings: list[str] = []
        try:
            with name_errors(self._source), path.open("rb") as file:
                self._keys = parse_toml(read_text(file))
                try:
                    self._warnings = check_permissions(self._source, path, file)
                except ConfigError as error:
                    self._permission_error = error
        except ConfigError as error:
            self._read_error = error

    def get_features(self) -> tuple[str, ...]:
        """Return the custom features that the TOML file names. Raises ConfigError if malformed."""
        for key, value in self._keys.items():
            if normalise_key(key) == FEATURE.name:
                return tuple(_convert_toml_value(FEATURE, key, value, self._source))
        return ()

    def check(self) -> None:
        """Raise ConfigError if the configuration file is unreadable or is not valid TOML."""
        if self._read_error is not None:
            raise self._read_error

    def read_values(self, table: Table, feature_settings: Table) -> tuple[SettingValues, list[str]]:
        """Return the TOML file's (setting, value) pairs and warnings. Raises ConfigError.

        ``feature_settings`` are the settings in ``table`` that may appear in a section.
        """
        self.check()
        pairs: SettingValues = []
        by_key = {
            normalise_key(setting.name): setting for setting in table if setting is not CONFIG
        }
        for key, value in _flatten(self._keys, by_key, feature_settings, self._source):
            setting, value = _resolve_key(by_key, key, value, self._source)
            if setting.is_secret and self._permission_error is not None:
                raise self._permission_error
            if any(setting is earlier for earlier, _ in pairs):
                raise ConfigError(f"{self._source}: duplicate key {key}; remove one")
            pairs.append((setting, _convert_toml_value(setting, key, value, self._source)))
        has_secret = any(setting.is_secret for setting, _ in pairs)
        return pairs, self._warnings if has_secret else []


def _flatten(
    keys: Mapping[str, Any],
    by_key: Mapping[str, Setting[Any]],
    feature_settings: Iterable[Setting[Any]],
    source: str,
) -> Iterator[tuple[str, Any]]:
    """Flatten TOML sections, so ``ttl`` in ``[dns]`` becomes ``dns-ttl``. Raises ConfigError."""
    sections = {
        normalise_key(name) for each in feature_settings for name in _list_prefixes(each.name)
    }
    for key, value in keys.items():
        if not isinstance(value, dict):
            yield key, value
            continue
        if setting := by_key.get(normalise_key(key)):
            example_line = f"{setting.name} = {_example_value(setting)}"
            remedy = f"is not a section; write {example_line} above the first [header]"
            raise ConfigError(f"{source}: {key!r} {remedy}")
        if normalise_key(key) not in sections:
            remedy = "only the settings of loaded features may be under a [header]"
            raise ConfigError(f"{source}: unknown section {key!r}; {remedy}")
        for name, each in value.items():
            if normalise_key(key + name) not in by_key and normalise_key(name) in by_key:
                remedy = "move it above the first [header]"
                raise ConfigError(f"{source}: unknown option {name!r} in [{key}]; {remedy}")
            yield f"{key}-{name}", each


def _list_prefixes(name: str) -> Iterator[str]:
    """Return the proper prefixes of a dashed setting name: ``a`` and ``a-b`` for ``a-b-c``."""
    words = name.split("-")
    return ("-".join(words[:count]) for count in range(1, len(words)))


def _resolve_key(
    by_key: Mapping[str, Setting[Any]], key: str, value: object, source: str
) -> tuple[Setting[Any], object]:
    """Resolve a TOML key to its setting and value; ``tap = false`` becomes ``no-tap = true``."""
    opposite = by_key.get("no" + normalise_key(key))
    if opposite is not None and isinstance(value, bool):
        return opposite, not value
    setting = by_key.get(normalise_key(key))
    if setting is not None:
        return setting, value
    options = [each.name for each in by_key.values()]
    raise ConfigError(f"{source}: unknown option {key!r}{suggest(key, options)}; see --help")


def _convert_toml_value(setting: Setting[Any], key: str, value: Any, source: str) -> Any:
    # Error messages reach the log, so omit the value of a secret.
    where = f"{source}: {key if setting.is_secret else f'{key} = {value!r}'}"
    for text in value if isinstance(value, list) else [value]:
        # Arguments and environment variables cannot contain NUL, so no later code checks for it.
        if isinstance(text, str) and "\0" in text:
            raise ConfigError(f"{where}: the value contains a NUL byte")
    if setting.kind is bool:
        return _to_bool(value, where)
    if isinstance(value, bool) and setting.shown_default == "auto":
        return "auto" if value else convert_value(setting, "off", where)
    if value is False and setting not in SECRETS and setting.default in (None, "", ()):
        return setting.default  # `false` disables a setting that is off by default.
    if setting.kind is int:
        number = _to_int(value)
        if number is None:
            example = setting.default or 6784
            raise ConfigError(f"{where}: expected an integer, such as {key} = {example}")
        return number
    if setting.kind is float and isinstance(value, int | float):
        return convert_value(setting, str(value), where)
    texts = value if isinstance(value, list) else [value]
    if setting.kind is tuple:
        if not all(isinstance(each, str) for each in texts):
            example_line = f"{key} = [{_example_string(setting, value)}]"
            raise ConfigError(
                f"{where}: expected a string or a list of strings, such as {example_line}"
            )
        # Do not split passwords and file names, which may contain spaces and commas.
        if setting is FEATURE or setting in SECRETS:
            return tuple(texts)
        return tuple(each for text in texts for each in split_repeated(setting, text))
    is_one = len(texts) == 1 or (texts and setting.has_commas)
    if not is_one or not all(isinstance(each, str) for each in texts):
        raise ConfigError(
            f"{where}: expected a string, such as {key} = {_example_string(setting, value)}"
        )
    return convert_value(setting, ",".join(texts), where)


def _to_bool(value: object, where: str) -> bool:
    if isinstance(value, str) and value.lower() in ("true", "false"):
        return value.lower() == "true"
    if not isinstance(value, bool):
        raise ConfigError(f"{where}: expected true or false, without quotes")
    return value


def _to_int(value: object) -> int | None:
    """Convert a TOML value such as ``1400``, ``"1400"`` or ``1400.0`` to an int, or else None."""
    if isinstance(value, str) and re.fullmatch(r"\s*[0-9]{1,9}\s*", value):
        return int(value)
    if isinstance(value, bool) or not isinstance(value, int | float) or value != value // 1:
        return None
    return int(value)


def _example_value(setting: Setting[Any]) -> str:
    """Return a valid TOML value for a setting, as an example in an error message."""
    if setting.kind is bool:
        return "true"
    return str(setting.default or 6784) if setting.kind is int else _example_string(setting)


def _example_string(setting: Setting[Any], value: object = None) -> str:
    """Return a quoted TOML string to suggest in an error message for a setting's bad ``value``."""
    if setting.is_secret:
        return '"…"'
    if isinstance(value, int) and not isinstance(value, bool):
        if setting.metavar == "[HOST]:PORT":
            return f'":{value}"'
        if not setting.metavar:
            return f'"{value}"'
    # The default of a parsed setting is not a string, so use its display text.
    default = setting.default if setting.parse is None else setting.default and setting.default_text
    return f'"{default or _EXAMPLES.get(setting.metavar, "…")}"'
