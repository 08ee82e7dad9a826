"""Parses the TOML files that people edit, and explains their syntax errors."""

from __future__ import annotations

import re
import tomllib
from typing import Any, NamedTuple

from meshnet.settings.text_files import BYTE_ORDER_MARK, QUOTES

# tomllib needs quadratic time and memory for a dotted key: gigabytes for one of 100 kB.
# The limit is lower at the start of a line, where only a multi-line string holds a dotted name.
_KEY_PART = r"""[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+"""
_DEEP_KEY = re.compile(rf"(?m)(?:\.{_KEY_PART}){{256}}|^[ \t\[]*+(?:{_KEY_PART}\.){{8}}")
_MESSAGE = re.compile(r"(.*) \(at (?:line (\d+), column (\d+)|end of document)\)", re.DOTALL)
_STRINGS = re.compile(r""""(?:[^"\\]|\\.)*+"?|'[^']*+'?""")
_WRONG_QUOTES = set("".join(QUOTES)) - set("\"'")
# tomllib reports unquoted text with one of these, depending on whether it starts like a number.
_VALUE_ERRORS = ("Invalid value", "Expected newline", "Unclosed array", "Unclosed inline table")
_BARE_VALUE = re.compile(r"[^\s,\]}#]+")


class SyntaxFault(NamedTuple):
    """A syntax error. ``column`` is 0 at the end of the file. ``hint`` may be empty."""

    cause: str
    line: int
    column: int
    hint: str


def parse_toml(text: str) -> dict[str, Any]:
    """Parse a file's text. Raises ValueError with one line that quotes no value."""
    text = text.removeprefix(BYTE_ORDER_MARK)
    try:
        if _DEEP_KEY.search(text):
            raise RecursionError
        return tomllib.loads(text)
    except RecursionError:
        raise ValueError("invalid TOML: nested too deeply") from None
    except tomllib.TOMLDecodeError as error:
        fault = explain_error(text, error)
        position = f"column {fault.column}" if fault.column else "end of file"
        message = f"{fault.cause} (at line {fault.line}, {position})"
        raise ValueError(f"invalid TOML: {message}{fault.hint and '; '}{fault.hint}") from None
    except ValueError as error:  # An integer has too many digits.
        raise ValueError(f"invalid TOML: {error}") from None


def explain_error(text: str, error: tomllib.TOMLDecodeError) -> SyntaxFault:
    """Locate an error of tomllib in ``text``, and find its likely cause."""
    found = _MESSAGE.fullmatch(str(error))
    cause, line, column = found.groups() if found else (str(error), None, None)
    number = int(line) if line else text.rstrip().count("\n") + 1
    faulty_line = "".join(text.split("\n")[number - 1 : number])
    hint = _find_wrong_character(faulty_line.removesuffix("\r"))
    if not hint and column and cause.startswith(_VALUE_ERRORS):
        hint = _explain_bare_value(cause, faulty_line, int(column) - 1)
    return SyntaxFault(cause, number, int(column or 0), hint)


def _find_wrong_character(line: str) -> str:
    import unicodedata

    code = _STRINGS.sub('""', line).partition("#")[0]
    for character in code:
        if character in _WRONG_QUOTES:
            return f'replace the typographic quote {character} with "'
        if not character.isprintable() and character != "\t":
            name = unicodedata.name(character, "control character").lower()
            return f"remove the {name} (U+{ord(character):04X})"
    return ""


def _explain_bare_value(cause: str, line: str, index: int) -> str:
    """Return a hint for the unquoted text at ``index``, of which tomllib may have read a number."""
    text = _BARE_VALUE.match(line, index)
    if not text or not (cause == "Invalid value" or line[:index][-1:].isalnum()):
        return ""
    if text[0].lower() in ("true", "false"):
        return "write true and false in lower case"
    return "enclose text in double quotes"
