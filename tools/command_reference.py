"""Generate the sections of docs/reference/commands.md from the commands' help texts."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

import click

from meshnet.__main__ import cli
from meshnet.cli.help_text import DocumentedCommand, walk_commands
from meshnet.version import __version__

_ROOT = Path(__file__).parents[1]
_PAGE = _ROOT / "docs/reference/commands.md"
# The page's conventions describe these parameters once.
_COMMON_OPTIONS = ("host", "watch_s", "api", "as_json")
# A code span, or a word without the punctuation around it.
_TOKEN = re.compile(r"`[^`]+`|[^\s(]*[^\s().,;:]")
# An option, an absolute path, or a character that Markdown could interpret.
_LITERAL = re.compile(r"^--?[a-z]|^/\w|[\[*_<@]")


def build_command_reference() -> str:
    """Return an index, and a Markdown section for each command in alphabetical order."""
    _, *contexts = walk_commands(click.Context(cli, info_name="meshnet"))
    index = ", ".join(_format_link(ctx) for ctx in contexts if ctx.parent.command is cli)
    blocks = [block for ctx in contexts for block in _format_section(ctx)]
    return "\n\n".join(["## All commands", index, *blocks]) + "\n"


def _format_section(ctx: click.Context) -> Iterator[str]:
    command = ctx.command
    yield f"## {ctx.command_path}"
    yield f"```text\n{' '.join([ctx.command_path, *command.collect_usage_pieces(ctx)])}\n```"
    for paragraph in f"{command.help}\n\n{command.epilog or ''}".strip().split("\n\n"):
        yield _format_text(paragraph)
    if isinstance(command, click.Group):
        _, *children = walk_commands(ctx)
        yield f"Subcommands: {', '.join(map(_format_link, children))}."
    yield from _format_options(ctx)
    if not isinstance(command, DocumentedCommand):
        return
    yield f"```console\n{command.examples}\n```"
    if command.manual_pages:
        yield f"See {'; '.join(map(_format_manual_link, command.manual_pages))}."


def _format_options(ctx: click.Context) -> Iterator[str]:
    options = [p for p in ctx.command.params if isinstance(p, click.Option) and not p.hidden]
    rows = []
    for option in options:
        if option.name not in _COMMON_OPTIONS:
            usage, text = option.get_help_record(ctx)
            rows.append(_format_row(usage, text))
    if rows:
        yield "\n".join(["| Option | Description |", "|---|---|", *rows])
    if common := [f"`{each.opts[0]}`" for each in options if each.name in _COMMON_OPTIONS]:
        yield f"[Common options](#conventions): {', '.join(common)}."


def _format_row(usage: str, text: str) -> str:
    # click appends the default, the range and `required` in brackets.
    text, _, notes = text.partition("  [")
    notes = notes.removesuffix("]").replace(__version__, "VERSION")  # The default image has it.
    description = _format_text(text) + (f" (`{notes}`)" if notes else "")
    # GitHub needs a pipe in a table's code span escaped, and the site would show the backslash.
    spans = (f"`{each}`" for each in usage.split("|"))
    return "| " + "\\|".join(spans) + " | " + description.replace("|", "\\|") + " |"


def _format_text(text: str) -> str:
    """Put the options, paths and syntax of a help text in backticks, unless they already are."""

    def quote(match: re.Match[str]) -> str:
        is_literal = not match[0].startswith("`") and _LITERAL.search(match[0])
        return f"`{match[0]}`" if is_literal else match[0]

    return _TOKEN.sub(quote, text)


def _format_link(ctx: click.Context) -> str:
    return f"[`{ctx.info_name}`](#{_compute_anchor(ctx.command_path)})"


def _format_manual_link(reference: str) -> str:
    """Return a link that has the title of the page, and that of the section if there is one."""
    name, separator, anchor = reference.partition("#")
    page = _ROOT / name
    title, *headings = re.findall(r"(?m)^#+ (.+)$", page.read_text(encoding="utf-8"))
    section = [each for each in headings if _compute_anchor(each) == anchor][:1]
    if page == _PAGE:
        return f"[{''.join(section) or title}](#{anchor})"
    target = os.path.relpath(page, _PAGE.parent) + separator + anchor
    return f"[{': '.join([title, *section])}]({target})"


def _compute_anchor(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
