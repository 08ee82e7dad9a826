"""Finds the line of a value in a TOML document, for which `tomllib` keeps no position."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator

KeyPath = tuple[str | int, ...]
"""The keys and array indexes that lead to a value."""

# A policy file needs a depth of 4. tomllib needs quadratic time for a dotted key, and recurses into
# arrays.
_MAX_DEPTH = 16
# Longer than a policy's name. Python refuses to convert a very long integer.
_MAX_WORD_CHARACTERS = 1024
# A closing quote is optional, so that an unterminated string is scanned only once.
_TOKEN = re.compile(
    r'''#[^\n]*+|"""(?:[^"\\]|\\.|"(?!""))*+"{0,5}|"(?:[^"\\\n]|\\.)*+"?'''
    r"""|'''(?:[^']|'(?!''))*+'{0,5}|'[^'\n]*+'?|[\[\]{}=,.\n]|[^\s\[\]{}=,.#"']++""",
    re.DOTALL,
)


def _tokenise(text: str) -> Iterator[tuple[str, int]]:
    """Yield each token except comments, with the number of the line on which it starts."""
    line = 1
    for found in _TOKEN.finditer(text):
        if not (token := found[0]).startswith("#"):
            yield token, line
            line += token.count("\n")


def find_excessive_line(text: str) -> int:
    """Return the first line that is nested too deeply or has an oversized word, or else 0."""
    depth = dots = 0
    for token, line in _tokenise(text):
        depth += (token in "[{") - (token in "]}")
        dots = 0 if token in "=,\n" else dots + (token == ".")
        is_oversized = len(token) > _MAX_WORD_CHARACTERS and token[0] not in "\"'"
        if depth > _MAX_DEPTH or dots > _MAX_DEPTH or is_oversized:
            return line
    return 0


def find_line(text: str, path: KeyPath) -> int:
    """Return the line on which a valid document first defines ``path`` or something within it."""
    located = _Scanner(text).scan_document()
    return next((line for found, line in located if found[: len(path)] == path), 1)


class _Scanner:
    """A recursive descent over a valid document, which yields the path and line of each value."""

    def __init__(self, text: str) -> None:
        self._tokens = _tokenise(text)
        self._token, self._line = next(self._tokens, ("", 0))

    def scan_document(self) -> Iterator[tuple[KeyPath, int]]:
        table: KeyPath = ()
        last_indexes: dict[KeyPath, int] = {}
        while self._token:
            line = self._line
            if self._accept("["):
                table = self._read_header(last_indexes)
                yield table, line
            elif not self._accept("\n"):
                yield from self._scan_pair(table)

    def _read_header(self, last_indexes: dict[KeyPath, int]) -> KeyPath:
        """Read ``[KEY]`` or ``[[KEY]]``. An array of tables stands for its last element."""
        is_array = self._accept("[")
        *parents, name = self._read_key("]")
        self._accept("]")
        path: KeyPath = ()
        for key in parents:
            path = (*path, key)
            if path in last_indexes:
                path = (*path, last_indexes[path])
        path = (*path, name)
        if not is_array:
            return path
        last_indexes[path] = last_indexes.get(path, -1) + 1
        return (*path, last_indexes[path])

    def _scan_pair(self, table: KeyPath) -> Iterator[tuple[KeyPath, int]]:
        yield from self._scan_value((*table, *self._read_key("=")))

    def _scan_value(self, path: KeyPath) -> Iterator[tuple[KeyPath, int]]:
        yield path, self._line
        if self._token not in "[{":
            while self._token not in ",]}\n":  # The empty token at the end is in any string.
                self._advance()
            return
        closing, index = "]" if self._advance() == "[" else "}", 0
        while not self._accept(closing):
            if self._token in ",\n":
                self._advance()
            elif closing == "}":
                yield from self._scan_pair(path)
            else:
                yield from self._scan_value((*path, index))
                index += 1

    def _read_key(self, end: str) -> list[str]:
        words = (word for word in iter(self._advance, end) if word != ".")
        return [tomllib.loads(f"k={w}")["k"] if w[0] in "\"'" else w for w in words]

    def _accept(self, token: str) -> bool:
        return self._token == token and bool(self._advance())

    def _advance(self) -> str:
        token = self._token
        self._token, self._line = next(self._tokens, ("", 0))
        return token
