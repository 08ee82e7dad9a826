"""Parses the console examples in docs/reference/commands.md and docs/reference/lab.md."""

from __future__ import annotations

import re

from attrs import define

from support.tree import ROOT

COMMANDS = (ROOT / "docs/reference/commands.md").read_text(encoding="utf-8")
LAB = (ROOT / "docs/reference/lab.md").read_text(encoding="utf-8")


@define(frozen=True)
class Example:
    """A documented command line, with its expected exit status and the start of its output."""

    command: str
    status: int
    output: tuple[str, ...]


def examples(page: str) -> list[Example]:
    """Return a page's console examples in order. All commands in a block share its exit status."""
    found = []
    for info, block in re.findall(r"^```console *(.*?)\n(.*?)^```", page, re.M | re.S):
        before, *parts = re.split(r"^\$ ", block, flags=re.M)
        assert (before, bool(parts)) == ("", True), block
        for part in parts:
            command, *output = part.splitlines()
            status = int(info.removeprefix("exit ")) if info else 0
            found.append(Example(command, status, tuple(output)))
    return found


def sections(page: str) -> dict[str, str]:
    """Map each command name to the text of its section. A section may cover several commands."""
    parts = re.split(r"^## (.*)$", page, flags=re.M)[1:]
    return {
        # The command name is the lower-case part; arguments are in upper case.
        name: text
        for heading, text in zip(parts[::2], parts[1::2], strict=True)
        for name in re.findall(r"`meshnet ([a-z -]*[a-z])[^`]*`", heading)
    }


def first_words(lines: list[str] | tuple[str, ...]) -> list[str]:
    """Return the first word of each unindented line, masking names, keys and numbers."""
    words = [line.split()[0] for line in lines if line.strip() and not line.startswith(" ")]
    return [re.sub(r"[0-9a-f]{32}|[\w+/]{43}=|\d+", "#", word) for word in words]
