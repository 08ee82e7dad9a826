"""Parses the TOML files that people edit, and explains their syntax errors."""

from __future__ import annotations

import re
import tomllib
from bisect import bisect_left
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

from meshnet.settings.text_files import InvalidFileError

type KeyPath = tuple[str | int, ...]
"""The keys and array indexes that lead to a value."""

# No file needs a depth above 4, and tomllib recurses into arrays.
_MAX_DEPTH = 16
# tomllib needs quadratic time and memory for a dotted key.
_MAX_KEY_PARTS = 8
# Longer than a policy's name. Python refuses to convert a very long integer.
_MAX_WORD_CHARACTERS = 1024
# A closing quote is optional, so that an unterminated string is scanned only once.
_TOKEN = re.compile(
    r'''#[^\n]*+|"""(?:[^"\\]|\\.|"(?!""))*+"{0,5}|"(?:[^"\\\n]|\\.)*+"?'''
    r"""|'''(?:[^']|'(?!''))*+'{0,5}|'[^'\n]*+'?|[\[\]{}=,.\n]|[^\s\[\]{}=,.#"']++""",
    re.DOTALL,
)
_CLOSING = {"[": "]", "{": "}"}
_HEADER = re.compile(r"[ \t]*\[")
_STRINGS = re.compile(r""""(?:[^"\\]|\\.)*+"?|'[^']*+'?""")
_TYPOGRAPHIC_QUOTES = "\u201c\u201d\u201e\u2018\u2019\u00ab\u00bb"
_SEPARATOR_HINTS = {
    "Unclosed array": "expected a comma or ]",
    "Unclosed inline table": "expected a comma or }",
}
# tomllib reports unquoted text with one of these, depending on whether it starts like a number.
_VALUE_ERRORS = ("Invalid value", "Expected newline", *_SEPARATOR_HINTS)
# An inline table may span lines, so tomllib reports a missing brace at whatever follows the table.
_BRACE_ERRORS = ("Unclosed inline table", "Invalid initial character", "Expected '='")
_BARE_VALUE = re.compile(r"[^\s,\[\]{}#]+")


def parse_toml(text: str) -> dict[str, Any]:
    """Parse a text that `decode_text` returned. Raises InvalidFileError, which quotes no value."""
    if "\0" in text:
        cause = "the file contains a NUL byte; save it as UTF-8 text"
        raise InvalidFileError(cause, _count_lines(text, text.index("\0")))
    end = _find_excess(text)
    try:
        # A syntax error before the excess, such as a missing bracket, may be its cause.
        document = tomllib.loads(text[:end])
    except tomllib.TOMLDecodeError as error:
        if end is None or error.pos < end:
            raise _explain_error(text, error) from None
    if end is not None:
        cause = "a value is nested too deeply, or is too long"
        raise InvalidFileError(cause, _count_lines(text, end))
    return document


def find_line(text: str, path: KeyPath) -> int:
    """Return the line on which a valid document first defines ``path``.

    tomllib records no positions, so this bisects for the shortest prefix that has the path.
    """
    text = _blank_other_tables(text, path[0])
    open_at = {0: (), **{found.end(): opened for found, opened in _scan(text) if found[0] == "\n"}}

    def is_defined(end: int) -> bool:
        closing = "".join(_CLOSING[text[i]] for i in reversed(open_at[end]))
        value: Any = tomllib.loads(text[:end] + closing)
        try:
            for key in path:
                value = value[key]
        except LookupError:
            return False
        return True

    starts = list(open_at)
    return _count_lines(text, starts[bisect_left(starts, True, key=is_defined) - 1])


def _blank_other_tables(text: str, name: str | int) -> str:
    """Replace the tables that do not define ``name`` with empty lines, which parse faster."""
    starts = (found.end() for found, opened in _scan(text) if found[0] == "\n" and not opened)
    headers = (start for start in starts if _HEADER.match(text, start))
    tables = (text[start:end] for start, end in pairwise([0, *headers, len(text)]))
    return "".join(t if name in tomllib.loads(t) else "\n" * t.count("\n") for t in tables)


def _scan(text: str) -> Iterator[tuple[re.Match[str], tuple[int, ...]]]:
    """Yield each token, with the indexes of the brackets and braces that are open after it."""
    opened: tuple[int, ...] = ()
    for found in _TOKEN.finditer(text):
        if found[0] in "[{":
            opened = (*opened, found.start())
        elif found[0] in "]}":
            opened = opened[:-1]
        yield found, opened


def _count_lines(text: str, end: int) -> int:
    return text.count("\n", 0, end) + 1


def _find_excess(text: str) -> int | None:
    """Return the index of the first token that is nested too deeply or is oversized, if any."""
    dots = 0
    for found, opened in _scan(text):
        token = found[0]
        dots = 0 if token in "=,\n" else dots + (token == ".")
        is_oversized = len(token) > _MAX_WORD_CHARACTERS and token[0] not in "\"'#"
        if len(opened) > _MAX_DEPTH or dots >= _MAX_KEY_PARTS or is_oversized:
            return found.start()
    return None


def _explain_error(text: str, error: tomllib.TOMLDecodeError) -> InvalidFileError:
    """Return the line and the likely cause of an error of tomllib."""
    is_at_end = error.pos == len(text)
    number = _count_lines(text, len(text.rstrip())) if is_at_end else error.lineno
    hint = _find_wrong_character(text.split("\n")[number - 1]) or _explain_bare_value(text, error)
    if not hint and (brace := _find_unclosed_brace(text, error)) is not None:
        return InvalidFileError("invalid TOML: a { has no closing }", _count_lines(text, brace))
    hint = hint or _SEPARATOR_HINTS.get(error.msg, "")
    position = "the end of the file" if is_at_end else f"column {error.colno}"
    return InvalidFileError(f"invalid TOML at {position}: {error.msg}{hint and '; '}{hint}", number)


def _find_unclosed_brace(text: str, error: tomllib.TOMLDecodeError) -> int | None:
    """Return the index of the brace whose missing counterpart has caused ``error``, if any."""
    is_closed_later = "}" in text[error.pos :].partition("{")[0]
    if is_closed_later or not error.msg.startswith(_BRACE_ERRORS):
        return None
    opened = [(), *(each for _, each in _scan(text[: error.pos]))][-1]
    return opened[-1] if opened and text[opened[-1]] == "{" else None


def _find_wrong_character(line: str) -> str:
    import unicodedata

    if line.startswith("```"):
        return "remove the Markdown fence"
    code = _STRINGS.sub('""', line).partition("#")[0]
    for character in code:
        if character in _TYPOGRAPHIC_QUOTES:
            return f'replace the typographic quote {character} with "'
        if not character.isprintable() and character != "\t":
            name = unicodedata.name(character, "control character").lower()
            return f"remove the {name} (U+{ord(character):04X})"
    return ""


def _explain_bare_value(text: str, error: tomllib.TOMLDecodeError) -> str:
    """Return a hint for unquoted text at an error, of which tomllib may have read a number."""
    value = _BARE_VALUE.match(text, error.pos)
    is_value = error.msg == "Invalid value" or text[: error.pos][-1:].isalnum()
    if not (value and is_value and error.msg.startswith(_VALUE_ERRORS)):
        return ""
    if value[0].lower() in ("true", "false"):
        return "write true and false in lower case"
    return "enclose text in double quotes"
