"""Command groups with the aliases of Docker and kubectl, suggestions, and help in sections."""

from __future__ import annotations

import fnmatch
import sys
from collections.abc import Mapping
from itertools import takewhile
lazy from difflib import get_close_matches

import click

from meshnet.cli.help_text import DocumentedCommand

_LISTING = ("ls", "list", "show", "ps", "status")
_DETAIL = ("lookup", "show")
# Each alias stands for the first of these commands that the group has. `update` has no entry,
# because Docker's keeps the omitted options, and `service create` resets them.
_ALIASES = {
    **dict.fromkeys(("ls", "list", "get"), _LISTING),
    **dict.fromkeys(("inspect", "describe"), _DETAIL),
    **dict.fromkeys(("rm", "remove", "delete"), ("rm", "remove", "release")),
    **dict.fromkeys(("create", "add"), ("create", "add", "apply")),
    **dict.fromkeys(("services", "svc"), ("service",)),
    **dict.fromkeys(("policies", "netpol"), ("policy",)),
    **dict.fromkeys(("nodes", "hosts"), ("peers",)),
    "routes": ("route",),
    "ps": ("show",),
    "show": ("ls", "list"),
    "info": ("status",),
}
# A longer list of commands does not fit into a one-line error.
_MAX_LISTED = 10
# A guess must not lead to one of these.
_DESTRUCTIVE = {"reset", "uninstall", "evict", "rmpeer"}
_HINTS = {
    "join": "Run `meshnet join-command` on a member, or `meshnet invite` in a locked mesh, "
    "and then run its output here.",
    **dict.fromkeys(("init", "launch", "start", "daemon"), "Did you mean 'install' or 'node'?"),
    **dict.fromkeys(("restart", "up"), "Run `meshnet install --restart`."),
    **dict.fromkeys(("stop", "down"), "Run `systemctl stop meshnet`."),
    **dict.fromkeys(("log", "logs"), "Run `journalctl -u meshnet`."),
    "ip": "`meshnet status` shows this host's addresses.",
    "leave": "Did you mean 'uninstall' or 'reset'?",
}
_SECTIONS = {
    "Set-up": "install join-command node reload check-* genkey completion reset uninstall",
    "Status": "status peers connections targets ps multicast view",
    "Troubleshooting": "diagnose explain ping flows report",
    "Membership": "connect forget rmpeer lock invite members promote evict",
    "Workload": "attach detach run service route policy dns ipam export apply",
    "Container runtime": "docker kubernetes cni netavark",
    "Other": "*",
}


def write_sections(
    formatter: click.HelpFormatter,
    noun: str,
    sections: Mapping[str, str],
    rows: dict[str, tuple[str, str]],
) -> None:
    """Move each of the ``rows`` into the first help section that has a glob for its key."""
    for title, globs in sections.items():
        if found := [rows.pop(key) for each in globs.split() for key in fnmatch.filter(rows, each)]:
            with formatter.section(f"{title} {noun}"):
                formatter.write_dl(found)


class CommandGroup(DocumentedCommand, click.Group):
    """A click group with aliases, which ``--help`` does not list."""

    command_class = DocumentedCommand

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve the first argument as a command or an alias. Raises UsageError."""
        name, *rest = args
        if name not in self.commands and not name.startswith("-"):
            has_operand = bool(rest) and not rest[0].startswith("-")
            meanings = _DETAIL if name == "get" and has_operand else _ALIASES.get(name, ())
            name = next((each for each in meanings if each in self.commands), name)
            if name not in self.commands and not ctx.resilient_parsing:
                ctx.fail(f"No such command {name!r}.{self._suggest(name, rest[:1])}")
        return super().resolve_command(ctx, [name, *rest])

    def _suggest(self, name: str, operands: list[str]) -> str:
        """Name the subcommands that are called ``name``, else similar commands, else all."""
        groups = {key: each for key, each in self.commands.items() if isinstance(each, click.Group)}
        # kubectl puts the verb first, as in `get services`.
        nouns = [noun for each in operands for noun in _ALIASES.get(each, (each,))]
        verb = {"list": "ls", "remove": "rm"}.get(name, name)
        aliases = [key for key, meanings in _ALIASES.items() if self.commands.keys() & meanings]
        found = (
            [f"{noun} {name}" for noun in nouns if noun in groups]
            or [f"{key} {verb}" for key, each in groups.items() if verb in each.commands]
            or get_close_matches(name, self.commands)
            or get_close_matches(name, aliases, 1, cutoff=0.75)
        )
        # A worse match may be the opposite, as `install` is for `uninstal`.
        found = list(takewhile(lambda each: each not in _DESTRUCTIVE, found))
        if found:
            return f" Did you mean {' or '.join(map(repr, found))}?"
        is_short = len(self.commands) <= _MAX_LISTED
        return f" The commands are {', '.join(sorted(self.commands))}." if is_short else ""


class RootGroup(CommandGroup):
    """The top-level group, whose help lists the commands by task."""

    def format_commands(self, _ctx: click.Context, formatter: click.HelpFormatter) -> None:
        listed = sorted(name for name, each in self.commands.items() if not each.hidden)
        rows = {key: (key, self.commands[key].get_short_help_str(sys.maxsize)) for key in listed}
        write_sections(formatter, "commands", _SECTIONS, rows)

    def _suggest(self, name: str, operands: list[str]) -> str:
        return f" {_HINTS[name]}" if name in _HINTS else super()._suggest(name, operands)
