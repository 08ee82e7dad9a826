"""Edits the text of a TOML configuration file, preserving its comments and layout. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from meshnet.errors import ConfigError
from meshnet.settings.conversion import normalise_key
from meshnet.settings.core import CORE
from meshnet.settings.text_files import decode_text, name_errors
from meshnet.settings.toml_syntax import parse_toml
from meshnet.settings.toml_writer import format_pair

# A byte-order mark counts as a line, so that it stays first. `splitlines` would split at U+2028.
_LINE = re.compile(r"^\ufeff|[^\r\n]*+(?:\r\n?|\n)|.+")
_CORE_NAMES = {normalise_key(setting.name): setting.name for setting in CORE}

TomlValue = str | int | bool | list[str]


def update_settings(text: str, changes: Mapping[str, TomlValue]) -> str:
    """Return the TOML ``text`` with ``changes`` applied, preserving comments, order and other keys.

    Keys match in any spelling that the node accepts, including within sections. Raises ConfigError
    if the text is not valid TOML.

    >>> update_settings('mtu = 1300  # tested\\ntap = "m0"\\n', {"tap": "m1"})
    'mtu = 1300  # tested\\ntap = "m1"\\n'
    """
    pending = {normalise_key(name): (name, value) for name, value in changes.items()}
    head: list[str] = []
    sections: list[str] = []
    section = ""
    for statement in _split_statements(text):
        parsed = _parse_text(statement)
        if statement.lstrip().startswith("["):
            section = f"{next(iter(parsed))}-"
        else:
            values = _flatten(parsed)
            new = {key: _pop_change(pending, section, key, old) for key, old in values.items()}
            if any(new.values()):
                statement = "".join(_format_line(*new[key] or (key, values[key])) for key in new)
        (sections if section else head).append(statement)
    if pending and head and not head[-1].endswith("\n"):
        head.append("\n")
    added = [_format_line(*change) for change in pending.values()]
    return "".join([*head, *added, *sections])


def remove_setting(text: str, name: str) -> str:
    """Return the TOML ``text`` without the top-level key ``name``. Raises ConfigError."""
    return "".join(each for each in _split_statements(text) if name not in parse_settings(each))


def _pop_change(
    pending: dict[str, tuple[str, TomlValue]], section: str, key: str, old: object
) -> tuple[str, TomlValue] | None:
    """Pop the pending edit for a configuration file key, and return the key and value to write."""
    normalised = normalise_key(section + key)
    # The node reads `tap = false` as `no-tap = true`.
    if isinstance(old, bool) and f"no{normalised}" in pending:
        return key, not pending.pop(f"no{normalised}")[1]
    if normalised not in pending:
        return None
    name, value = pending.pop(normalised)
    return key if section else name, value


def parse_settings(text: str) -> dict[str, Any]:
    """Parse TOML into a flat dict, with core settings under canonical names. Raises ConfigError."""
    found = _flatten(_parse_text(text))
    return {_CORE_NAMES.get(normalise_key(key), key): value for key, value in found.items()}


def _parse_text(text: str) -> dict[str, Any]:
    """Parse TOML as the node would after reading it from a file. Raises ConfigError."""
    with name_errors("the configuration file"):
        return parse_toml(decode_text(text.encode(errors="surrogatepass")))


def _flatten(table: Mapping[str, Any]) -> dict[str, Any]:
    """Flatten TOML sections as the node does, so ``ttl`` in ``[dns]`` becomes ``dns-ttl``."""
    found: dict[str, Any] = {}
    for key, value in table.items():
        if isinstance(value, dict):
            found |= {f"{key}-{name}": each for name, each in _flatten(value).items()}
        else:
            found[key] = value
    return found


def as_list(value: object) -> list[Any]:
    """Normalise a setting that may be unset, a single value or a list to a list."""
    return value if isinstance(value, list) else [value] if value else []


def _split_statements(text: str) -> Iterator[str]:
    """Split TOML text into statements, each made of whole lines that parse on their own."""
    parse_settings(text)
    lines = _LINE.findall(text)
    first = 0
    for end in range(1, len(lines) + 1):
        part = "".join(lines[first:end])
        try:
            _parse_text(part)
        except ConfigError:
            continue  # The value continues on the next line.
        yield part
        first = end


def _format_line(key: str, value: TomlValue) -> str:
    return f"{format_pair(key, value)}\n"
