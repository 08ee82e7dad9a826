"""Parses the examples in the commands' help texts."""

import re
from collections.abc import Sequence

import click
from attrs import define

from meshnet.__main__ import cli
from meshnet.cli.help_text import walk_commands

COMMANDS = {
    ctx.command_path.removeprefix("meshnet").strip(): ctx.command
    for ctx in walk_commands(click.Context(cli, info_name="meshnet"))
}
"""Each command and group by its name, such as `route add`. The root's name is empty."""


@define(frozen=True)
class Example:
    """A documented command line, with the start of its output if the help shows that."""

    command: str
    output: tuple[str, ...]


def list_examples(name: str) -> list[Example]:
    """Return the examples of a command, in order."""
    before, *parts = re.split(r"^\$ ", COMMANDS[name].examples, flags=re.M)
    assert before == "", name
    return [Example(command, tuple(output)) for command, *output in map(str.splitlines, parts)]


def list_examples_with_output(*names: str) -> list[Example]:
    """Return those examples of the commands that show their output. Each command must have one."""
    found = []
    for name in names:
        shown = [example for example in list_examples(name) if example.output]
        assert shown, name
        found += shown
    return found


def first_words(lines: Sequence[str]) -> list[str]:
    """Return the first word of each unindented line, masking names, keys and numbers."""
    words = [line.split()[0] for line in lines if line.strip() and not line.startswith(" ")]
    return [re.sub(r"[0-9a-f]{32}|[\w+/]{43}=|\d+", "#", word) for word in words]
