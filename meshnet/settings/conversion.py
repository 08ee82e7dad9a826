"""Helpers that all sources of settings share: type conversion, key matching and suggestions."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
lazy import difflib

from meshnet.errors import ConfigError
from meshnet.settings.parsing import split_values
from meshnet.settings.setting import Setting

SettingValues = list[tuple[Setting[Any], Any]]
"""(setting, value) pairs, in the order in which a source lists them."""


def merge_values(pairs: SettingValues) -> dict[str, Any]:
    """Map setting names to values: repeatable settings accumulate, otherwise the last one wins."""
    values: dict[str, Any] = {}
    for setting, value in pairs:
        is_repeated = setting.kind is tuple and setting.name in values
        values[setting.name] = values[setting.name] + value if is_repeated else value
    return values


def convert_value(setting: Setting[Any], text: str, where: str) -> Any:
    """Convert a string to the setting's type. Raises ConfigError, prefixed with ``where``."""
    if setting.choices:
        known = {choice.lower(): choice for choice in setting.choices}
        if text.lower() not in known:
            raise ConfigError(f"{where}: expected one of {', '.join(setting.choices)}")
        text = known[text.lower()]
    if setting.kind in (int, float):
        with suppress(ValueError):
            number = setting.kind(text)
            if abs(number) < float("inf"):  # Also rejects NaN, which would pass every range check.
                return number
        expected = "; expected an integer" if setting.kind is int else ""
        raise ConfigError(f"{where}: not a number{expected}")
    if setting.kind is not Path:
        return text
    if not text:  # Probably an unset shell variable. `Path("")` would be the working directory.
        raise ConfigError(f"{where}: the path is empty")
    return Path(text)


def normalise_key(key: str) -> str:
    """Return the form in which the node and the installer compare configuration file keys.

    >>> {normalise_key(key) for key in ("log-level", "logLevel", "MESHNET_LOG_LEVEL")}
    {'loglevel'}
    """
    return re.sub(r"[-_\s]", "", key).lower().removeprefix("meshnet")


def suggest(name: str, known: Sequence[str], prefix: str = "--") -> str:
    """Return a "did you mean" suffix with the setting name closest to ``name``, or else ""."""
    # Strip the common prefix, which would make all names look similar.
    bare = {option.removeprefix(prefix): option for option in known}
    close = difflib.get_close_matches(name.removeprefix(prefix), bare, n=1, cutoff=0.75)
    return f" (did you mean {bare[close[0]]}?)" if close else ""


def split_repeated(setting: Setting[Any], text: str) -> list[str]:
    """Split a repeatable setting's string at commas and spaces, unless only the whole is valid."""
    pieces = split_values(text)
    can_split = all(_can_parse(setting, piece) for piece in pieces)
    return [text] if not can_split and _can_parse(setting, text) else pieces


def _can_parse(setting: Setting[Any], text: str) -> bool:
    try:
        if setting.parse is not None:
            setting.parse(text)
    except Exception:  # The error is reported when the effective value is parsed.
        return False
    return True
