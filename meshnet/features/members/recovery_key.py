"""Reads a recovery key from a terminal, stdin or a file. An argument would be visible to others."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import click

from meshnet.errors import ApiError
from meshnet.settings.text_files import name_errors, read_text

_OPTION = "--recovery-key-file"
_KEY = re.compile(r"meshnet-recovery-\w+")

key_file_option = click.option(
    _OPTION,
    "key_file",
    type=click.Path(path_type=Path, readable=False),
    help="Read the recovery key from this file, instead of the terminal or stdin. "
    "The file may be the saved output of `meshnet lock`.",
)


def has_terminal() -> bool:
    """Return True if stdin is a terminal, at which an operator can respond to a prompt."""
    return sys.stdin is not None and sys.stdin.isatty()


def read_recovery_key(path: Path | None, action: str) -> str:
    """Return the key for ``action``, which may be invalid. Raises MeshError if there is none."""
    text = ""
    if path is not None:
        # Errors omit the path, which may be the key itself.
        with name_errors(_OPTION), path.open("rb") as file:
            text = read_text(file)
    elif has_terminal():
        text = click.prompt("Recovery key", hide_input=True, err=True)
    elif sys.stdin is not None:
        with name_errors("stdin"):
            text = read_text(sys.stdin.buffer)
    if not (text := text.strip()):
        remedy = f"enter it at a terminal, or pass it on stdin or with {_OPTION}"
        raise ApiError(f"{action} needs the recovery key; {remedy}", "needs_recovery_key")
    # The input may be the saved output of `meshnet lock`. A key by itself may span lines.
    found = _KEY.search(text)
    return found[0] if found and found.start() else text
