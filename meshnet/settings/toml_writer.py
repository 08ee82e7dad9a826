"""Writes TOML 1.0, which all releases read. No name or label can end its string or its comment."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from meshnet.wire.cursor import sanitise

_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")


def format_entry(name: str, value: Any) -> list[str]:
    """Return the lines of a top-level entry: a policy's table, or a key with its value."""
    if not isinstance(value, Mapping):
        return [format_pair(name, value)]
    lines = [f"[{format_key(name)}]"]
    for key, field in value.items():
        if isinstance(field, list) and field:
            lines += [f"{key} = [", *(f"  {format_value(rule)}," for rule in field), "]"]
        else:
            lines.append(format_pair(key, field))
    return lines


def format_comment(text: str) -> str:
    """Return a comment of one line."""
    return f"# {sanitise(text)}"


def format_pair(key: str, value: Any) -> str:
    """Format a key with its value, on one line."""
    return f"{format_key(key)} = {format_value(value)}"


def format_key(key: str) -> str:
    """Format a key, with quotes unless it can be bare."""
    return key if _BARE_KEY.fullmatch(key) else _quote(key)


def format_value(value: Any) -> str:
    """Format a string, a number, a boolean, or an array or inline table of those."""
    if isinstance(value, Mapping):
        fields = ", ".join(format_pair(key, field) for key, field in value.items())
        return f"{{ {fields} }}" if fields else "{}"
    if isinstance(value, list):
        return f"[{', '.join(map(format_value, value))}]"
    return _quote(value) if isinstance(value, str) else str(value).lower()


def _quote(text: str) -> str:
    if not text.isprintable() or "'" in text:
        return '"' + "".join(map(_escape, text)) + '"'
    return f"'{text}'" if '"' in text or "\\" in text else f'"{text}"'


def _escape(character: str) -> str:
    if character in '"\\':
        return "\\" + character
    return character if character.isprintable() else f"\\U{ord(character):08X}"
